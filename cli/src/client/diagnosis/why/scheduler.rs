//! Finds the nodes whose data plane lacks the scheduler that a Service asks for. Pure.

use super::hosts::format_node_names;
use crate::client::agent_mode;
use crate::client::diagnosis::findings::Finding;
use fairlead_agent::Mode;
use fairlead_proto::model::annotations::{SCHEDULER, Scheduler};
use fairlead_proto::v1::{NodeProgress, Service};

/// Returns a note if live nodes ignore the Service's scheduler. It is not a warning, because the Service works.
pub(super) fn check_scheduler(service: &Service, nodes: &[NodeProgress]) -> Option<Finding> {
    let name = service.metadata.as_ref()?.annotations.get(SCHEDULER)?;
    let scheduler = Scheduler::from_name(name)?;
    let ignoring: Vec<&NodeProgress> =
        nodes.iter().filter(|node| node.live && ignores(agent_mode::parse(&node.mode), scheduler)).collect();
    if ignoring.is_empty() {
        return None;
    }
    let needed_mode = if ignores(Some(Mode::Nftables), scheduler) { "IPVS" } else { "IPVS or nftables" };
    let node_names = format_node_names(&ignoring);
    Some(Finding::note(format!(
        "scheduler {name} needs {needed_mode} mode, so connections are balanced at random on {node_names}"
    )))
}

fn ignores(mode: Option<Mode>, scheduler: Scheduler) -> bool {
    match mode {
        Some(Mode::Iptables) => true,
        Some(Mode::Nftables) => scheduler != Scheduler::Maglev,
        // IPVS has every scheduler, a dry run balances nothing, and a disconnected agent's mode is unknown.
        Some(Mode::Ipvs | Mode::DryRun | Mode::Auto) | None => false,
    }
}
