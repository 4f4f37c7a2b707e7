//! Judges each host by its server and its agent together. Pure.

use super::{Host, Level, Overview, Problem, State};
use crate::client::diagnosis::check::drains::{Drain, is_in_maintenance, seconds_down};
use crate::client::diagnosis::check::topic;
use crate::client::model::Model;
use crate::client::model::nodes::NodeReport;
use crate::client::plural::format_age;
use crate::client::quorum::find_better_server;
use fairlead_agent::internal::SERVICE_PATH;
use fairlead_proto::v1::{Condition, MemberState, MemberStatus, Node};
use fairlead_server::internal::{member_state, state_name};
use fairlead_server::machine::derive::{AGENT_NOT_RESPONDING, NODE_SHUTDOWN};
use std::collections::{BTreeMap, BTreeSet};

/// The hosts whose faults explain those of Services.
#[derive(Default)]
pub(super) struct Troubles {
    /// The nodes whose copies are gone or unknown, because they or their agents are down.
    pub silent: BTreeSet<String>,
    /// The nodes that have any problem of their own, which includes the silent ones.
    pub broken: BTreeSet<String>,
}

/// What the cluster knows of one name.
#[derive(Default)]
struct Parts<'a> {
    member: Option<&'a MemberStatus>,
    report: Option<&'a NodeReport<'a>>,
    node: Option<&'a Node>,
}

/// What of a host does not respond.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Outage {
    Host,
    Shutdown,
    BothDaemons,
    Server,
    Agent,
}

/// Returns the key of the problem that a host or one of its daemons is down.
pub(super) fn key(host: &str) -> String {
    format!("host/{host}")
}

pub(super) fn judge(model: &Model, reports: &[NodeReport<'_>], now_s: i64, overview: &mut Overview) -> Troubles {
    let mut troubles = Troubles::default();
    for (name, parts) in gather(model, reports) {
        let drain = parts.node.and_then(|node| Drain::of(node, now_s));
        if let Some(drain) = drain {
            let text = format!("{name} has been {}", drain.describe());
            overview.add(Problem::new(format!("drain/{name}"), Level::Note, text, format!("fairlead uncordon {name}")));
        }
        let outage_state = parts.outage().map(|outage| report_outage(model, name, &parts, outage, now_s, overview));
        let is_silent = parts.report.is_some_and(|report| report.is_silent);
        let has_fault = !is_silent && report_faults(name, &parts, overview);
        troubles.silent.extend(is_silent.then(|| name.to_owned()));
        troubles.broken.extend((is_silent || has_fault).then(|| name.to_owned()));

        let state = match (outage_state.or_else(|| parts.server_trouble()), drain) {
            (Some(state), _) => state,
            _ if has_fault => State::new(Level::Wrong, "failing"),
            (None, Some(drain)) => State::new(Level::Note, drain.describe()),
            (None, None) => State::new(Level::Ok, "ready"),
        };
        overview.hosts.push(parts.to_host(name, true, state));
    }
    if model.status.is_some() && reports.is_empty() {
        let next = "fairlead token create --print-join-command";
        overview.add(Problem::new("nodes", Level::Wrong, "no host runs an agent, so no Service works", next));
    }
    troubles
}

/// Lists the hosts. Only the servers' states are known.
pub(super) fn list_without_quorum(model: &Model, overview: &mut Overview) {
    let is_only_cut_off = model.status.as_ref().and_then(find_better_server).is_some();
    for (name, parts) in gather(model, &[]) {
        let is_stalled = parts.member.is_some_and(|member| member_state(member) == MemberState::Stalled);
        let state = match parts.member {
            Some(member) if member.error.is_empty() && (is_stalled || is_only_cut_off) => {
                parts.server_trouble().unwrap_or_else(|| State::new(Level::Ok, "server: serving"))
            }
            Some(member) if member.error.is_empty() => State::new(Level::Warn, "waiting for a quorum"),
            Some(_) => State::new(Level::Wrong, "unreachable"),
            None => State::new(Level::Note, "unknown"),
        };
        overview.hosts.push(parts.to_host(name, false, state));
    }
}

/// Joins the members and the nodes by name, as `init` and `join` give both the host's.
fn gather<'a>(model: &'a Model, reports: &'a [NodeReport<'a>]) -> BTreeMap<&'a str, Parts<'a>> {
    let mut hosts: BTreeMap<&str, Parts> = BTreeMap::new();
    for member in model.status.iter().flat_map(|status| &status.members) {
        hosts.entry(&member.name).or_default().member = Some(member);
    }
    for report in reports {
        hosts.entry(&report.progress.name).or_default().report = Some(report);
    }
    for (name, node) in &model.objects.nodes {
        hosts.entry(name).or_default().node = Some(node);
    }
    // With a quorum, a Node without a report is one that a user has created and that never had an agent.
    hosts.retain(|_, parts| reports.is_empty() || parts.member.is_some() || parts.report.is_some());
    hosts
}

