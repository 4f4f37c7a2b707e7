//! Warnings about input that is accepted but ignored, ambiguous, or rejected by Kubernetes. Pure.
//!
//! Each warning starts with the field's path. `docs/reference/differences.md` lists the input that Kubernetes rejects.

use fairlead_proto::convert::{is_dns1123_label, is_dns1123_subdomain, parse_ip};
use fairlead_proto::v1::{Object, ObjectMeta, Service, ServiceSpec};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

const SOURCE_RANGES: &str = "service.beta.kubernetes.io/load-balancer-source-ranges";
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const TOPOLOGY_MODE: &str = "service.kubernetes.io/topology-mode";
/// The finalizers that need no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Returns the warnings for a write of `requested` that replaced `live`, if any, with `written`.
pub(super) fn warnings(requested: &Object, live: Option<&Object>, written: &Object) -> Vec<String> {
    let mut warnings = Warnings::default();
    warnings.ignored_metadata(requested.metadata(), live.map(Object::metadata));
    warnings.generate_name(requested);
    warnings.finalizers(requested.metadata());
    warnings.owners(requested.metadata(), written.metadata());
    if let (Some(service), Some(stored)) = (written.as_service(), spec(written)) {
        warnings.service_annotations(written.metadata());
        warnings.addresses(service, stored);
        warnings.source_ranges(stored);
        if let Some(requested) = spec(requested) {
            warnings.allocations(requested, live.and_then(spec), stored);
        }
    }
    warnings.0
}

fn spec(object: &Object) -> Option<&ServiceSpec> {
    object.as_service()?.spec.as_ref()
}

#[derive(Default)]
struct Warnings(Vec<String>);

impl Warnings {
    fn add(&mut self, field: impl Display, detail: impl Display) {
        self.0.push(format!("{field}: {detail}"));
    }

    fn rejected(&mut self, field: impl Display, detail: impl Display) {
        self.0.push(format!("{field}: {detail}; Kubernetes rejects this"));
    }

    fn ignored_metadata(&mut self, requested: &ObjectMeta, live: Option<&ObjectMeta>) {
        if requested.generation < 0 {
            self.rejected("metadata.generation", "a negative value is ignored");
        }
        if live.is_none_or(|live| !live.deletion_timestamp.is_empty()) {
            return;
        }
        if !requested.deletion_timestamp.is_empty() {
            self.rejected("metadata.deletionTimestamp", "ignored, because only a deletion sets it");
        }
        if requested.deletion_grace_period_seconds.is_some() {
            self.rejected("metadata.deletionGracePeriodSeconds", "ignored, because only a deletion sets it");
        }
    }

    fn generate_name(&mut self, requested: &Object) {
        let prefix = &requested.metadata().generate_name;
        if prefix.is_empty() || requested.object_kind().is_rbac() {
            return;
        }
        let name = prefix.strip_suffix('-').map_or_else(|| prefix.clone(), |start| format!("{start}a"));
        let is_label = requested.object_kind().info().name_is_label;
        if !(if is_label { is_dns1123_label(&name) } else { is_dns1123_subdomain(&name) }) {
            self.rejected("metadata.generateName", "not the start of a valid name");
        }
    }

    fn finalizers(&mut self, metadata: &ObjectMeta) {
        let is_unqualified = |name: &String| !name.contains('/') && !STANDARD_FINALIZERS.contains(&name.as_str());
        if let Some(index) = metadata.finalizers.iter().position(is_unqualified) {
            self.rejected(format_args!("metadata.finalizers[{index}]"), "has no domain prefix such as example.com/");
        }
        let has = |name: &str| metadata.finalizers.iter().any(|finalizer| finalizer == name);
        if has("orphan") && has("foregroundDeletion") {
            self.rejected("metadata.finalizers", "has both orphan and foregroundDeletion");
        }
    }

    fn owners(&mut self, requested: &ObjectMeta, written: &ObjectMeta) {
        let owners = &written.owner_references;
        if requested.owner_references.len() > owners.len() && !owners.is_empty() {
            // Kubernetes' warning has the leading dot too.
            self.0.push(".metadata.ownerReferences contains duplicate entries, which were removed".to_owned());
        }
        if owners.iter().filter(|owner| owner.controller == Some(true)).count() > 1 {
            self.rejected("metadata.ownerReferences", "has more than one controller");
        }
        if owners.iter().any(|owner| owner.api_version == "v1" && owner.kind == "Event") {
            self.rejected("metadata.ownerReferences", "has an Event as an owner");
        }
        if owners.iter().any(|owner| owner.api_version.matches('/').count() > 1) {
            self.rejected("metadata.ownerReferences.apiVersion", "is neither VERSION nor GROUP/VERSION");
        }
    }

