//! Answers diagnostic queries about this node's data plane: the installed rules, the frontends that they serve,
//! differences from the desired rules, packet traces, Service connectivity and name resolution.

use crate::cluster::view::shared::SharedView;
use crate::diagnostics::connectivity;
use crate::diagnostics::inspect::{Inspect, PacketTraces};
use crate::diagnostics::resolution;
use crate::host::firewall::reach::Reach;
use crate::kernel::mode::Mode;
use crate::plan::service::{Backend, PortPlan, Protocol, plan_ports};
use crate::plan::trace::{Packet, PacketTrace, TraceOutcome};
use crate::plan::{Family, NodeFacts};
use crate::services::outlier::Ejections;
use crate::services::reconcile::drift_reports::DriftReports;
use crate::services::reconcile::status::Progress;
use fairlead_proto::v1::{
    DataplaneAnswer, DataplaneFrontend, DataplaneQuery, ExposureAnswer, ExposureQuery, ReachAnswer, ReachQuery,
    TraceAnswer, TraceEnd, TraceQuery, TraceStep, Traced as TracedWire,
};
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView};
use ipnet::IpNet;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use tokio::sync::watch;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::diagnostics::queries::*;

/// Maximum number of addresses whose route through the pod network a trace describes.
const MAX_POD_ROUTES: usize = 16;

/// Maximum size of the rules in one response. Longer text is truncated, with a note.
const MAX_RULES_BYTES: usize = 2 << 20;
/// Maximum number of frontends in one response.
const MAX_FRONTENDS: usize = 10_000;
/// Maximum number of steps in one packet trace.
const MAX_TRACE_STEPS: usize = 500;
/// Traffic shares that differ by no more than this are considered equal.
const SHARE_TOLERANCE: f64 = 1e-6;

/// The state needed to answer a [`DataplaneQuery`].
pub struct DataplaneQueries {
    /// Name of the data plane mode.
    pub mode: &'static str,
    /// Reads the kernel.
    pub inspect: Box<dyn Inspect>,
    /// Repaired drift that has not been reported yet.
    pub drifts: Arc<DriftReports>,
    /// The node's facts at startup.
    pub facts: NodeFacts,
    /// The node's view.
    pub shared: Arc<SharedView>,
    /// Network namespace of the rules, or `None` for the process's own.
    pub namespace: Option<PathBuf>,
    /// The reconciler's progress.
    pub progress: watch::Receiver<Progress>,
}

impl DataplaneQueries {
    /// Answers a query. Blocks while it reads the kernel.
    ///
    /// The answer lists the ejected endpoints, and no traffic is expected to reach them.
    #[must_use]
    pub fn answer_with_ejections(&self, query: &DataplaneQuery, ejections: &Ejections) -> DataplaneAnswer {
        let progress = self.progress.borrow().clone();
        let mut answer = DataplaneAnswer {
            query_id: query.query_id,
            mode: self.mode.to_owned(),
            revision: progress.applied,
            error: progress.failed.map(|(_, error)| error).unwrap_or_default(),
            ejections: ejections.list(),
            ..DataplaneAnswer::default()
        };
        let (listener, namespace) = (self.shared.dns_address(), self.namespace.as_deref());
        std::thread::scope(|scope| {
            // Resolve while the kernel is read, because either can take most of the time that the server waits.
            let request = query.resolve.as_ref().filter(|_| !self.is_dry_run());
            let lookups = request.map(|request| scope.spawn(move || resolution::resolve(request, listener, namespace)));
            let request = query.outside_dns.as_ref().zip(listener).filter(|_| !self.is_dry_run());
            let outside = request.map(|(request, at)| scope.spawn(move || resolution::examine(request, at, namespace)));
            if let Err(error) = self.fill_answer(query, ejections, &mut answer) {
                answer.error = error;
            }
            answer.resolve = lookups.and_then(|thread| thread.join().ok());
            answer.outside_dns = outside.and_then(|thread| thread.join().ok());
        });
        answer
    }

