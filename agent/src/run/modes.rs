//! Selects the data plane, checks who owns existing chains, and removes the rules that other modes left behind.

use crate::config::Mode;
use crate::error::AgentError;
use crate::error::blocking;
use crate::kernel::capabilities::may_program;
use crate::kernel::linux::{Connection, Iptables, Ipvs, Nftables};
use crate::kernel::prefix_history::Former;
use crate::kernel::{Kernel, KernelError};
use crate::plan::iptables::observed::Owner;
use crate::plan::iptables::{self, Op, Table};
use crate::plan::{IptablesPlane, Names, nftables};
use crate::reconcile::status::Progress;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Delay between another mode taking over and the first listing of IPVS connections, so that handshakes can complete.
const HANDSHAKES: Duration = Duration::from_secs(3);
/// Interval between listings of IPVS connections while they drain.
const DRAIN_EVERY: Duration = Duration::from_secs(1);

/// Resolves `mode` for this host, or for `namespace` if given. `auto` selects nftables if the kernel and `nft` accept
/// the agent's rules, else IPVS if the kernel supports it, else iptables, and logs the reason.
///
/// # Errors
/// Returns [`AgentError`] if the requested mode is unavailable.
pub async fn resolve(mode: Mode, namespace: Option<PathBuf>) -> Result<Mode, AgentError> {
    let may = may_program();
    match mode {
        Mode::DryRun => Ok(Mode::DryRun),
        Mode::Auto if !may => {
            tracing::info!("mode auto: selected dry-run because installing rules needs root or CAP_NET_ADMIN");
            Ok(Mode::DryRun)
        }
        Mode::Ipvs if !may => Err(AgentError::Unprivileged("mode ipvs")),
        Mode::Iptables if !may => Err(AgentError::Unprivileged("mode iptables")),
        Mode::Nftables if !may => Err(AgentError::Unprivileged("mode nftables")),
        Mode::Iptables => Ok(Mode::Iptables),
        Mode::Ipvs => {
            blocking(move || Ok(Ipvs::new(namespace).check()?)).await?;
            Ok(Mode::Ipvs)
        }
        Mode::Nftables => {
            blocking(move || Ok(Nftables::new(namespace).check()?)).await?;
            Ok(Mode::Nftables)
        }
        Mode::Auto => Ok(automatic(namespace).await),
    }
}

async fn automatic(namespace: Option<PathBuf>) -> Mode {
    let inside = namespace.clone();
    let no_nftables = match blocking(move || Ok(Nftables::new(inside).check()?)).await {
        Ok(()) => {
            tracing::info!("mode auto: selected nftables");
            return Mode::Nftables;
        }
        Err(error) => error,
    };
    match blocking(move || Ok(Ipvs::new(namespace).check()?)).await {
        Ok(()) => {
            tracing::info!(nftables = %no_nftables, "mode auto: selected ipvs because nftables is unavailable");
            Mode::Ipvs
        }
        Err(no_ipvs) => {
            tracing::info!(nftables = %no_nftables, ipvs = %no_ipvs, "mode auto: selected iptables because nftables and ipvs are unavailable");
            Mode::Iptables
        }
    }
}

/// Fails if another program, such as kube-proxy, owns the chains. Chains without the agent's marker count as its own
/// only if it has a saved view.
pub(crate) fn check_owner(kernel: &dyn Kernel<IptablesPlane>, names: &Names, had_view: bool) -> Result<(), AgentError> {
    match kernel.observe()?.owner(names) {
        Owner::Unmarked if had_view => Ok(()),
        owner => foreign(owner, names),
    }
}

fn foreign(owner: Owner, names: &Names) -> Result<(), AgentError> {
    let owner = match owner {
        Owner::Nobody | Owner::Us => return Ok(()),
        Owner::KubeProxy => "kube-proxy",
        Owner::Unmarked => "another program, probably kube-proxy,",
    };
    Err(AgentError::Foreign { prefix: names.prefix().to_owned(), owner })
}

