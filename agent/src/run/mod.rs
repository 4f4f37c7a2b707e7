//! Starts the agent's tasks and connects them, and removes what an agent installed.
//!
//! This file checks the configuration, loads the saved state and selects the data plane. `startup` then starts the
//! tasks.
//!
//! May use `runtime`, `cluster`, `kernel`, `host`, `services`, `pods`, `load_balancer`, `failover`, `diagnostics`,
//! `sync` and `dns`.

#[cfg(test)]
mod base_chains;
mod context;
mod failover;
pub(crate) mod feature_trial;
pub mod modes;
mod node_ips;
mod pod_network;
mod policy;
mod startup;
mod workloads;

use crate::cluster::view::store;
use crate::cluster::view::store::ViewStore;
use crate::config::{Config, DnsListen, Mode, RunOptions};
use crate::dns::{self, NodeDns};
use crate::error::{AgentError, run_blocking};
use crate::host;
use crate::kernel::capabilities;
use crate::kernel::dry_run::DryRun;
use crate::kernel::keeper::{self, Inventory};
use crate::kernel::linux::{Iptables, Ipvs, Nftables};
use crate::kernel::prefix_history::PrefixHistory;
use crate::load_balancer::announce;
use crate::plan::{ChainNames, Family, HostFacts, IptablesPlane, IpvsPlane, NftablesPlane, NodeFacts};
use crate::services::reset;
use crate::sync;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::tasks::Tasks;
use futures::future::BoxFuture;
use startup::{StartedDns, Startup};
use std::path::Path;
use std::sync::Arc;
use tokio_util::sync::CancellationToken;

/// Runs an agent until `cancel` is cancelled. Its rules stay in the kernel afterwards.
///
/// Cancelling hands nothing over to other nodes; [`RunOptions::stop`] does. At shutdown:
/// 1. The sync stream closes, and the node's lease starts to run out. DNS answers the queries in flight.
/// 2. A kernel update in progress completes.
/// 3. Probes stop.
/// 4. The state directory is unlocked.
///
/// # Errors
/// Returns [`AgentError`] if the agent cannot start or a task exits unexpectedly.
pub fn run(config: Config, cancel: CancellationToken) -> BoxFuture<'static, Result<(), AgentError>> {
    run_with(config, RunOptions::default(), cancel)
}

/// Like [`run`], with further options.
///
/// # Errors
/// As for [`run`].
pub fn run_with(
    config: Config,
    options: RunOptions,
    cancel: CancellationToken,
) -> BoxFuture<'static, Result<(), AgentError>> {
    // Boxed so that the future is compiled once in this crate, not in every program that calls it.
    Box::pin(start(config, options, cancel))
}

