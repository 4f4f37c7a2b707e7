//! Selects the data plane, checks who owns existing chains, and removes the rules that other modes left behind.

use crate::config::Mode;
use crate::error::AgentError;
use crate::error::run_blocking;
use crate::host::DnsBackend;
use crate::kernel::capabilities::has_net_admin;
use crate::kernel::linux::{Connection, Iptables, Ipvs, Nftables};
use crate::kernel::prefix_history::PrefixHistory;
use crate::kernel::{Kernel, KernelError};
use crate::plan::iptables::observed::ChainOwner;
use crate::plan::iptables::{self, Op, Table};
use crate::plan::{ChainNames, IptablesPlane, nftables};
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::services::reconcile::status::Progress;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Delay between another mode taking over and the first listing of IPVS connections, so that handshakes can complete.
const HANDSHAKE_GRACE: Duration = Duration::from_secs(3);
/// Interval between listings of IPVS connections while they drain.
const DRAIN_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before a failed step of that draining is retried.
const DRAIN_RETRY_DELAY: Duration = Duration::from_secs(30);

/// What [`clean_unused_chains`] does with the chains that iptables mode would use: those with the current prefix, in
/// the host's default iptables variant.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CurrentChains {
    Skip,
    Remove,
}

/// Resolves `mode` for this host, or for `namespace` if given. `auto` selects nftables if the kernel and `nft` accept
/// the agent's rules, else IPVS if the kernel supports it, else iptables, and logs the reason.
///
/// # Errors
/// Returns [`AgentError`] if the requested mode is unavailable.
pub async fn resolve(mode: Mode, namespace: Option<PathBuf>) -> Result<Mode, AgentError> {
    let privileged = has_net_admin();
    match mode {
        Mode::DryRun => Ok(Mode::DryRun),
        Mode::Auto if !privileged => {
            tracing::info!("mode auto: selected dry-run because installing rules needs root or CAP_NET_ADMIN");
            Ok(Mode::DryRun)
        }
        Mode::Ipvs if !privileged => Err(AgentError::Unprivileged("mode ipvs")),
        Mode::Iptables if !privileged => Err(AgentError::Unprivileged("mode iptables")),
        Mode::Nftables if !privileged => Err(AgentError::Unprivileged("mode nftables")),
        Mode::Iptables => Ok(Mode::Iptables),
        Mode::Ipvs => {
            run_blocking(move || Ok(Ipvs::new(namespace).check()?)).await?;
            Ok(Mode::Ipvs)
        }
        Mode::Nftables => {
            run_blocking(move || Ok(Nftables::new(namespace).check()?)).await?;
            Ok(Mode::Nftables)
        }
        Mode::Auto => Ok(detect_mode(namespace).await),
    }
}

impl From<Mode> for Option<DnsBackend> {
    /// Returns where a resolved mode keeps the rules of the node-local DNS address.
    fn from(mode: Mode) -> Self {
        match mode {
            Mode::Nftables => Some(DnsBackend::Nftables),
            Mode::Iptables | Mode::Ipvs => Some(DnsBackend::Iptables),
            Mode::Auto | Mode::DryRun => None,
        }
    }
}

/// Returns the first of nftables and IPVS that works here. iptables is the last resort, and is not tested.
async fn detect_mode(namespace: Option<PathBuf>) -> Mode {
    let netns = namespace.clone();
    let nftables_error = match run_blocking(move || Ok(Nftables::new(netns).check()?)).await {
        Ok(()) => {
            tracing::info!("mode auto: selected nftables");
            return Mode::Nftables;
        }
        Err(error) => error,
    };
    match run_blocking(move || Ok(Ipvs::new(namespace).check()?)).await {
        Ok(()) => {
            tracing::info!(nftables = %nftables_error, "mode auto: selected ipvs because nftables is unavailable");
            Mode::Ipvs
        }
        Err(ipvs_error) => {
            tracing::info!(nftables = %nftables_error, ipvs = %ipvs_error, "mode auto: selected iptables because nftables and ipvs are unavailable");
            Mode::Iptables
        }
    }
}