/// Removes the agent's rules in every mode, including chains under `previous_prefixes`. Blocks.
///
/// A mode whose program is not installed is assumed to have left nothing.
pub(crate) fn clean_all(namespace: Option<&Path>, names: &Names, former: &[Names]) -> Result<(), AgentError> {
    let ipvs = Ipvs::new(namespace.map(Path::to_owned));
    if ipvs.is_here() {
        ipvs.clean()?;
    }
    let tables = installed(clean_nftables(namespace))?;
    let chains = clean(&Iptables::new(names.clone()).in_namespace(namespace.map(Path::to_owned)), names);
    // Passing "iptables" skips the current chains. `clean` above removed those, together with their conntrack entries,
    // which no other mode takes over.
    installed(clean_left("iptables", namespace, (names, former)))?;
    match chains {
        Err(AgentError::Kernel(KernelError::Missing { .. })) if tables => Ok(()),
        done => done,
    }
}

/// Maps success to `true` and a missing program to `false`.
fn installed(done: Result<(), AgentError>) -> Result<bool, AgentError> {
    match done {
        Ok(()) => Ok(true),
        Err(AgentError::Kernel(KernelError::Missing { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Removes the agent's iptables chains and rules under one prefix, and nothing else. Blocks.
///
/// # Errors
/// Returns [`AgentError::Foreign`] if another program owns those chains.
pub fn clean(kernel: &dyn Kernel<IptablesPlane>, names: &Names) -> Result<(), AgentError> {
    let (ops, owner) = sweeping(kernel, names)?;
    foreign(owner, names)?;
    if !ops.is_empty() {
        kernel.execute(&ops)?;
    }
    Ok(())
}

fn sweeping(kernel: &dyn Kernel<IptablesPlane>, names: &Names) -> Result<(Vec<Op>, Owner), AgentError> {
    let observed = kernel.observe()?;
    let owner = observed.owner(names);
    let mut ops = iptables::diff::cleanup(&observed, names);
    if owner == Owner::Nobody {
        // The marker is deleted together with the other nat chains, so nat chains that exist without it are a kubelet's
        // (such as KUBE-MARK-MASQ).
        ops.retain(|op| op.space().is_some_and(|space| space.table == Table::Filter));
    }
    Ok((ops, owner))
}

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
pub(crate) async fn sweep_others(
    mode: &'static str,
    (namespace, names, mut former): (Option<PathBuf>, Names, Former),
    mut progress: watch::Receiver<Progress>,
    cancel: CancellationToken,
) {
    let serves = progress.wait_for(|progress| progress.applied > 0 && progress.failed.is_none());
    let served = tokio::select! {
        served = serves => served.is_ok(),
        () = cancel.cancelled() => false,
    };
    if served {
        let inside = namespace.clone();
        let swept = blocking(move || {
            if mode != "nftables" {
                installed(clean_nftables(inside.as_deref()))?;
            }
            installed(clean_left(mode, inside.as_deref(), (&names, &former.names)))?;
            if let Err(error) = former.forget() {
                tracing::warn!(%error, "failed to update the recorded chain prefixes");
            }
            Ok(())
        });
        let nothing = mode == "dry-run";
        if let Err(error) = if nothing { Ok(()) } else { swept.await } {
            tracing::error!(%error, "failed to remove the rules of a previous mode");
        }
        if !nothing && mode != "ipvs" {
            tokio::select! {
                () = drain_ipvs(namespace) => {}
                () = cancel.cancelled() => {}
            }
        }
    }
    cancel.cancelled().await;
}

/// Removes leftover IPVS state as its connections close. They must stay on IPVS until then, because neither rules nor
/// conntrack can take them over.
async fn drain_ipvs(namespace: Option<PathBuf>) {
    let inside = namespace.clone();
    if !matches!(blocking(move || Ok(Ipvs::new(inside).is_here())).await, Ok(true)) {
        return;
    }
    tracing::info!("draining connections of the previous ipvs mode before removing its virtual servers");
    let mut wait = HANDSHAKES;
    // This set only shrinks, because the active mode handles new connections.
    let mut live: Option<BTreeSet<Connection>> = None;
    loop {
        tokio::time::sleep(wait).await;
        let (inside, before) = (namespace.clone(), live.clone());
        let drained = blocking(move || {
            let kernel = Ipvs::new(inside);
            let mut now = kernel.connections()?;
            now.retain(|one| before.as_ref().is_none_or(|before| before.contains(one)));
            Ok((kernel.drain(&now)?, now))
        });
        match drained.await {
            Ok((true, _)) => return,
            Ok((false, now)) => (live, wait) = (Some(now), DRAIN_EVERY),
            Err(error) => {
                tracing::error!(%error, "failed to remove the virtual servers of the previous ipvs mode; will retry");
                wait = DRAIN_EVERY * 30;
            }
        }
    }
}

/// Removes the agent's iptables chains that `mode` does not use, including those under previous prefixes and those in
/// the iptables variant that this host no longer uses. Conntrack entries are left to the active mode, which knows their
/// endpoints.
fn clean_left(mode: &str, namespace: Option<&Path>, (names, former): (&Names, &[Names])) -> Result<(), AgentError> {
    let inside = || namespace.map(Path::to_owned);
    for names in former.iter().chain([names]) {
        let serves = mode == "iptables" && !former.contains(names);
        let own = (!serves).then(|| Iptables::new(names.clone()).in_namespace(inside()));
        for kernel in own.into_iter().chain(Iptables::other(names, inside())) {
            let (mut ops, owner) = sweeping(&kernel, names)?;
            ops.retain(|op| op.space().is_some());
            if owner == Owner::Us && !ops.is_empty() {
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
    use crate::plan::iptables::Space;
    use crate::plan::iptables::observed::Line;
    use crate::plan::{Family, NodeFacts, Style, compile};
    use fairlead_proto::view::NodeView;

    fn names() -> Names {
        Names::new("KUBE").unwrap()
    }

    #[test]
    fn rejects_chains_of_other_owners() {
        let model = Model::default();
        assert!(check_owner(&model, &names(), false).is_ok());
        model.tamper(|tables| {
            let nat = tables.observed.chains.entry(Space::new(Family::V4, Table::Nat)).or_default();
            nat.insert("KUBE-SERVICES".into(), vec![Line { rule: None, text: "-j ACCEPT".into() }]);
        });
        let said = check_owner(&model, &names(), false).unwrap_err().to_string();
        assert!(said.contains("--chain-prefix") && said.lines().count() == 1, "{said}");
        assert!(clean(&model, &names()).is_err(), "cleanup must not remove foreign chains");
        assert!(
            check_owner(&model, &names(), true).is_ok(),
            "a missing marker must not stop a node that has a saved view"
        );
        assert!(check_owner(&model, &Names::new("FLEAD").unwrap(), false).is_ok());
        model.tamper(|tables| tables.observed.canary = true);
        assert!(check_owner(&model, &names(), true).is_err());
    }

    #[test]
    fn cleanup_without_marker_preserves_kubelet_chains() {
        let model = Model::default();
        let nat = Space::new(Family::V4, Table::Nat);
        let kubelets = |chain: &str, text: &str| (chain.to_owned(), vec![Line { rule: None, text: text.into() }]);
        model.tamper(|tables| {
            tables.observed.chains.entry(nat).or_default().extend([
                kubelets("KUBE-MARK-MASQ", "-j MARK --set-xmark 0x4000/0x4000"),
                kubelets("KUBE-POSTROUTING", "-j MASQUERADE"),
                kubelets("POSTROUTING", "-j KUBE-POSTROUTING"),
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
        let mut ops = iptables::diff::diff(&before.observed, &compile(&NodeView::default(), &facts), Style::Edit);
        ops.retain(|op| op.space().is_some_and(|space| space.table == Table::Filter));
        model.execute(&ops).unwrap();
        assert_ne!(model.tables(), before);
        clean(&model, &names()).unwrap();
        let left = model.tables().observed;
        assert_eq!(left.chains[&nat], before.observed.chains[&nat]);
        assert!(left.chains[&Space::new(Family::V4, Table::Filter)].keys().all(|chain| !names().owns(chain)));
    }
}