/// Prepares everything that does not depend on the data plane, and then runs the agent with the selected one.
async fn start(config: Config, options: RunOptions, cancel: CancellationToken) -> Result<(), AgentError> {
    let names = ChainNames::new(&config.chain_prefix)?;
    validate_config(&config)?;
    failover::validate_export_table(options.export_table)?;
    failover::validate_announce_rate(options.announce_rate)?;
    // A deliberate bug, which tests switch on to show that they detect it.
    if mutant::is_on(Mutant::FlushOnStart) {
        mutant::flush();
    }

    let mode = modes::resolve(config.mode, config.netns.clone()).await?;
    let (store, loaded) = ViewStore::open(&config.state_dir)?;
    let boot = host::record_boot(&config.state_dir, loaded.view.revision);
    let certificate = Arc::new(NodeCertificate::open(&config)?);
    certificate.set_servers(sync::merge_servers(&config.servers, &loaded.cluster.servers));
    let mut tasks = Tasks::new(cancel.clone());
    // DNS starts first, because the host may need it to resolve the servers' names.
    let dns = start_dns(&config, &options, mode, &certificate, &mut tasks, &cancel).await?;

    let (node_ip, other_node_ip) = node_ips::resolve(&config, options.node_interface.as_deref(), &loaded.view).await?;
    let namespace = if mode == Mode::DryRun { None } else { config.netns.clone() };
    let cluster = sync::cluster_facts(&config.servers, &loaded.cluster);
    let local_cidrs = if config.cluster_cidrs.is_empty() { &config.pod_cidrs } else { &config.cluster_cidrs };
    let facts = NodeFacts {
        node_name: config.node_name.clone(),
        node_ips: std::iter::once(node_ip).chain(other_node_ip).collect(),
        names: names.clone(),
        local_cidrs: local_cidrs.clone(),
        service_cidrs: cluster.service_cidrs,
        servers: cluster.servers,
        masquerade_all: config.masquerade_all,
        tcp_be_liberal: true,
        host: HostFacts { leave_firewall_closed: !options.manage_firewall, ..HostFacts::default() },
    };
    let startup = Startup {
        config,
        options,
        mode,
        store,
        loaded,
        boot,
        facts,
        node_ip,
        other_node_ip,
        namespace: namespace.clone(),
        certificate,
        dns,
        tasks,
        cancel,
    };
    match mode {
        Mode::DryRun => startup.serve::<IptablesPlane>(Arc::new(DryRun::default())).await,
        Mode::Nftables => startup.serve::<NftablesPlane>(Arc::new(Nftables::new(namespace))).await,
        Mode::Ipvs => {
            let kernel = Arc::new(Ipvs::new(namespace.clone()));
            let ipvs = kernel.clone();
            let state_dir = startup.config.state_dir.clone();
            let prepare = move || {
                // The old values are recorded first, so that `cleanup` can restore them.
                host::record_ipvs_sysctls(namespace.as_deref(), &state_dir);
                ipvs.prepare()?;
                host::raise_ipvs_timeout(namespace.as_deref(), &state_dir);
                Ok(())
            };
            run_blocking(prepare).await?;
            startup.serve::<IpvsPlane>(kernel).await
        }
        // `resolve` never returns `Auto`.
        Mode::Iptables | Mode::Auto => {
            let kernel = Arc::new(Iptables::new(names.clone()).in_namespace(namespace));
            let iptables = kernel.clone();
            let had_view = startup.loaded.view.revision > 0;
            run_blocking(move || modes::check_owner(iptables.as_ref(), &names, had_view)).await?;
            startup.serve::<IptablesPlane>(kernel).await
        }
    }
}

/// Starts the node's DNS server and prepares its node-local address, if they are configured.
async fn start_dns(
    config: &Config,
    options: &RunOptions,
    mode: Mode,
    certificate: &Arc<NodeCertificate>,
    tasks: &mut Tasks,
    cancel: &CancellationToken,
) -> Result<StartedDns, AgentError> {
    let Some(options) = options.dns.clone().map(|dns| dns.restricted(mode, options.manage_network)) else {
        return Ok(StartedDns::default());
    };
    let listener = NodeDns::start(config, &options, certificate.clone(), tasks, cancel.clone()).await?;
    let node_local = dns::prepare_address(options.listen, config.netns.clone(), mode).await;
    Ok(StartedDns { listener, node_local })
}

/// Answers at the node-local DNS address whenever the agent with this configuration does not, until cancelled. It must
/// run as the agent's user.
///
/// # Errors
/// Returns [`AgentError`] if the port cannot be bound or the node's certificate cannot be read.
pub async fn run_dns_standby(config: Config, options: RunOptions, cancel: CancellationToken) -> Result<(), AgentError> {
    // The host's names depend on the standby, even if the data plane that the agent should use is not available.
    let mode = match modes::resolve(config.mode, config.netns.clone()).await {
        Ok(mode) => mode,
        Err(_) => modes::resolve(Mode::Auto, config.netns.clone()).await?,
    };
    let options = options.dns.map(|dns| dns.restricted(mode, options.manage_network));
    if let Some(options) = options.filter(|dns| dns.listen == DnsListen::NodeLocal) {
        return dns::standby::run(&config, &options, mode, cancel).await;
    }
    tracing::warn!("the agent does not serve the node-local DNS address, so the standby has nothing to do");
    // It still reports that it has started, and runs until it is stopped.
    if let Some(opened) = &config.opened {
        opened.notify_one();
    }
    cancel.cancelled().await;
    Ok(())
}

