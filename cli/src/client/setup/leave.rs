//! The `leave` command, which takes this host out of its cluster.
//!
//! Invariant: without `--force`, a voter's data is deleted only after the cluster has removed that voter.

use super::membership::{Membership, examine_member, is_own_address, unknown};
use super::{program, uninstall, units};
use crate::client::installation::hosts_client::{OwnIdentity, known_servers};
use crate::client::installation::installed::Installed;
use crate::client::installation::layout::{ADDRESS_HOOK_UNIT, AGENT, HELPER_UNITS, PODMAN_UNIT, SERVER, STANDBY_UNIT};
use crate::client::installation::plan::Plan;
use crate::client::installation::record::{Phase, Record};
use crate::client::installation::{Steps, preflight, request_error};
use crate::client::programmed::{describe_laggard, wait_for_announcements};
use crate::client::verbs::members::warn_of_two_voters;
use crate::client::verbs::network::removal::Leftovers;
use crate::system::systemd::Unit;
use clap::Args;
use fairlead_agent::view::store;
use fairlead_proto::model::assignment;
use fairlead_proto::view::NodeView;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// How long the nodes have to stop sending new connections to this host.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a daemon that was just started may take to get its certificate.
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Flags of `leave`.
#[derive(Args, Debug)]
pub struct LeaveArgs {
    /// Leave even if that deletes the cluster's only data, costs it the quorum, or no server responds
    #[arg(long)]
    force: bool,
    /// Check that the host can leave and print the steps without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Runs `leave`.
pub async fn run(args: &LeaveArgs) -> anyhow::Result<()> {
    let _lock = preflight::lock_host(args.dry_run)?;
    let (record, installed) = (Record::load()?, Installed::read()?);
    if record.is_none() && !uninstall::has_leftovers(&installed)? {
        println!("This host is not part of a cluster; nothing was changed.");
        return Ok(());
    }
    let mut record = record.unwrap_or_default();
    if crate::system::machine::is_another(&installed.agent.data_dir()) {
        anyhow::ensure!(
            args.force || !installed.server.has_data(),
            "this disk comes from another machine, and has a server's data; if the original still has it too, pass --force"
        );
        println!("This disk comes from another machine, which keeps its place in the cluster.");
        record.phase = Phase::Left;
    }
    let path = program::in_use(&record).to_owned();
    leave(record, &installed, Steps { dry_run: args.dry_run }, args.force).await?;
    if !args.dry_run && program::is_packaged() {
        println!("The package fairlead stays; remove it with your package manager if you no longer need it.");
    } else if !args.dry_run && crate::system::files::is_present(&path) {
        println!(
            "The program {path} stays, because the set-up did not install it; delete it if you no longer need it."
        );
    }
    println!("{}", if args.dry_run { "Nothing was changed." } else { "This host has left the cluster." });
    Ok(())
}

/// Undoes a set-up that has just failed. A server that may be a voter is kept unless it can be removed.
pub async fn roll_back(mut record: Record) -> anyhow::Result<()> {
    let installed = Installed::read()?;
    let is_first = record.plan.as_ref().is_some_and(Plan::is_first);
    // The promotion follows the agent's start.
    let may_vote = !is_first && installed.server.has_joined() && installed.agent.has_joined();
    if is_first {
        record.phase = Phase::Left;
    }
    leave(record, &installed, Steps { dry_run: false }, !may_vote).await
}

async fn leave(mut record: Record, installed: &Installed, steps: Steps, force: bool) -> anyhow::Result<()> {
    let excuse = |result: anyhow::Result<()>| match result {
        Err(error) if force => {
            eprintln!("warning: {error:#}");
            eprintln!("warning: if the cluster lives on, remove this host there with `fairlead delete host NAME`");
            Ok(())
        }
        result => result.map_err(|error| anyhow::anyhow!("{error:#}\nTo leave anyway, pass --force.")),
    };
    let (mut membership, mut node) = (Membership::default(), None);
    if record.phase != Phase::Left {
        println!("==> Checking that this host can leave");
        if record.phase == Phase::Installing && !steps.dry_run {
            settle_joins(installed).await?;
        }
        excuse(examine(installed).await.map(|found| (membership, node) = found))?;
    }
    let pod_network = Leftovers::find(&installed.agent.data_dir());
    println!("This deletes:");
    for line in uninstall::describe(&record, installed).into_iter().chain(pod_network.describe()) {
        println!("  {line}");
    }
    if let Some(member) = &membership.member
        && steps.begin(&format!("Removing member {}", member.name))
    {
        excuse(member.remove_member().await.map(drop))?;
    }
    if !steps.dry_run && record.phase != Phase::Left {
        record.save_if_space(Phase::Leaving)?;
        // A removed server would be restarted again and again.
        units::disable(SERVER.unit)?;
    }
    if let Some(node) = &node
        && steps.begin(&format!("Draining node {}", node.name))
    {
        excuse(drain(node, installed).await)?;
    }
    if crate::host_dns::is_installed() && steps.begin("Restoring the host's resolver") {
        crate::host_dns::uninstall(false, crate::host_dns::Report::Nothing).await?;
    }
    if steps.begin("Stopping the daemons") {
        [ADDRESS_HOOK_UNIT, STANDBY_UNIT, AGENT.unit, PODMAN_UNIT, SERVER.unit]
            .into_iter()
            .try_for_each(units::disable)?;
        HELPER_UNITS.into_iter().try_for_each(units::stop)?;
        crate::host_dns::remove_stale_lock();
        // Ansible's rules for the servers' ports.
        if Unit::read(uninstall::FIREWALL_UNIT)?.is_loaded() {
            units::disable(uninstall::FIREWALL_UNIT)?;
        }
    }
    if let Some(node) = &node
        && steps.begin(&format!("Deleting node {} and its pods", node.name))
    {
        excuse(node.delete_node().await.map(drop))?;
    }
    if !steps.dry_run {
        record.save_if_space(Phase::Left)?;
    }
    // The rules guard the containers, so those are cut off first.
    if let Err(error) = pod_network.remove(steps) {
        anyhow::ensure!(force, "{error:#}\nRun the command again, or pass --force to leave the network there.");
        eprintln!("warning: {error:#}");
    }
    uninstall::run(&record, installed, steps).await?;
    if membership.member.is_some() {
        warn_of_two_voters(membership.remaining_voters);
    }
    Ok(())
}

/// Lets the daemons of an unfinished set-up join, or stops them. One that joined after [`examine`] would stay in the
/// cluster.
async fn settle_joins(installed: &Installed) -> anyhow::Result<()> {
    let deadline = Instant::now() + JOIN_TIMEOUT;
    for settings in installed.both() {
        let unit = settings.daemon.unit;
        while !settings.has_joined() && Unit::read(unit)?.is_active() && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
        }
        if !settings.has_joined() {
            units::stop(unit)?;
        }
    }
    Ok(())
}