    /// Adds to `answer` who gets in from outside. Without `reach`, in dry-run mode, there is no frontend. Blocks.
    pub(crate) fn add_exposure(
        &self,
        answer: DataplaneAnswer,
        reach: Option<&Reach>,
        query: &ExposureQuery,
    ) -> DataplaneAnswer {
        let view = self.shared.with_view(|view| excerpt(view, &query.services));
        match reach.map_or(Ok(ExposureAnswer::default()), |reach| reach.answer(query, &view, &self.facts())) {
            Ok(exposure) => DataplaneAnswer { exposure: Some(exposure), ..answer },
            Err(error) => DataplaneAnswer { error, ..answer },
        }
    }

    /// This type is released, so it can hold only the name of its mode.
    fn is_dry_run(&self) -> bool {
        self.mode == Mode::DryRun.name()
    }

    fn facts(&self) -> NodeFacts {
        self.shared.facts().unwrap_or_else(|| self.facts.clone())
    }

    fn fill_answer(
        &self,
        query: &DataplaneQuery,
        ejections: &Ejections,
        answer: &mut DataplaneAnswer,
    ) -> Result<(), String> {
        if query.rules {
            answer.rules = truncate_rules(self.inspect.rules().map_err(|error| error.to_string())?);
        }
        if query.diff {
            answer.diff = Some(self.inspect.diff().map_err(|error| error.to_string())?);
        }
        if let Some(request) = &query.trace {
            answer.trace = Some(self.trace(request)?);
        }
        if let Some(request) = &query.reach {
            answer.reach = Some(self.test_connectivity(request, ejections)?);
        }
        if !query.diff && query.trace.is_none() && query.reach.is_none() && query.resolve.is_none() {
            let facts = self.facts();
            let (mut frontends, packets): (Vec<_>, Vec<_>) =
                self.shared.with_view(|view| frontends_after(ejections, view, &facts)).into_iter().unzip();
            if query.observed {
                let (_, traces) = self.inspect.trace(&packets).map_err(|error| error.to_string())?;
                for ((frontend, packet), traces) in frontends.iter_mut().zip(&packets).zip(traces) {
                    frontend.drifted = has_drifted(&traces, packet.destination);
                    frontend.observed = traces.kernel.outcome(packet.destination).into_keys().collect();
                }
            }
            answer.frontends = frontends;
        }
        Ok(())
    }

    fn test_connectivity(&self, request: &ReachQuery, ejections: &Ejections) -> Result<ReachAnswer, String> {
        if self.is_dry_run() {
            return Err("cannot test connectivity in dry-run mode, which installs no rules".to_owned());
        }
        let facts = self.facts();
        let mut request = request.clone();
        // DNS queries are sent from the process's own namespace, so a listener in another one is out of reach.
        let listener = self.shared.dns_address().filter(|_| self.namespace.is_none());
        request.dns.extend(listener.map(|address| address.to_string()));
        let planned = self.shared.with_view(|view| {
            let mut tested = NodeView::default();
            tested.nodes = view.nodes.clone();
            for name in request.services.iter().map(|name| NamespacedName::parse(name)) {
                if let Some(service) = view.services.get(&name) {
                    let service = ejections.apply(&name, Cow::Borrowed(service), &facts).into_owned();
                    tested.services.insert(name, service);
                }
            }
            connectivity::plan::plan(&tested, &facts, &request)
        });
        connectivity::run_attempts(planned, &facts.node_ips, self.inspect.as_ref(), self.namespace.as_deref())
    }

    fn trace(&self, request: &TraceQuery) -> Result<TraceAnswer, String> {
        let packet = parse_packet(request)?;
        let facts = self.facts();
        let service = self.shared.with_view(|view| find_service_by_address(view, &facts, packet.destination.ip()));
        let (revision, mut traces) =
            self.inspect.trace(std::slice::from_ref(&packet)).map_err(|error| error.to_string())?;
        let PacketTraces { intent, kernel } = traces.pop().ok_or("tracing the packet returned no result")?;
        let kernel = to_wire(kernel);
        let ends = kernel.ends.iter().filter_map(|end| Some(end.destination.parse::<SocketAddr>().ok()?.ip()));
        let addresses: BTreeSet<IpAddr> = ends.chain([packet.destination.ip()]).take(MAX_POD_ROUTES).collect();
        let describe =
            |view: &NodeView| crate::pods::network::describe_routes(view, &facts.node_name, addresses.into_iter());
        Ok(TraceAnswer {
            service: service.unwrap_or_default(),
            revision,
            intent: Some(to_wire(intent)),
            kernel: Some(kernel),
            pod_routes: self.shared.with_view(describe),
        })
    }
}