/// Fails if another program, such as kube-proxy, owns the chains. Chains without the agent's marker count as its own
/// only if it has a saved view.
pub(crate) fn check_owner(
    kernel: &dyn Kernel<IptablesPlane>,
    names: &ChainNames,
    had_view: bool,
) -> Result<(), AgentError> {
    match kernel.observe()?.owner(names) {
        ChainOwner::Unmarked if had_view => Ok(()),
        owner => reject_foreign_owner(owner, names),
    }
}

/// Fails unless the chains are the agent's or do not exist.
fn reject_foreign_owner(owner: ChainOwner, names: &ChainNames) -> Result<(), AgentError> {
    let owner = match owner {
        ChainOwner::Nobody | ChainOwner::Us => return Ok(()),
        ChainOwner::KubeProxy => "kube-proxy",
        ChainOwner::Unmarked => "another program, probably kube-proxy,",
    };
    Err(AgentError::Foreign { prefix: names.prefix().to_owned(), owner })
}

/// Removes the agent's rules in every mode, including chains under `previous_prefixes`. Blocks.
///
/// If either `nft` or iptables is not installed, its mode is assumed to have left nothing. If both are missing, nothing
/// could be examined, which is an error.
pub(crate) fn clean_all(
    namespace: Option<&Path>,
    names: &ChainNames,
    previous_prefixes: &[ChainNames],
) -> Result<(), AgentError> {
    let ipvs = Ipvs::new(namespace.map(Path::to_owned));
    if ipvs.is_installed() {
        ipvs.clean()?;
    }
    let has_nftables = ignore_missing_program(clean_nftables(namespace))?;
    let iptables = Iptables::new(names.clone()).in_namespace(namespace.map(Path::to_owned));
    // An error is returned only at the end, so that the chains under other prefixes are removed even if, for example,
    // another program owns the current one.
    let iptables_result = clean(&iptables, names);
    // The current chains were left to `clean`, because it also deletes their conntrack entries, which no other mode
    // takes over here.
    ignore_missing_program(clean_unused_chains(CurrentChains::Skip, namespace, names, previous_prefixes))?;
    match iptables_result {
        Err(AgentError::Kernel(KernelError::Missing { .. })) if has_nftables => Ok(()),
        result => result,
    }
}

