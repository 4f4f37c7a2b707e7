//! The findings of `why` and `check` about who gets in from outside. Pure.

use super::listing::{describe_audience, is_node_port, summarize};
use super::{Exposure, Judged, name_some, own_addresses};
use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use crate::client::diagnosis::paths::service_path;
use crate::client::plural::counted;
use fairlead_agent::internal::is_public;
use fairlead_proto::v1::{Audience, ExposedFrontend, ExposureKind, ExposureQuery, Service};
use serde_json::json;
use std::net::IpAddr;

/// Maximum number of Services that `check` reports one by one.
const MAX_REPORTED: usize = 10;
/// The networks of RFC 1918, RFC 6598 and RFC 4193. A family without a range would stay open.
const PRIVATE_RANGES: [&str; 5] = ["10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "fc00::/7"];

/// Returns whether `service` is a LoadBalancer with NodePorts whose own addresses are all private. Its operator does not
/// expect clients from the Internet.
pub fn has_only_private_addresses(service: &Service) -> bool {
    let Some(spec) = service.spec.as_ref().filter(|spec| spec.is_load_balancer()) else { return false };
    let addresses = own_addresses(service);
    let is_private = |address: &&str| address.parse().is_ok_and(|ip: IpAddr| !is_public(ip));
    spec.ports.iter().any(|port| port.node_port != 0) && !addresses.is_empty() && addresses.iter().all(is_private)
}

/// Returns the query whose answers [`Exposure::check_private_services`] needs, unless there is nothing to ask.
pub fn private_services_query(services: &[&Service]) -> Option<ExposureQuery> {
    let services: Vec<String> = services.iter().map(|service| service_path(service)).collect();
    (!services.is_empty()).then(|| ExposureQuery { services, only_open_public_node_ports: true, ..Default::default() })
}

impl Exposure {
    /// Returns the findings of `why`: the list of frontends, and a warning if one is open by surprise.
    pub fn explain(&self, service: &Service) -> Vec<Finding> {
        let lines = self.lines(service);
        let listing = (!lines.is_empty()).then(|| Finding::note("who gets in from outside").with_details(lines));
        // `why` prints no hints.
        let warning = self.open_by_surprise(service).map(|mut finding| {
            finding.details = vec![format!("to close it: {}", finding.hint)];
            finding
        });
        listing.into_iter().chain(warning).collect()
    }

    /// Returns the section of `check` on `services`, which have only private addresses.
    pub fn check_private_services(&self, services: &[&Service]) -> Section {
        let open = services.iter().filter_map(|service| Some((service_path(service), self.open_by_surprise(service)?)));
        let (paths, mut findings): (Vec<String>, Vec<Finding>) = open.unzip();
        if paths.len() > MAX_REPORTED {
            findings.truncate(MAX_REPORTED);
            let text = format!("the same holds for {}", name_some(&paths[MAX_REPORTED..]));
            findings.push(Finding::warn(text, format!("fairlead why {}", paths[MAX_REPORTED])));
        }

        let paths: Vec<String> = services.iter().map(|service| service_path(service)).collect();
        let frontends = paths.iter().flat_map(|path| self.frontends_of(path));
        let uncertain: Vec<&Judged> = frontends.filter(|it| is_public_node_port(it, Audience::Unknown)).collect();
        let example = uncertain.first().map(|judged| &judged.frontend.service).or(paths.first());
        let details = [summarize(uncertain.iter().copied(), describe_audience), self.gaps(&paths)].concat();
        if let Some(example) = example.filter(|_| !details.is_empty()) {
            let text = "it is unknown whether Services with private addresses are open on public ones";
            findings.push(Finding::unexamined(text, format!("fairlead why {example}")).with_details(details));
        }
        if findings.is_empty() {
            let nodes = counted(self.answered.len(), "node");
            findings.push(Finding::ok(format!(
                "no Service with a private address is open to anyone on a public address ({nodes} examined)"
            )));
        }
        Section::new("exposure", findings.into_iter().map(|finding| finding.with_topic(topic::EXPOSURE)).collect())
    }

    /// Says where the hosts let `client` in. The answers must be those to a query about that client.
    pub fn explain_client(&self, service: &Service, client: IpAddr) -> Option<Finding> {
        let path = service_path(service);
        let frontends = self.frontends_of(&path);
        // Where nothing stops a client at a ClusterIP, it still needs a route, of which the nodes know nothing.
        let says_nothing =
            |it: &Judged| it.frontend.kind() == ExposureKind::ClusterIp && it.frontend.audience() == Audience::Anyone;
        if self.is_client_inside || frontends.iter().all(says_nothing) {
            return None;
        }
        let verdict = |frontend: &ExposedFrontend| match frontend.audience() {
            Audience::Anyone => "gets in".to_owned(),
            Audience::Nobody => format!("stopped by {}", frontend.reason),
            Audience::Some | Audience::Unknown => format!("unknown ({})", frontend.reason),
        };
        let gaps = self.gaps(std::slice::from_ref(&path));
        // An implicit NodePort that is closed is no obstacle: the client is meant to use the Service's address.
        let meant = frontends.iter().map(|it| &it.frontend).filter(|it| it.kind() != ExposureKind::ImplicitNodePort);
        let audiences: Vec<Audience> = meant.map(ExposedFrontend::audience).collect();
        let is_stopped_everywhere = frontends.iter().all(|it| it.frontend.audience() == Audience::Nobody);
        let (namespace, name) = path.split_once('/')?;
        let hint = format!("fairlead describe service {name} -n {namespace}");
        let finding = if is_stopped_everywhere && gaps.is_empty() {
            Finding::wrong(format!("{client} is stopped at every address at which it can reach the Service"), hint)
        } else if audiences.contains(&Audience::Nobody) {
            Finding::warn(format!("{client} is stopped at some addresses of the Service"), hint)
        } else if audiences.contains(&Audience::Unknown) || !gaps.is_empty() {
            Finding::unexamined(format!("it is unknown whether every host lets {client} in"), hint)
        } else {
            Finding::note(format!("where {client} gets in from outside"))
        };
        Some(finding.with_details([summarize(frontends.iter(), verdict), gaps].concat()).with_topic(topic::EXPOSURE))
    }

    /// Warns if `service` has only private addresses, and yet anyone gets in at a public one.
    fn open_by_surprise(&self, service: &Service) -> Option<Finding> {
        let path = service_path(service);
        let frontends = self.frontends_of(&path).iter();
        let open: Vec<&Judged> = frontends.filter(|it| is_public_node_port(it, Audience::Anyone)).collect();
        if open.is_empty() || !has_only_private_addresses(service) {
            return None;
        }
        let own = name_some(&own_addresses(service));
        let text =
            format!("Service {path} has a private address ({own}), but its NodePort is open on a public address");
        let is_needed = open.iter().any(|judged| judged.frontend.kind() != ExposureKind::ImplicitNodePort);
        let patch = if is_needed { restriction_patch() } else { removal_patch(service) };
        let (namespace, name) = path.split_once('/')?;
        let finding = Finding::warn(text, format!("fairlead patch service {name} -n {namespace} {patch}"));
        Some(finding.with_details(summarize(open.into_iter(), describe_audience)).with_topic(topic::EXPOSURE))
    }
}

fn is_public_node_port(judged: &Judged, audience: Audience) -> bool {
    let frontend = &judged.frontend;
    frontend.is_public && is_node_port(frontend) && frontend.audience() == audience
}

/// Returns the arguments of `patch` that take the NodePorts away. The setting alone would keep those that are allocated.
fn removal_patch(service: &Service) -> String {
    let mut operations = vec![r#"{"op":"add","path":"/spec/allocateLoadBalancerNodePorts","value":false}"#.to_owned()];
    for (index, port) in service.spec.iter().flat_map(|spec| &spec.ports).enumerate() {
        if port.node_port != 0 {
            operations.push(format!(r#"{{"op":"remove","path":"/spec/ports/{index}/nodePort"}}"#));
        }
    }
    format!("--type json -p '[{}]'", operations.join(","))
}

/// Returns the arguments of `patch` that admit only private clients, for NodePorts that a foreign load balancer needs.
fn restriction_patch() -> String {
    format!("-p '{}'", json!({"spec": {"loadBalancerSourceRanges": PRIVATE_RANGES}}))
}
