//! Notices that the node-local address or its rules are gone, and restores them. A check starts no process.
//!
//! The probe covers the address and the path of the host's own queries. Containers' queries take another chain, whose
//! rules are counted over netlink. iptables-legacy cannot be read that way, so iptables is also listed periodically.

use crate::host::conditions;
use crate::host::dns_address::install::{Backend, Installer, delete_stale_flows};
use crate::host::dns_address::probe::Probe;
use crate::host::dns_address::rules::{FRONTEND, LISTENER};
use crate::kernel::catalog::DNS_CHAINS;
use crate::kernel::keeper::{Inventory, Status};
use crate::kernel::linux::Nftables;
use crate::plan::Family;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use std::time::{Duration, Instant};

/// Interval for listing the iptables rules although no change was noticed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay after a failed repair. It doubles with each failure, up to [`MAX_RETRY_DELAY`].
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// Number of unanswered probes in a row that make the condition a warning.
const MAX_UNANSWERED: u32 = 5;

/// Checks and repairs the network namespace of the calling thread, which must be the same for every call.
pub struct Monitor {
    installer: Installer,
    probe: Probe,
    /// `None` if the kernel has no nftables.
    nftables: Option<Nftables>,
    /// `None` until a listing has found the iptables rules in place.
    last_listing: Option<ListingResult>,
    failure: Option<Failure>,
    /// Whether flows from before the rules may be left, as at the start.
    has_stale_flows: bool,
}

/// When the iptables rules were last found in place, and what can show cheaply that they still are.
struct ListingResult {
    at: Instant,
    rule_counts: RuleCounts,
}

/// The number of rules in Fairlead's chain and in each one that jumps to it. `None` if netlink cannot tell.
type RuleCounts = Vec<Option<usize>>;

/// A repair that failed.
struct Failure {
    condition: HostCondition,
    at: Instant,
    retry_delay: Duration,
}

impl Monitor {
    /// Creates a monitor whose first check installs the address and the rules.
    pub fn new(inventory: &Inventory, backend: Backend) -> Self {
        Self {
            installer: Installer::new(inventory, backend),
            probe: Probe::default(),
            nftables: Some(Nftables::new(None)).filter(Nftables::is_supported),
            last_listing: None,
            failure: None,
            has_stale_flows: true,
        }
    }

    /// Repairs what is missing, and returns the node condition. Blocks.
    pub fn check(&mut self) -> HostCondition {
        let may_repair = self.failure.as_ref().is_none_or(|failure| failure.at.elapsed() >= failure.retry_delay);
        if self.probe.send().is_ok() && self.rules_are_unchanged() {
            self.failure = None;
        } else if may_repair {
            let retry_delay = match &self.failure {
                Some(previous) => MAX_RETRY_DELAY.min(previous.retry_delay * 2),
                None => MIN_RETRY_DELAY,
            };
            self.failure = self.repair().map(|condition| Failure { condition, at: Instant::now(), retry_delay });
        }
        match &self.failure {
            Some(failure) => failure.condition.clone(),
            None if self.probe.unanswered() >= MAX_UNANSWERED => warning(
                "NotAnswering",
                &format!("queries to {FRONTEND} get no answer"),
                &format!("allow traffic to {LISTENER} on lo in the host's firewall, and read the agent's log"),
            ),
            None => {
                let message = format!("the host's queries to {FRONTEND} reach the node-local resolver");
                conditions::without_fix(conditions::NODE_LOCAL_DNS, HostConditionState::Ok, "Installed", &message)
            }
        }
    }

    /// Installs the address and the rules. Returns a warning if queries still do not reach the listener.
    fn repair(&mut self) -> Option<HostCondition> {
        self.last_listing = None;
        let rule_counts = self.count_iptables_rules();
        let installed = self.installer.install();
        if let Err(error) = installed {
            let message = format!("the address or the rules for {FRONTEND} cannot be installed: {error}");
            return Some(warning(
                "InstallFailed",
                &message,
                "correct the error, or set listen-dns = \"off\" in /etc/fairlead/agent.toml",
            ));
        }
        if std::mem::take(&mut self.has_stale_flows) || installed.is_ok_and(|has_changed| has_changed) {
            delete_stale_flows();
        }
        // Another program may have changed the counts too, so only a run that leaves them alone confirms them.
        if rule_counts == self.count_iptables_rules() {
            self.last_listing = Some(ListingResult { at: Instant::now(), rule_counts });
        }
        let error = self.probe.send().err()?;
        let message = format!("a query to {FRONTEND} does not reach {LISTENER}: {error}");
        let fix = format!("exempt {} from the host's own NOTRACK, DNAT and OUTPUT filter rules", FRONTEND.ip());
        Some(warning("NotTranslated", &message, &fix))
    }

    fn rules_are_unchanged(&mut self) -> bool {
        if let Installer::Nftables(keeper) = &mut self.installer {
            return keeper.status() == Status::Installed && !keeper.has_drifted();
        }
        let Some(listing) = &self.last_listing else { return false };
        listing.at.elapsed() < RESYNC_INTERVAL && listing.rule_counts == self.count_iptables_rules()
    }

    fn count_iptables_rules(&self) -> RuleCounts {
        let count = |chain: &&str| self.nftables.as_ref()?.count_rules(Family::V4, DNS_CHAINS.table, chain).ok();
        DNS_CHAINS.built_in.iter().chain(DNS_CHAINS.names).map(count).collect()
    }
}

/// Never a failure: Service traffic is unaffected, and the host may not use the address at all.
fn warning(reason: &str, message: &str, fix: &str) -> HostCondition {
    conditions::affecting(conditions::failing(conditions::NODE_LOCAL_DNS, reason, message, fix), [])
}