/// Copies the nodes and the named Services, so that the view is not locked while they are judged.
fn excerpt(view: &NodeView, services: &[String]) -> NodeView {
    let mut excerpt = NodeView::default();
    excerpt.nodes = view.nodes.clone();
    let named = services.iter().filter_map(|name| view.services.get_key_value(&NamespacedName::parse(name)));
    excerpt.services = named.map(|(name, service)| (name.clone(), service.clone())).collect();
    excerpt
}

/// Parses and validates the packet that a query describes.
fn parse_packet(request: &TraceQuery) -> Result<Packet, String> {
    let address = |text: &str| text.parse::<IpAddr>().map_err(|_| format!("{text:?} is not an address"));
    let (source, destination) = (address(&request.source)?, address(&request.destination)?);
    if Family::from_ip(source) != Family::from_ip(destination) {
        return Err(format!("{source} and {destination} are of different families"));
    }
    let port = u16::try_from(request.port).ok().filter(|port| *port != 0);
    let port = port.ok_or_else(|| format!("{} is not a port", request.port))?;
    let protocol = Protocol::from_kubernetes(&request.protocol);
    let protocol = protocol.ok_or_else(|| format!("{:?} is not a protocol: TCP, UDP or SCTP", request.protocol))?;
    Ok(Packet { source, destination: SocketAddr::new(destination, port), protocol, remembered: None })
}

fn to_wire(traced: PacketTrace) -> TracedWire {
    let more = u32::try_from(traced.steps.len().saturating_sub(MAX_TRACE_STEPS)).unwrap_or(u32::MAX);
    let step = |step: crate::plan::trace::TraceStep| TraceStep {
        hook: step.hook,
        chain: step.chain,
        rule: step.rule,
        effect: step.effect,
        share: step.share,
    };
    let end = |(end, share): (TraceOutcome, f64)| {
        let (verdict, destination, masqueraded) = match end {
            TraceOutcome::Reaches { destination, masqueraded } => ("reaches", destination.to_string(), masqueraded),
            TraceOutcome::Rejected => ("rejected", String::new(), false),
            TraceOutcome::Dropped => ("dropped", String::new(), false),
            TraceOutcome::Unknown => ("unknown", String::new(), false),
        };
        TraceEnd { verdict: verdict.to_owned(), destination, masqueraded, share }
    };
    TracedWire {
        steps: traced.steps.into_iter().take(MAX_TRACE_STEPS).map(step).collect(),
        ends: traced.ends.into_iter().map(end).collect(),
        more,
    }
}

/// Returns whether the kernel sends the packet to other destinations than the desired rules, or in other proportions.
fn has_drifted(traces: &PacketTraces, destination: SocketAddr) -> bool {
    let (intent, kernel) = (traces.intent.outcome(destination), traces.kernel.outcome(destination));
    intent.len() != kernel.len()
        || intent.iter().any(|(end, share)| kernel.get(end).is_none_or(|other| (share - other).abs() > SHARE_TOLERANCE))
}

/// Returns the name of the Service that has a frontend at `address`.
fn find_service_by_address(view: &NodeView, facts: &NodeFacts, address: IpAddr) -> Option<String> {
    let text = address.to_string();
    let zone = crate::plan::compile::node_zone(view, facts);
    let has_address =
        |service: &ServiceView| service_frontends(service, facts, &zone).any(|(frontend, _)| frontend.address == text);
    view.services.iter().find(|(_, service)| has_address(service)).map(|(name, _)| name.to_string())
}

