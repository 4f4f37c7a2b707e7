//! Finds the Services that have no ready endpoint. Pure.

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::{Finding, Impact};
use crate::client::diagnosis::paths::{bounded, service_path};
use crate::client::plural::counted_as;
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::{Endpoints, Service};
use std::collections::BTreeMap;

/// Maximum number of Services listed in one finding.
const MAX_LISTED: usize = 10;

/// What a Service has behind it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Backends {
    /// Nothing, or only backends that are being drained or deleted. That may be intended, as with zero replicas.
    #[default]
    Absent,
    /// Backends exist, but none takes connections.
    Unready,
    /// An endpoint takes new connections.
    Ready,
}

impl Backends {
    /// Classifies the endpoints of a Service.
    pub fn of(record: &Endpoints) -> Self {
        let mut states = record.endpoints.iter().map(EndpointState::of);
        if states.clone().any(EndpointState::is_available) {
            Self::Ready
        } else if states.any(|state| !state.is_ready() && !state.is_terminating()) {
            Self::Unready
        } else {
            Self::Absent
        }
    }
}

/// The [`Backends`] by `namespace/name`. A Service that has none may be left out.
pub type BackendsByService = BTreeMap<String, Backends>;

/// Returns whether an endpoint of a Service takes new connections.
pub fn is_served(service: &Service, backends: &BackendsByService) -> bool {
    backends.get(&service_path(service)) == Some(&Backends::Ready)
}

/// Returns the Services whose backends are in `state`, without ExternalNames.
pub fn services_with<'a>(
    state: Backends,
    services: &'a [Service],
    backends: &BackendsByService,
) -> impl Iterator<Item = &'a Service> {
    services.iter().filter(move |service| {
        service.spec.as_ref().is_some_and(|spec| !spec.is_external_name())
            && backends.get(&service_path(service)).copied().unwrap_or_default() == state
    })
}

/// Evaluates the Services, or the error from listing their endpoints. Returns `None` if there are none.
pub fn evaluate(services: &[Service], backends: &Result<BackendsByService, String>) -> Option<Section> {
    let findings = match backends {
        Ok(backends) => check_services(services, backends),
        Err(error) => {
            let text = format!("failed to list the Services and their endpoints: {error}");
            vec![Finding::unexamined(text, "run `fairlead get endpoints -A`").with_topic(topic::ENDPOINTS)]
        }
    };
    (!findings.is_empty()).then(|| Section::new("endpoints", findings))
}

fn check_services(services: &[Service], backends: &BackendsByService) -> Vec<Finding> {
    let report = |state, problem: &str, finding: fn(String, String) -> Finding| {
        let paths: Vec<String> = services_with(state, services, backends).map(service_path).collect();
        let (namespace, name) = paths.first()?.split_once('/')?;
        let (text, hint) = (
            format!("{} {problem}", counted_as(paths.len(), "Service has", "Services have")),
            format!("fairlead why {name} -n {namespace}"),
        );
        Some(finding(text, hint).with_details(bounded(paths, MAX_LISTED)).with_topic(topic::ENDPOINTS))
    };
    let unready = report(Backends::Unready, "no ready endpoint, although there are backends", Finding::wrong);
    let outage = |text, hint| Finding { impact: Impact::Outage, ..Finding::unexamined(text, hint) };
    let absent = report(Backends::Absent, "no ready endpoint and no backend in service", outage);
    let ready = services_with(Backends::Ready, services, backends).count();
    let ready = (ready > 0)
        .then(|| Finding::ok(format!("{} a ready endpoint", counted_as(ready, "Service has", "Services have"))));
    [unready, absent, ready].into_iter().flatten().collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::diagnosis::findings::Level;
    use fairlead_proto::v1::{Endpoint, ObjectMeta, ServiceSpec};

    #[test]
    fn only_backends_that_should_serve_make_a_failure() {
        let endpoint = |ready, terminating, weight| Endpoint { ready, terminating, weight, ..Endpoint::default() };
        for (endpoints, expected) in [
            (vec![], Backends::Absent),
            (vec![endpoint(false, true, None)], Backends::Absent),
            (vec![endpoint(true, false, Some(0))], Backends::Absent),
            (vec![endpoint(false, true, None), endpoint(false, false, None)], Backends::Unready),
            (vec![endpoint(false, false, None), endpoint(true, false, None)], Backends::Ready),
        ] {
            assert_eq!(Backends::of(&Endpoints { endpoints, ..Endpoints::default() }), expected);
        }
    }

    #[test]
    fn lists_a_bounded_number_of_services_and_no_alias() {
        let service = |name: &str, kind: &str| Service {
            metadata: Some(ObjectMeta { namespace: "a".into(), name: name.into(), ..ObjectMeta::default() }),
            spec: Some(ServiceSpec { r#type: kind.into(), ..ServiceSpec::default() }),
            ..Service::default()
        };
        let mut services: Vec<_> = (0..14).map(|index| service(&format!("s{index}"), "ClusterIP")).collect();
        services.push(service("alias", "ExternalName"));
        let backends = [("a/s0".to_owned(), Backends::Ready), ("a/s1".to_owned(), Backends::Unready)].into();
        let findings = evaluate(&services, &Ok(backends)).unwrap().findings;
        let summary: Vec<_> = findings.iter().map(|it| (it.level, it.incomplete, it.details.last().cloned())).collect();
        let (named, counted) = (Some("a/s1".to_owned()), Some("and 2 more".to_owned()));
        assert_eq!(summary, [(Level::Wrong, false, named), (Level::Warn, true, counted), (Level::Ok, false, None)]);
        assert_eq!(findings[0].hint, "fairlead why s1 -n a");
        assert!(evaluate(&[], &Err("refused".into())).unwrap().findings[0].incomplete);
        assert_eq!(evaluate(&[], &Ok(BTreeMap::new())), None);
    }
}
