//! The node conditions that describe the host, and the report that carries them to the servers.

pub(crate) mod types;

use crate::host::overlap::Overlap;
use crate::plan::Family;
use fairlead_proto::v1::{HostCondition, HostConditionState as State, HostReport, PodNetworkReport, PolicyReport};
use fairlead_proto::view::NamespacedName;
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use tokio::sync::watch;

pub(crate) use types::*;
pub use types::{FIREWALL, NODE_LOCAL_DNS};

/// Maximum number of Services in a condition. This and the next three limits are documented in sync.proto.
pub(super) const MAX_SERVICES: usize = 100;
pub(super) const MAX_TEXT_BYTES: usize = 1_024;
const MAX_OVERLAPS: usize = 256;
const MAX_ADDRESSES: usize = 32;
/// Maximum number of overlaps listed in a message.
const MAX_LISTED_OVERLAPS: usize = 4;

/// Whether the host has been examined. Some conditions do not count, because they are known before the first sync.
#[must_use]
pub fn is_examined(report: &HostReport) -> bool {
    let is_early = |name: &str| ConditionType::find(name).is_some_and(|known| known.is_early);
    report.conditions.iter().any(|condition| !is_early(&condition.r#type))
}

/// Publishes conditions. Clones share one report.
#[derive(Clone, Default)]
pub struct Reporter {
    report: watch::Sender<HostReport>,
    /// See [`Self::blocked_only_internally`].
    blocked_only_internally: watch::Sender<BTreeSet<String>>,
    allows_untracked_tunnel: watch::Sender<bool>,
}

impl Reporter {
    /// Returns a receiver that is notified of each change to the report.
    #[must_use]
    pub fn subscribe(&self) -> watch::Receiver<HostReport> {
        self.report.subscribe()
    }

    /// Replaces the conditions of these types, and logs those that changed.
    pub fn set_conditions(&self, conditions: Vec<HostCondition>) {
        self.report.send_if_modified(|report| replace(report, conditions));
    }

    pub(crate) fn set_policy(&self, new: PolicyReport) {
        self.report.send_if_modified(|report| report.policy.replace(new) != report.policy);
    }

    pub(crate) fn set_pod_network(&self, new: PodNetworkReport) {
        self.report.send_if_modified(|report| report.pod_network.replace(new.clone()) != Some(new));
    }

    /// Returns the Services that the firewall's condition names only because of traffic between nodes or pods. That
    /// fails whichever node has their LoadBalancer addresses.
    pub(crate) fn blocked_only_internally(&self) -> watch::Receiver<BTreeSet<String>> {
        self.blocked_only_internally.subscribe()
    }

    pub(crate) fn set_blocked_only_internally(&self, services: BTreeSet<String>) {
        if *self.blocked_only_internally.borrow() != services {
            self.blocked_only_internally.send_replace(services);
        }
    }

    /// Returns whether the firewall certainly lets VXLAN's packets pass if they are not tracked.
    pub(crate) fn allows_untracked_tunnel(&self) -> watch::Receiver<bool> {
        self.allows_untracked_tunnel.subscribe()
    }

    pub(crate) fn set_allows_untracked_tunnel(&self, is_allowed: bool) {
        self.allows_untracked_tunnel.send_if_modified(|current| std::mem::replace(current, is_allowed) != is_allowed);
    }

    /// Sets a condition of the type `name`, or removes it if there is none.
    pub(crate) fn set_or_remove(&self, name: &str, condition: Option<HostCondition>) {
        match condition {
            Some(condition) => self.set_conditions(vec![condition]),
            None => self.remove_condition(name),
        }
    }

    /// Removes the condition of this type.
    pub(crate) fn remove_condition(&self, name: &str) {
        self.report.send_if_modified(|report| {
            let count = report.conditions.len();
            report.conditions.retain(|condition| condition.r#type != name);
            report.conditions.len() != count
        });
    }

    /// Like [`Self::set_conditions`], but also replaces the overlaps and the additional addresses in the same update.
    pub fn set_all(&self, conditions: Vec<HostCondition>, overlaps: &[Overlap], addresses: &[IpAddr]) {
        let overlaps: Vec<_> = overlaps.iter().take(MAX_OVERLAPS).map(Into::into).collect();
        let addresses: Vec<_> = addresses.iter().take(MAX_ADDRESSES).map(ToString::to_string).collect();
        self.report.send_if_modified(|report| {
            let changed = report.overlaps != overlaps || report.addresses != addresses;
            (report.overlaps, report.addresses) = (overlaps, addresses);
            replace(report, conditions) || changed
        });
    }
}

/// Inserts or replaces `conditions` by type, and returns whether the report changed.
fn replace(report: &mut HostReport, conditions: Vec<HostCondition>) -> bool {
    let mut changed = false;
    for condition in conditions {
        let position = report.conditions.binary_search_by(|old| old.r#type.cmp(&condition.r#type));
        let old = position.ok().map(|index| &report.conditions[index]);
        if old == Some(&condition) {
            continue;
        }
        let HostCondition { r#type: name, message: cause, fix, .. } = &condition;
        match condition.state() {
            _ if old.is_some_and(|old| old.message == *cause) => {}
            _ if name == AGENT_RESPONSIVE => {}
            State::Failing => tracing::error!(condition = name, cause, fix, "the host blocks Service traffic"),
            State::Warning => tracing::warn!(condition = name, cause, fix, "the host needs attention"),
            _ if old.is_some_and(|old| !old.fix.is_empty()) => tracing::info!(condition = name, "resolved"),
            _ => {}
        }
        match position {
            Ok(index) => report.conditions[index] = condition,
            Err(index) => report.conditions.insert(index, condition),
        }
        changed = true;
    }
    changed
}

/// A condition that needs no fix.
#[must_use]
pub fn without_fix(name: &str, state: State, reason: &str, message: &str) -> HostCondition {
    HostCondition {
        r#type: name.to_owned(),
        state: state.into(),
        reason: reason.to_owned(),
        message: truncated(message),
        ..HostCondition::default()
    }
}

/// A condition under which traffic of any Service may fail.
#[must_use]
pub fn failing(name: &str, reason: &str, message: &str, fix: &str) -> HostCondition {
    HostCondition { fix: truncated(fix), ..without_fix(name, State::Failing, reason, message) }
}

/// Limits a failing condition to some Services. If there are none, it is only a warning.
#[must_use]
pub fn affecting<'a>(
    condition: HostCondition,
    services: impl IntoIterator<Item = &'a NamespacedName>,
) -> HostCondition {
    let services: Vec<String> = services.into_iter().take(MAX_SERVICES).map(ToString::to_string).collect();
    let state = if services.is_empty() { State::Warning } else { State::Failing };
    HostCondition { state: state.into(), services, ..condition }
}

fn truncated(text: &str) -> String {
    let end = (0..=MAX_TEXT_BYTES.min(text.len())).rev().find(|end| text.is_char_boundary(*end)).unwrap_or(0);
    text[..end].to_owned()
}

/// Appends `error`, the result of the agent's own attempt to fix the problem, to `message`.
fn with_error(message: String, error: Option<&std::io::Error>) -> String {
    error.map_or(message.clone(), |error| format!("{message} ({error})"))
}

/// Whether the Service ranges are free of the host's networks.
#[must_use]
pub fn service_range(overlaps: &[Overlap], conflicts: &BTreeMap<NamespacedName, IpAddr>) -> HostCondition {
    let named = |overlap: &Overlap| format!("{} ({})", overlap.net, overlap.description);
    if let Some((service, ip)) = conflicts.first_key_value() {
        let within = overlaps.iter().rfind(|overlap| overlap.net.contains(ip)).map(named).unwrap_or_default();
        let message = format!("ClusterIP {ip} of Service {service} lies in {within}, so this node does not serve it");
        let fix = format!(
            "fairlead delete service {} -n {}, then create it again without spec.clusterIP",
            service.name, service.namespace
        );
        return affecting(failing(SERVICE_RANGE_AVAILABLE, "ClusterIPConflict", &message, &fix), conflicts.keys());
    }
    let Some(first) = overlaps.first() else {
        return without_fix(
            SERVICE_RANGE_AVAILABLE,
            State::Ok,
            "NoOverlap",
            "no network of the host overlaps the Service range",
        );
    };
    let mut list: Vec<String> = overlaps.iter().take(MAX_LISTED_OVERLAPS).map(named).collect();
    list.extend(
        (overlaps.len() > MAX_LISTED_OVERLAPS).then(|| format!("{} more", overlaps.len() - MAX_LISTED_OVERLAPS)),
    );
    let effect = match first.covers_range() {
        true => "a ClusterIP hides any host that has the same address",
        false => "ClusterIPs are not allocated there",
    };
    let message = format!("the Service range {} overlaps {}; {effect}", first.range, list.join(", "));
    affecting(
        failing(
            SERVICE_RANGE_AVAILABLE,
            "Overlap",
            &message,
            "create new clusters with `fairlead init --service-cidr` and a range that no network uses",
        ),
        [],
    )
}

/// Whether the host has a route for Service addresses. `missing` is a destination without one, and the command that adds it.
#[must_use]
pub fn route(missing: Option<(IpNet, String)>, error: Option<&std::io::Error>) -> HostCondition {
    let Some((net, fix)) = missing else {
        return without_fix(SERVICE_ROUTE_AVAILABLE, State::Ok, "Routed", "the host has a route for Service addresses");
    };
    let message = format!("the host has no route to {net}, so its own connections to Services fail");
    failing(SERVICE_ROUTE_AVAILABLE, "NoRoute", &with_error(message, error), &fix)
}

/// Whether the kernel forwards Service traffic. `disabled` is a family in which it does not.
#[must_use]
pub fn forwarding(
    disabled: Option<Family>,
    services: &BTreeSet<NamespacedName>,
    error: Option<&std::io::Error>,
) -> HostCondition {
    let sysctl = match disabled {
        None => return without_fix(FORWARDING_ENABLED, State::Ok, "Enabled", "the kernel forwards Service traffic"),
        Some(Family::V4) => "net.ipv4.ip_forward",
        Some(Family::V6) => "net.ipv6.conf.all.forwarding",
    };
    let message = format!("{sysctl} is 0, so NodePorts and external addresses cannot reach endpoints on other hosts");
    let fix = format!("sysctl -w {sysctl}=1");
    affecting(failing(FORWARDING_ENABLED, "ForwardingDisabled", &with_error(message, error), &fix), services)
}

/// Whether the host still has the addresses that it advertises.
#[must_use]
pub fn node_address(removed: Option<IpAddr>) -> HostCondition {
    const ADDRESS_REMOVED_FIX: &str = "on that host, run `fairlead join --address auto`, or correct node-ip in \
                                       /etc/fairlead/agent.toml and restart the agent";
    let Some(ip) = removed else {
        return without_fix(
            NODE_ADDRESS_ASSIGNED,
            State::Ok,
            "Assigned",
            "no advertised address was removed from the host",
        );
    };
    let message = format!("the host no longer has its node address {ip}, so its pods are unreachable");
    failing(NODE_ADDRESS_ASSIGNED, "AddressRemoved", &message, ADDRESS_REMOVED_FIX)
}

/// Whether conntrack tolerates TCP segments outside the window.
#[must_use]
pub fn conntrack(is_strict: bool, error: Option<&std::io::Error>) -> HostCondition {
    if !is_strict {
        return without_fix(
            CONNTRACK_LIBERAL,
            State::Ok,
            "Liberal",
            "a TCP segment outside the window resets no connection",
        );
    }
    let message = with_error("a TCP segment outside the window can reset a Service connection".to_owned(), error);
    affecting(
        failing(CONNTRACK_LIBERAL, "Strict", &message, "sysctl -w net.netfilter.nf_conntrack_tcp_be_liberal=1"),
        [],
    )
}

/// Whether containers can reach themselves. `missing` is a bridge port without hairpin mode, and its container's Services.
#[must_use]
pub fn hairpin(missing: Option<(&str, &BTreeSet<NamespacedName>)>, error: Option<&std::io::Error>) -> HostCondition {
    let Some((port, services)) = missing else {
        return without_fix(CONTAINER_HAIRPIN_ENABLED, State::Ok, "Enabled", "no container lacks hairpin mode");
    };
    let message =
        format!("bridge port {port} is not in hairpin mode, so its container cannot reach itself through a Service");
    let fix = format!("bridge link set dev {} hairpin on", shlex::try_quote(port).unwrap_or_default());
    affecting(failing(CONTAINER_HAIRPIN_ENABLED, "HairpinDisabled", &with_error(message, error), &fix), services)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlap_warns_until_cluster_ip_conflicts() {
        let overlaps = [Overlap {
            net: "10.100.0.0/24".parse().unwrap(),
            range: "10.96.0.0/12".parse().unwrap(),
            description: "the network of eth0".into(),
            is_resolver: false,
        }];
        assert_eq!(service_range(&[], &BTreeMap::new()).state(), State::Ok);
        assert_eq!(service_range(&overlaps, &BTreeMap::new()).state(), State::Warning);
        let conflicts = [(NamespacedName::new("shop", "web"), "10.100.0.7".parse().unwrap())].into();
        let condition = service_range(&overlaps, &conflicts);
        assert_eq!((condition.state(), &condition.services[..]), (State::Failing, &["shop/web".to_owned()][..]));
        assert!(condition.message.contains("10.100.0.0/24 (the network of eth0)"), "{}", condition.message);
    }

    #[test]
    fn dns_condition_alone_is_not_an_examination() {
        let reporter = Reporter::default();
        reporter.set_conditions(vec![without_fix(NODE_LOCAL_DNS, State::Ok, "Installed", "")]);
        assert!(!is_examined(&reporter.subscribe().borrow()));
        reporter.set_conditions(vec![node_address(None)]);
        assert!(is_examined(&reporter.subscribe().borrow()));
    }

    #[test]
    fn notifies_only_when_condition_changes() {
        let reporter = Reporter::default();
        reporter.set_conditions(vec![conntrack(true, None), node_address(None)]);
        let receiver = reporter.subscribe();
        reporter.set_conditions(vec![conntrack(true, None)]);
        assert!(!receiver.has_changed().unwrap());
        reporter.set_conditions(vec![conntrack(false, None)]);
        assert!(receiver.has_changed().unwrap());
        assert_eq!(receiver.borrow().conditions, [conntrack(false, None), node_address(None)]);
    }
}