/// Asks the cluster about this host, and fails if it must not leave.
async fn examine(installed: &Installed) -> anyhow::Result<(Membership, Option<OwnIdentity>)> {
    let known = known_servers(installed);
    let membership = examine_member(installed, &known).await?;
    let servers = if membership.member.is_some() { membership.other_servers.clone() } else { known };
    let mut own_node = None;
    if let Some(node) = OwnIdentity::node(installed, &servers).map_err(unknown)? {
        let cluster = node.describe().await.map_err(unknown)?;
        let mut addresses = cluster.node_addresses.iter().filter_map(|address| address.parse().ok());
        anyhow::ensure!(
            cluster.node_addresses.is_empty() || addresses.any(is_own_address),
            "node {} has the address {}, which this host lacks; it may be a copy of that node",
            cluster.name,
            cluster.node_addresses.join(", ")
        );
        own_node = Some(OwnIdentity { name: cluster.name, ..node });
    }
    Ok((membership, own_node))
}

async fn drain(node: &OwnIdentity, installed: &Installed) -> anyhow::Result<()> {
    // A node may not list Services, but its agent has saved them. Without that view, it announces nothing.
    let saved = store::read_state(&installed.agent.data_dir()).unwrap_or_default();
    let moving_addresses = count_owned_addresses(&saved.view, &node.name);
    let revision = node.drain_node().await?.revision;
    // A stopped agent would never catch up.
    let timeout = if Unit::read(AGENT.unit)?.is_active() { DRAIN_TIMEOUT } else { DRAIN_TIMEOUT / 5 };
    let progress = node.servers.wait_programmed(revision, timeout).await.map_err(request_error)?;
    for laggard in progress.laggards.iter().filter(|laggard| laggard.name != node.name) {
        eprintln!("warning: {}", describe_laggard(laggard));
    }
    wait_for_announcements(moving_addresses).await;
    Ok(())
}

fn count_owned_addresses(view: &NodeView, node: &str) -> usize {
    let assignments = view.services.values().flat_map(|service| assignment::from_item(&service.item()));
    let owned = assignments.filter(|assignment| assignment.nodes.iter().any(|owner| owner == node));
    // Services can share an address.
    let addresses: BTreeSet<String> = owned.map(|assignment| assignment.ip).collect();
    addresses.len()
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{AddressAssignment, ServiceItem};
    use fairlead_proto::view::{EndpointList, NamespacedName, ServiceView};

    #[test]
    fn counts_each_own_address_once() {
        let mut view = NodeView::default();
        for (name, ip, owner) in
            [("a", "192.0.2.1", "n1"), ("b", "192.0.2.1", "n1"), ("c", "192.0.2.2", "n1"), ("d", "192.0.2.3", "n2")]
        {
            let assigned = AddressAssignment { ip: ip.into(), nodes: vec![owner.into()], ..Default::default() };
            let annotations = [(assignment::ITEM_KEY.to_owned(), assignment::encode(&[assigned]))].into();
            let item = ServiceItem { annotations, ..ServiceItem::default() };
            view.services
                .insert(NamespacedName::new("default", name), ServiceView::new(&item, EndpointList::default()));
        }
        assert_eq!(count_owned_addresses(&view, "n1"), 2);
        assert_eq!(count_owned_addresses(&view, "n3"), 0);
    }
}