/// Removes every rule, chain, table, set, virtual server, address and route that the agent created on this host, and
/// restores the host settings that it changed. The TCP connections that this ends are reset first.
///
/// # Errors
/// Returns [`AgentError::Foreign`] if another program owns the chains with that prefix, [`AgentError::Running`] if an
/// agent is using `state_dir`, or another [`AgentError`] if the removal fails.
pub async fn cleanup(chain_prefix: &str, state_dir: &Path) -> Result<(), AgentError> {
    let names = ChainNames::new(chain_prefix)?;
    if !capabilities::has_net_admin() {
        return Err(AgentError::Unprivileged("cleanup"));
    }
    if store::is_in_use(state_dir) {
        return Err(AgentError::Running);
    }
    if dns::standby::is_running(state_dir) {
        return Err(AgentError::Config(
            "the DNS standby is running and would restore its rules; run `fairlead dns uninstall` first, or stop it"
                .to_owned(),
        ));
    }
    let previous_prefixes = PrefixHistory::read(state_dir, &names).previous;
    let state_dir = state_dir.to_owned();
    run_blocking(move || {
        // A reset needs the rules and the routes, so it comes first.
        let remote_pods = crate::pods::network::routed_ranges()?;
        reset::end_all(&Family::ALL, &remote_pods, &Inventory::default());
        let removed = remove_installation(&state_dir, &names, &previous_prefixes);
        let opened = keeper::remove_closing();
        removed?;
        Ok(opened?)
    })
    .await
}

/// Does the work of [`cleanup`] that follows the resets. Blocks.
fn remove_installation(
    state_dir: &Path,
    names: &ChainNames,
    previous_prefixes: &[ChainNames],
) -> Result<(), AgentError> {
    // The rules go last, because they guard the routes and the forwarding that the agent has set up.
    announce::remove_routes()?;
    crate::pods::network::remove_routes()?;
    host::undo_settings(state_dir)?;
    if let Err(error) = crate::pods::policy::HostPolicy::new(state_dir).forget() {
        tracing::warn!(%error, "cannot remove the saved policy rules, so they return at the next boot");
    }
    // A chain that another program keeps from being removed is no reason to leave the data plane installed.
    let removed = host::firewall::isolation::sync(false).and(keeper::remove_all());
    modes::clean_all(None, names, previous_prefixes)?;
    Ok(removed?)
}

fn validate_config(config: &Config) -> Result<(), AgentError> {
    if config.node_name.is_empty() {
        return Err(AgentError::Config("the node name is empty; set --node-name".to_owned()));
    }
    if config.servers.is_empty() {
        return Err(AgentError::Config("no servers configured; set --server HOST:7400[,HOST:7400...]".to_owned()));
    }
    if config.renew_seconds == 0 || config.grace_seconds <= config.renew_seconds {
        return Err(AgentError::Config(
            "--renew-seconds must be at least 1, and --grace-seconds must be greater than --renew-seconds".to_owned(),
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn rejects_invalid_config_before_starting() {
        let valid = || Config {
            node_name: "n".into(),
            servers: vec!["127.0.0.1:1".into()],
            mode: Mode::DryRun,
            state_dir: "/nonexistent/x".into(),
            ..Config::default()
        };
        for (config, expected) in [
            (Config { node_name: String::new(), ..valid() }, "--node-name"),
            (Config { servers: Vec::new(), ..valid() }, "--server"),
            (Config { grace_seconds: 1, renew_seconds: 1, ..valid() }, "--grace-seconds"),
            (Config { chain_prefix: "x".into(), ..valid() }, "chain prefix"),
        ] {
            let message = run(config, CancellationToken::new()).await.unwrap_err().to_string();
            assert!(message.contains(expected) && message.lines().count() == 1, "{message}");
        }
    }
}