    fn service_annotations(&mut self, metadata: &ObjectMeta) {
        if metadata.annotations.contains_key(SOURCE_RANGES) {
            let detail = "ignored, so it restricts no traffic; use spec.loadBalancerSourceRanges";
            self.add(format_args!("metadata.annotations[{SOURCE_RANGES}]"), detail);
        }
        let Some(hints) = metadata.annotations.get(TOPOLOGY_HINTS) else { return };
        self.0.push(format!("annotation {TOPOLOGY_HINTS} is deprecated; use spec.trafficDistribution"));
        if metadata.annotations.get(TOPOLOGY_MODE).is_some_and(|mode| mode != hints) {
            let field = format!("metadata.annotations[{TOPOLOGY_MODE}]");
            self.rejected(field, format_args!("differs from {TOPOLOGY_HINTS}"));
        }
    }

    fn addresses(&mut self, service: &Service, spec: &ServiceSpec) {
        self.canonical("spec.clusterIPs", spec.cluster_ips.iter());
        self.canonical("spec.externalIPs", spec.external_ips.iter());
        let status = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
        let ingress = status.map_or(&[][..], |status| status.ingress.as_slice());
        self.canonical("status.loadBalancer.ingress", ingress.iter().map(|entry| &entry.ip));
        if !ingress.is_empty() && !spec.is_load_balancer() {
            self.rejected("status.loadBalancer.ingress", "set although spec.type is not \"LoadBalancer\"");
        }
        // With an address from a pool, another warning says that this field was ignored.
        if has_leading_zeros(&spec.load_balancer_ip) && service.assignments.is_empty() {
            self.add("spec.loadBalancerIP", "not a valid IP address, because it has leading zeros");
        }
    }

    /// Warns about the first IPv6 address that is not in the form of RFC 5952.
    fn canonical<'a>(&mut self, field: &str, addresses: impl Iterator<Item = &'a String>) {
        for (index, text) in addresses.enumerate().filter(|(_, text)| text.contains(':')) {
            if let Some(address) = parse_ip(text).filter(|address| address.to_string() != *text) {
                self.add(format_args!("{field}[{index}]"), format_args!("{text:?} should be written as \"{address}\""));
                return;
            }
        }
    }

    /// Warns about the first range that is ambiguous or not in canonical form.
    fn source_ranges(&mut self, spec: &ServiceSpec) {
        for (index, text) in spec.load_balancer_source_ranges.iter().map(|text| text.trim()).enumerate() {
            let Ok(range) = text.parse::<IpNet>() else { continue };
            let field = format!("spec.loadBalancerSourceRanges[{index}]");
            if matches!(range, IpNet::V6(range) if range.addr().to_ipv4_mapped().is_some()) {
                self.rejected(field, format_args!("{text:?} is an IPv6 range and matches no IPv4 client"));
            } else if range != range.trunc() || has_leading_zeros(text) {
                self.rejected(field, format_args!("{text:?} is read as \"{}\"", range.trunc()));
            } else if range.to_string() != text {
                self.add(field, format_args!("{text:?} should be written as \"{range}\""));
            } else {
                continue;
            }
            return;
        }
    }

    fn allocations(&mut self, requested: &ServiceSpec, live: Option<&ServiceSpec>, written: &ServiceSpec) {
        let is_first_address = live.is_none_or(|live| live.cluster_ip.is_empty());
        if is_first_address && requested.cluster_ip.is_empty() && !requested.cluster_ips.is_empty() {
            self.rejected("spec.clusterIPs", "set without spec.clusterIP");
        }
        let keeps_both = live.is_some_and(|live| live.ip_families.len() == 2) && written.ip_families.len() == 2;
        if keeps_both && requested.ip_families.len() == 1 && written.is_headless() {
            self.rejected("spec.ipFamilyPolicy", "is not SingleStack, so the omitted IP family is kept");
        }
        if written.is_external_name() {
            let had: BTreeSet<i32> = live.iter().flat_map(|live| &live.ports).map(|port| port.node_port).collect();
            if let Some(index) =
                requested.ports.iter().position(|port| port.node_port != 0 && !had.contains(&port.node_port))
            {
                self.add(format_args!("spec.ports[{index}].nodePort"), "ignored when spec.type is \"ExternalName\"");
            }
        }
        // Kubernetes allows this in an update.
        if live.is_none() && written.ports.len() > 1 {
            let mut ports_by_node_port = BTreeMap::new();
            let shared = written.ports.iter().position(|port| {
                port.node_port != 0 && *ports_by_node_port.entry(port.node_port).or_insert(port.port) != port.port
            });
            if let Some(index) = shared {
                self.rejected(format_args!("spec.ports[{index}].nodePort"), "shared by ports with different numbers");
            }
        }
    }
}

/// Returns whether an IPv4 address or range has an octet that some programs would read as octal.
fn has_leading_zeros(text: &str) -> bool {
    let address = text.split('/').next().unwrap_or_default();
    address.contains('.') && address.split('.').any(|octet| octet.len() > 1 && octet.starts_with('0'))
}
