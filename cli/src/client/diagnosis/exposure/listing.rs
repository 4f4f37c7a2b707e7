//! Lists a Service's frontends, in a few lines however many nodes there are, and in full as JSON. Pure.

use super::{Exposure, Judged, name_some, own_addresses};
use crate::client::diagnosis::paths::service_path;
use fairlead_proto::v1::{Audience, ExposedFrontend, ExposureKind, Service};
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

/// Maximum number of lines about frontends.
const MAX_LINES: usize = 16;

/// What the frontends of one line have in common. The order of the fields puts first what matters most.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Group<'a> {
    is_node_port: bool,
    is_private: bool,
    /// Lower for a wider audience.
    narrowness: u8,
    kind: &'static str,
    protocol: &'a str,
    port: Option<u16>,
    is_ipv6: bool,
    verdict: String,
}

impl Exposure {
    /// Returns lines that say where `service` is reachable from outside, and for whom.
    pub fn lines(&self, service: &Service) -> Vec<String> {
        let path = service_path(service);
        let frontends = self.frontends_of(&path);
        let mut lines = summarize(frontends.iter(), describe_audience);
        let judged: BTreeSet<IpAddr> = frontends.iter().filter_map(|it| Some(socket(&it.frontend)?.ip())).collect();
        for address in own_addresses(service) {
            if !address.parse().is_ok_and(|ip: IpAddr| judged.contains(&ip)) && self.error.is_none() {
                lines.push(format!("{address}: unknown (no node that answered takes its connections)"));
            }
        }
        lines.extend(self.gaps(&[path]));
        lines
    }

    /// Returns every frontend of `service`, which is `namespace/name`, as `-o json` prints it.
    pub fn to_json(&self, service: &str) -> Value {
        let render = |Judged { node, frontend }: &Judged| {
            let audience = match frontend.audience() {
                Audience::Anyone => "anyone",
                Audience::Some => "some",
                Audience::Nobody => "nobody",
                Audience::Unknown => "unknown",
            };
            json!({
                "node": node,
                "kind": kind_name(frontend),
                "address": frontend.address,
                "protocol": frontend.protocol,
                "public": frontend.is_public,
                "audience": audience,
                "exceptions": frontend.exceptions,
                "moreExceptions": frontend.has_more_exceptions,
                "reason": frontend.reason,
            })
        };
        self.frontends_of(service).iter().map(render).collect()
    }
}

/// Returns a line for each group of frontends that have the same port and the same verdict.
pub(super) fn summarize<'a>(
    frontends: impl Iterator<Item = &'a Judged>,
    verdict: impl Fn(&ExposedFrontend) -> String,
) -> Vec<String> {
    let mut groups: BTreeMap<Group<'_>, Vec<&Judged>> = BTreeMap::new();
    for judged in frontends {
        let frontend = &judged.frontend;
        let group = Group {
            is_node_port: is_node_port(frontend),
            is_private: !frontend.is_public,
            narrowness: match frontend.audience() {
                Audience::Anyone => 0,
                Audience::Unknown => 1,
                Audience::Some => 2,
                Audience::Nobody => 3,
            },
            kind: kind_name(frontend),
            protocol: &frontend.protocol,
            port: socket(frontend).map(|address| address.port()),
            is_ipv6: socket(frontend).is_some_and(|address| address.is_ipv6()),
            verdict: verdict(frontend),
        };
        groups.entry(group).or_default().push(judged);
    }
    let mut lines: Vec<String> = groups.iter().take(MAX_LINES).map(|(group, members)| line(group, members)).collect();
    let omitted: usize = groups.values().skip(MAX_LINES).map(Vec::len).sum();
    if omitted > 0 {
        lines.push(format!("and {omitted} more, which `fairlead why -o json` lists"));
    }
    lines
}

fn line(group: &Group<'_>, members: &[&Judged]) -> String {
    let addresses: BTreeSet<SocketAddr> = members.iter().filter_map(|judged| socket(&judged.frontend)).collect();
    let addresses: Vec<String> = addresses.iter().map(|address| format!("{address}/{}", group.protocol)).collect();
    let nodes: BTreeSet<&str> = members.iter().map(|judged| judged.node.as_str()).collect();
    let scope = if group.is_private { "private" } else { "public" };
    let nodes = name_some(&Vec::from_iter(nodes));
    format!("{scope} {} {} on {nodes}: {}", group.kind, name_some(&addresses), group.verdict)
}

pub(super) fn describe_audience(frontend: &ExposedFrontend) -> String {
    let reason = &frontend.reason;
    let mut exceptions = frontend.exceptions.join(", ");
    if frontend.has_more_exceptions {
        exceptions.push_str(if exceptions.is_empty() { "some sources" } else { " and others" });
    }
    match frontend.audience() {
        Audience::Anyone if exceptions.is_empty() => "open to anyone".to_owned(),
        Audience::Anyone => format!("open to anyone except {exceptions}"),
        Audience::Some => format!("open only to {exceptions} (others are stopped by {reason})"),
        Audience::Nobody => format!("closed by {reason}"),
        Audience::Unknown => format!("unknown ({reason})"),
    }
}

pub(super) fn is_node_port(frontend: &ExposedFrontend) -> bool {
    matches!(frontend.kind(), ExposureKind::NodePort | ExposureKind::ImplicitNodePort)
}

fn kind_name(frontend: &ExposedFrontend) -> &'static str {
    match frontend.kind() {
        ExposureKind::LoadBalancer => "LoadBalancer",
        ExposureKind::ExternalIp => "ExternalIP",
        ExposureKind::NodePort | ExposureKind::ImplicitNodePort => "NodePort",
        ExposureKind::ClusterIp => "ClusterIP",
        ExposureKind::Unspecified => "frontend",
    }
}

fn socket(frontend: &ExposedFrontend) -> Option<SocketAddr> {
    frontend.address.parse().ok()
}