/// Returns the frontends that the node serves, up to a limit. Each comes with its endpoints and a sample packet from a
/// source that it is meant to serve. Ejected endpoints are left out.
pub(crate) fn frontends_after(
    ejections: &Ejections,
    view: &NodeView,
    facts: &NodeFacts,
) -> Vec<(DataplaneFrontend, Packet)> {
    let zone = crate::plan::compile::node_zone(view, facts);
    let of_service = |(name, service): (&NamespacedName, &ServiceView)| -> Vec<_> {
        service_frontends(&ejections.apply(name, Cow::Borrowed(service), facts), facts, &zone).collect()
    };
    view.services.iter().flat_map(of_service).take(MAX_FRONTENDS).collect()
}

fn service_frontends<'a>(
    service: &'a ServiceView,
    facts: &'a NodeFacts,
    zone: &'a str,
) -> impl Iterator<Item = (DataplaneFrontend, Packet)> + 'a {
    Family::ALL.into_iter().flat_map(move |family| {
        plan_ports(service, facts, zone, family).into_iter().flat_map(move |plan| port_frontends(&plan, facts, family))
    })
}

fn port_frontends(plan: &PortPlan, facts: &NodeFacts, family: Family) -> Vec<(DataplaneFrontend, Packet)> {
    let frontend = |source: IpAddr, address: IpAddr, (port, endpoints): (u16, &[Backend])| {
        let frontend = DataplaneFrontend {
            service: plan.name.clone(),
            protocol: plan.protocol.name().to_ascii_uppercase(),
            address: address.to_string(),
            port: u32::from(port),
            backends: endpoints.iter().map(|backend| backend.address.to_string()).collect(),
            ..DataplaneFrontend::default()
        };
        let destination = SocketAddr::new(address, port);
        (frontend, Packet { source, destination, protocol: plan.protocol, remembered: None })
    };
    let (pod_ip, external_ip) = (pod_source(facts, family), external_source(plan, family));
    let mut entries: Vec<_> =
        plan.cluster_ips.iter().map(|ip| frontend(pod_ip, *ip, (plan.port, plan.internal_backends()))).collect();
    let external = plan.external_ips.iter().chain(&plan.load_balancer_ips);
    entries.extend(external.map(|ip| frontend(external_ip, *ip, (plan.port, plan.external_backends()))));
    let node_ips = facts.node_ips.iter().filter(|ip| Family::from_ip(**ip) == family);
    let node_ports = plan.node_port.into_iter().flat_map(|port| node_ips.clone().map(move |ip| (*ip, port)));
    entries.extend(node_ports.map(|(ip, port)| frontend(external_ip, ip, (port, plan.external_backends()))));
    entries
}

/// Returns a sample source address for traffic from a pod.
fn pod_source(facts: &NodeFacts, family: Family) -> IpAddr {
    facts.local_cidr(family).map_or_else(|| documentation_address(family), first_host)
}

/// Returns a sample source address outside the cluster that the Service's source ranges allow.
fn external_source(plan: &PortPlan, family: Family) -> IpAddr {
    plan.source_ranges.first().map_or_else(|| documentation_address(family), |net| first_host(*net))
}

/// Returns an address reserved for documentation (RFC 5737, RFC 3849), which no real host has.
fn documentation_address(family: Family) -> IpAddr {
    match family {
        Family::V4 => IpAddr::from([203, 0, 113, 250]),
        Family::V6 => IpAddr::from([0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 0xfa]),
    }
}

fn first_host(net: IpNet) -> IpAddr {
    net.hosts().next().unwrap_or_else(|| net.addr())
}

fn truncate_rules(mut rules: String) -> String {
    if rules.len() > MAX_RULES_BYTES {
        let end = rules[..MAX_RULES_BYTES].rfind('\n').unwrap_or(0);
        let omitted = rules[end..].lines().count();
        rules.truncate(end);
        rules.push_str(&format!(
            "\n# {omitted} more lines truncated; run iptables-save or nft list ruleset on the node\n"
        ));
    }
    rules
}
