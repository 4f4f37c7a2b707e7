//! Lists the frontends that do not have the usual [`Patience`]. Pure.

use crate::flows::{Frontend, bindings};
use crate::patience::Patience;
use crate::service::{PlannedPort, Protocol, plan_frontends};
use crate::{Family, NodeFacts};
use fairlead_proto::v1::ServiceItem;

/// A frontend whose patience is not the usual one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrontendPatience {
    /// The address family, which a NodePort does not show.
    pub family: Family,
    /// A TCP frontend.
    pub frontend: Frontend,
    /// Never [`Patience::Usual`].
    pub patience: Patience,
}

/// Returns the frontends of a Service that do not have the usual patience. Most Services have none.
#[must_use]
pub fn unusual_patience(item: &ServiceItem, facts: &NodeFacts) -> Vec<FrontendPatience> {
    let mut unusual = Vec::new();
    if Patience::of(item) == Patience::Usual && !item.external_local {
        return unusual;
    }
    let ports = Family::ALL.into_iter().flat_map(|family| plan_frontends(item, facts, family));
    for (_, port) in ports.filter(|(_, port)| port.plan.protocol == Protocol::Tcp) {
        for frontend in bindings([&port.plan]).into_keys() {
            let patience = patience_at(&port, frontend);
            if patience != Patience::Usual {
                unusual.push(FrontendPatience { family: port.family, frontend, patience });
            }
        }
    }
    unusual
}

fn patience_at(port: &PlannedPort, frontend: Frontend) -> Patience {
    let is_load_balancer = frontend.address.is_some_and(|address| port.plan.load_balancer_ips.contains(&address));
    match port.patience {
        Patience::Usual if is_load_balancer && port.plan.external_local => Patience::UntilAddressMoves,
        patience => patience,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::model::annotations::OUTLIER_EJECTION;
    use fairlead_proto::model::annotations::internal::{CONNECTION_RETRIES, WAIT_FOR_ENDPOINT};
    use fairlead_proto::v1::ServicePort;

    fn item(annotations: &[(&str, &str)]) -> ServiceItem {
        let port = |protocol: &str| ServicePort { port: 80, protocol: protocol.into(), ..ServicePort::default() };
        ServiceItem {
            cluster_ips: vec!["10.96.0.1".into()],
            load_balancer_ips: vec!["192.0.2.1".into()],
            ports: vec![port("TCP"), port("UDP")],
            annotations: annotations.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect(),
            ..ServiceItem::default()
        }
    }

    #[test]
    fn more_specific_annotation_wins() {
        for (annotations, expected) in [
            (&[][..], Patience::Usual),
            (&[(CONNECTION_RETRIES, "false")], Patience::Off),
            (&[(OUTLIER_EJECTION, "false")], Patience::Off),
            (&[(OUTLIER_EJECTION, "false"), (CONNECTION_RETRIES, "true")], Patience::Usual),
            (&[(WAIT_FOR_ENDPOINT, "0s")], Patience::Usual),
            (&[(WAIT_FOR_ENDPOINT, "10s"), (CONNECTION_RETRIES, "false")], Patience::Wait(10)),
        ] {
            assert_eq!(Patience::of(&item(annotations)), expected, "{annotations:?}");
        }
    }

    #[test]
    fn lists_only_the_tcp_frontends_that_differ() {
        let describe = |item: &ServiceItem| -> Vec<String> {
            let unusual = unusual_patience(item, &NodeFacts::default());
            unusual.iter().map(|it| format!("{}: {:?}", it.frontend, it.patience)).collect()
        };
        assert_eq!(describe(&item(&[])), [""; 0]);
        assert_eq!(
            describe(&ServiceItem { external_local: true, ..item(&[]) }),
            ["TCP 192.0.2.1:80: UntilAddressMoves"]
        );
        assert_eq!(
            describe(&item(&[(CONNECTION_RETRIES, "false")])),
            ["TCP 10.96.0.1:80: Off", "TCP 192.0.2.1:80: Off"]
        );
    }
}