impl Parts<'_> {
    fn outage(&self) -> Option<Outage> {
        let server_error = self.member.map(|member| &member.error).filter(|error| !error.is_empty());
        let is_agent_silent = self.report.is_some_and(|report| report.is_silent);
        let reason = self.unreadiness().map(|condition| condition.reason.as_str());
        // Only a host that runs refuses a connection. The word is the C library's.
        let does_host_respond = server_error.is_some_and(|error| error.contains("refused"))
            || (self.member.is_some() && server_error.is_none())
            || reason.map_or(server_error.is_none(), |reason| reason == AGENT_NOT_RESPONDING);
        match (server_error.is_some(), is_agent_silent) {
            (false, false) => None,
            (true, false) => Some(Outage::Server),
            (_, true) if reason == Some(NODE_SHUTDOWN) => Some(Outage::Shutdown),
            (_, true) if !does_host_respond => Some(Outage::Host),
            (true, true) => Some(Outage::BothDaemons),
            (false, true) => Some(Outage::Agent),
        }
    }

    /// Returns the state of a host whose server runs but is not well. The servers' findings report the problem.
    fn server_trouble(&self) -> Option<State> {
        let state = member_state(self.member?);
        let level = match state {
            MemberState::Unspecified | MemberState::Serving => return None,
            MemberState::CatchingUp => Level::Note,
            MemberState::SlowDisk | MemberState::NoQuorum | MemberState::CutOff | MemberState::Failed => Level::Warn,
            MemberState::Stalled => Level::Wrong,
        };
        Some(State::new(level, format!("server: {}", state_name(state))))
    }

    /// Returns the Node's Ready condition if it is not true.
    fn unreadiness(&self) -> Option<&Condition> {
        let conditions = &self.node?.status.as_ref()?.conditions;
        conditions.iter().find(|condition| condition.is_readiness() && !condition.is_true())
    }

    fn to_host(&self, name: &str, has_quorum: bool, state: State) -> Host {
        let node_address = self.node.and_then(|node| node.status.as_ref()?.addresses.first()).map(|it| &*it.address);
        let member_address = self.member.and_then(|member| member.grpc_address.rsplit_once(':')).map(|(host, _)| host);
        let address = node_address.or(member_address).unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let role = match self.member {
            // A leader that has lost its followers still calls itself the leader for a few seconds.
            Some(member) if member.leader && has_quorum => "server, leader",
            Some(member) if member.voter => "server",
            Some(_) => "server, no vote",
            None => "node",
        };
        Host { name: name.to_owned(), address, role, is_server: self.member.is_some(), state }
    }
}

/// Adds the problem that a host or a daemon is down, and returns the host's state.
fn report_outage(
    model: &Model,
    name: &str,
    parts: &Parts<'_>,
    outage: Outage,
    now_s: i64,
    overview: &mut Overview,
) -> State {
    let inspect = |units: &str| format!("on {name}: systemctl status {units}");
    // For `why`, a Service wins over a host of the same name.
    let is_ambiguous = model.objects.namespaces.values().any(|namespace| namespace.services.contains_key(name));
    let why = if is_ambiguous { format!("fairlead why host {name}") } else { format!("fairlead why {name}") };
    let (text, state, next) = match outage {
        Outage::Host => (format!("{name} went down"), "down", why),
        Outage::Shutdown => (format!("{name} was shut down"), "off", why),
        Outage::BothDaemons => (
            format!("the server and the agent on {name} stopped responding"),
            "daemons down",
            inspect("fairlead-server fairlead-agent"),
        ),
        Outage::Server => {
            (format!("the server on {name} stopped responding"), "server down", inspect("fairlead-server"))
        }
        Outage::Agent => (format!("the agent on {name} stopped responding"), "agent down", inspect("fairlead-agent")),
    };
    let age_seconds = parts.node.and_then(|node| seconds_down(node, now_s));
    // A host is drained in order to be rebooted. If it stays away, the cluster lacks it all the same.
    let is_maintenance = parts.node.is_some_and(|node| is_in_maintenance(node, now_s));
    let level = if is_maintenance { Level::Note } else { Level::Wrong };
    overview.add(Problem { age_seconds, ..Problem::new(key(name), level, text, next) });
    match age_seconds {
        _ if is_maintenance => State::new(level, format!("drained, {state}")),
        Some(seconds) => State::new(level, format!("{state} for {}", format_age(seconds))),
        None => State::new(level, state),
    }
}

/// Adds the failures of a node whose agent responds, and returns whether it has any.
fn report_faults(name: &str, parts: &Parts<'_>, overview: &mut Overview) -> bool {
    let findings = parts.report.iter().flat_map(|report| &report.findings);
    // Endpoints that do not answer are a problem of their Service.
    let mut failures = findings.filter(|it| it.level == Level::Wrong && it.topic != topic::ENDPOINTS);
    // Failing test connections are the effect of any other fault.
    let cause = failures.clone().find(|finding| finding.topic != topic::of_condition(SERVICE_PATH));
    let Some(failure) = cause.or_else(|| failures.next()) else { return false };
    let names_node = failure.text.contains(&format!("node {name}"));
    let text = if names_node { failure.text.clone() } else { format!("on {name}, {}", failure.text) };
    overview.add(Problem::new(format!("node/{name}"), Level::Wrong, text, "fairlead check"));
    true
}