/// Maps success to `true` and a missing program to `false`.
fn ignore_missing_program(result: Result<(), AgentError>) -> Result<bool, AgentError> {
    match result {
        Ok(()) => Ok(true),
        Err(AgentError::Kernel(KernelError::Missing { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes the agent's iptables chains and rules under one prefix, and nothing else. Blocks.
///
/// # Errors
/// Returns [`AgentError::Foreign`] if another program owns those chains.
pub fn clean(kernel: &dyn Kernel<IptablesPlane>, names: &ChainNames) -> Result<(), AgentError> {
    let (ops, owner) = plan_cleanup(kernel, names)?;
    reject_foreign_owner(owner, names)?;
    if !ops.is_empty() {
        kernel.execute(&ops)?;
    }
    Ok(())
}

/// Returns the operations that would remove the chains under one prefix, and who owns those chains. The agent
/// recognizes its own by a marker in the nat table.
fn plan_cleanup(kernel: &dyn Kernel<IptablesPlane>, names: &ChainNames) -> Result<(Vec<Op>, ChainOwner), AgentError> {
    let observed = kernel.observe()?;
    let owner = observed.owner(names);
    let mut ops = iptables::diff::cleanup(&observed, names);
    if owner == ChainOwner::Nobody {
        // The marker is deleted together with the other nat chains, so nat chains that exist without it are a kubelet's
        // (such as KUBE-MARK-MASQ).
        ops.retain(|op| op.space().is_some_and(|space| space.table == Table::Filter));
    }
    Ok((ops, owner))
}

/// Removes the tables of nftables mode. Blocks.
fn clean_nftables(namespace: Option<&Path>) -> Result<(), AgentError> {
    let kernel = Nftables::new(namespace.map(Path::to_owned));
    let ops = nftables::diff::cleanup(kernel.families()?);
    if !ops.is_empty() {
        kernel.execute(&ops)?;
    }
    Ok(())
}

/// Waits until `mode` has installed its rules, then removes those of other modes and previous chain prefixes.
/// Established connections are not disturbed. Returns only when cancelled.
pub(crate) async fn clean_previous_modes(
    mode: Mode,
    namespace: Option<PathBuf>,
    names: ChainNames,
    prefix_history: PrefixHistory,
    mut progress: watch::Receiver<Progress>,
    cancel: CancellationToken,
) {
    let first_sync = progress.wait_for(|progress| progress.applied > 0 && progress.failed.is_none());
    let synced = tokio::select! {
        synced = first_sync => synced.is_ok(),
        () = cancel.cancelled() => false,
    };
    if synced && mode != Mode::DryRun {
        let netns = namespace.clone();
        let cleanup = run_blocking(move || clean_unused_rules(mode, netns.as_deref(), &names, prefix_history));
        if let Err(error) = cleanup.await {
            tracing::error!(%error, "failed to remove the rules of a previous mode");
        }
        if mode != Mode::Ipvs {
            tokio::select! {
                () = drain_ipvs(namespace) => {}
                () = cancel.cancelled() => {}
            }
        }
    }
    // A task that returns early stops the agent.
    cancel.cancelled().await;
}

/// Removes the nftables tables and iptables chains that `mode` does not use, and then forgets the previous chain
/// prefixes. Blocks.
fn clean_unused_rules(
    mode: Mode,
    namespace: Option<&Path>,
    names: &ChainNames,
    mut prefix_history: PrefixHistory,
) -> Result<(), AgentError> {
    if mode != Mode::Nftables {
        ignore_missing_program(clean_nftables(namespace))?;
    }
    let current_chains = if mode == Mode::Iptables { CurrentChains::Skip } else { CurrentChains::Remove };
    ignore_missing_program(clean_unused_chains(current_chains, namespace, names, &prefix_history.previous))?;
    DiskWorker::new("saving the chain prefixes in the state directory".into(), DISK_WAIT).run(move || {
        if let Err(error) = prefix_history.clear_previous() {
            tracing::warn!(%error, "failed to update the recorded chain prefixes");
        }
    });
    Ok(())
}

/// Removes leftover IPVS state as its connections close. They must stay on IPVS until then, because neither rules nor
/// conntrack can take them over.
async fn drain_ipvs(namespace: Option<PathBuf>) {
    let netns = namespace.clone();
    let is_installed = run_blocking(move || Ok(Ipvs::new(netns).is_installed())).await;
    if !matches!(is_installed, Ok(true)) {
        return;
    }
    tracing::info!("draining connections of the previous ipvs mode before removing its virtual servers");
    let mut delay = HANDSHAKE_GRACE;
    // The connections to wait for, or `None` before the first listing. The set only shrinks,
    // because the active mode handles new connections.
    let mut live: Option<BTreeSet<Connection>> = None;
    loop {
        tokio::time::sleep(delay).await;
        let netns = namespace.clone();
        let previous = live.clone();
        let remaining = run_blocking(move || {
            let kernel = Ipvs::new(netns);
            let mut current = kernel.connections()?;
            if let Some(previous) = &previous {
                current.retain(|connection| previous.contains(connection));
            }
            let is_finished = kernel.drain(&current)?;
            Ok(if is_finished { None } else { Some(current) })
        });
        match remaining.await {
            Ok(None) => return,
            Ok(Some(current)) => {
                live = Some(current);
                delay = DRAIN_POLL_INTERVAL;
            }
            Err(error) => {
                tracing::error!(%error, "failed to remove the virtual servers of the previous ipvs mode; will retry");
                delay = DRAIN_RETRY_DELAY;
            }
        }
    }
}

/// Removes the agent's iptables chains under the previous prefixes and the current one, except as `current_chains`
/// says. It covers both iptables variants, nft and legacy, because the host may have switched its default. Conntrack
/// entries are left to the active mode, which knows their endpoints.
fn clean_unused_chains(
    current_chains: CurrentChains,
    namespace: Option<&Path>,
    names: &ChainNames,
    previous_prefixes: &[ChainNames],
) -> Result<(), AgentError> {
    let netns = || namespace.map(Path::to_owned);
    for names in previous_prefixes.iter().chain([names]) {
        let is_current = !previous_prefixes.contains(names);
        let skips_default_variant = is_current && current_chains == CurrentChains::Skip;
        let mut variants = Vec::new();
        if !skips_default_variant {
            variants.push(Iptables::new(names.clone()).in_namespace(netns()));
        }
        variants.extend(Iptables::find_other_flavor(names, netns()));
        for kernel in variants {
            let (mut ops, owner) = plan_cleanup(&kernel, names)?;
            // Operations that belong to no table delete conntrack entries.
            ops.retain(|op| op.space().is_some());
            if owner == ChainOwner::Us && !ops.is_empty() {
                tracing::info!(prefix = names.prefix(), "removing chains left by a previous run");
                kernel.execute(&ops)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kernel::model::Model;
    use crate::plan::iptables::FamilyTable;
    use crate::plan::iptables::observed::ObservedRule;
    use crate::plan::{DiffStyle, Family, NodeFacts, compile};
    use fairlead_proto::view::NodeView;

    fn names() -> ChainNames {
        ChainNames::new("KUBE").unwrap()
    }

    #[test]
    fn rejects_chains_of_other_owners() {
        let model = Model::default();
        assert!(check_owner(&model, &names(), false).is_ok());
        model.tamper(|tables| {
            let nat = tables.observed.chains.entry(FamilyTable::new(Family::V4, Table::Nat)).or_default();
            nat.insert("KUBE-SERVICES".into(), vec![ObservedRule { rule: None, text: "-j ACCEPT".into() }]);
        });
        let message = check_owner(&model, &names(), false).unwrap_err().to_string();
        assert!(message.contains("--chain-prefix") && message.lines().count() == 1, "{message}");
        assert!(clean(&model, &names()).is_err(), "cleanup must not remove foreign chains");
        assert!(
            check_owner(&model, &names(), true).is_ok(),
            "a missing marker must not stop a node that has a saved view"
        );
        assert!(check_owner(&model, &ChainNames::new("FLEAD").unwrap(), false).is_ok());
        model.tamper(|tables| tables.observed.canary = true);
        assert!(check_owner(&model, &names(), true).is_err());
    }

    #[test]
    fn cleanup_without_marker_preserves_kubelet_chains() {
        let model = Model::default();
        let nat = FamilyTable::new(Family::V4, Table::Nat);
        let kubelet_chain =
            |chain: &str, text: &str| (chain.to_owned(), vec![ObservedRule { rule: None, text: text.into() }]);
        model.tamper(|tables| {
            tables.observed.chains.entry(nat).or_default().extend([
                kubelet_chain("KUBE-MARK-MASQ", "-j MARK --set-xmark 0x4000/0x4000"),
                kubelet_chain("KUBE-POSTROUTING", "-j MASQUERADE"),
                kubelet_chain("POSTROUTING", "-j KUBE-POSTROUTING"),
            ]);
        });
        let before = model.tables();
        // Simulate a cleanup that was killed between the nat and filter tables.
        let facts = NodeFacts {
            node_name: "n".into(),
            node_ips: Vec::new(),
            names: names(),
            local_cidrs: Vec::new(),
            service_cidrs: Vec::new(),
            servers: Vec::new(),
            masquerade_all: false,
            ..NodeFacts::default()
        };
        let mut ops = iptables::diff::diff(&before.observed, &compile(&NodeView::default(), &facts), DiffStyle::Edit);
        ops.retain(|op| op.space().is_some_and(|space| space.table == Table::Filter));
        model.execute(&ops).unwrap();
        assert_ne!(model.tables(), before);
        clean(&model, &names()).unwrap();
        let remaining = model.tables().observed;
        assert_eq!(remaining.chains[&nat], before.observed.chains[&nat]);
        assert!(
            remaining.chains[&FamilyTable::new(Family::V4, Table::Filter)].keys().all(|chain| !names().owns(chain))
        );
    }
}
