//! Notices that the node-local address or its rules are gone, and restores them. A check starts no process.
//!
//! The probe covers the address and the path of the host's own queries. Containers' queries take another chain, whose
//! rules are counted over netlink. iptables-legacy cannot be read that way, so iptables is also listed periodically.

use crate::host::conditions;
use crate::host::dns_address::install::{self, Backend};
use crate::host::dns_address::probe::Probe;
use crate::host::dns_address::rules::{BUILT_IN, FRONTEND, LISTENER, NFTABLES_CHAINS};
use crate::kernel::linux::Nftables;
use crate::plan::Family;
use crate::plan::host::{DNS_CHAIN, DNS_TABLE};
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
    backend: Backend,
    probe: Probe,
    /// `None` if the kernel has no nftables.
    nftables: Option<Nftables>,
    /// The time of the last installation, and the number of rules per chain at that time.
    installed: Option<(Instant, Vec<Option<usize>>)>,
    failure: Option<Failure>,
}

/// A repair that failed.
struct Failure {
    condition: HostCondition,
    at: Instant,
    retry_delay: Duration,
}

impl Monitor {
    /// Creates a monitor whose first check installs the address and the rules.
    pub fn new(backend: Backend) -> Self {
        let nftables = Some(Nftables::new(None)).filter(Nftables::is_supported);
        Self { backend, probe: Probe::default(), nftables, installed: None, failure: None }
    }

    /// Repairs what is missing, and returns the node condition. Blocks.
    pub fn check(&mut self) -> HostCondition {
        if self.probe.send().is_ok() && self.rules_are_unchanged() {
            self.failure = None;
        } else if self.failure.as_ref().is_none_or(|failure| failure.at.elapsed() >= failure.retry_delay) {
            let previous = self.failure.as_ref().map(|failure| failure.retry_delay);
            let retry_delay = previous.map_or(MIN_RETRY_DELAY, |delay| MAX_RETRY_DELAY.min(delay * 2));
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
        self.installed = None;
        let counts = self.count_rules();
        if let Err(error) = install::add(self.backend) {
            let message = format!("the address or the rules for {FRONTEND} cannot be installed: {error}");
            return Some(warning(
                "InstallFailed",
                &message,
                "correct the error, or run the agent with --listen-dns off",
            ));
        }
        // Another program may have changed the counts too, so only a run that leaves them alone confirms them.
        self.installed = (counts == self.count_rules()).then(|| (Instant::now(), counts));
        let error = self.probe.send().err()?;
        let message = format!("a query to {FRONTEND} does not reach {LISTENER}: {error}");
        let fix = format!("exempt {} from the host's own NOTRACK, DNAT and OUTPUT filter rules", FRONTEND.ip());
        Some(warning("NotTranslated", &message, &fix))
    }

    fn rules_are_unchanged(&self) -> bool {
        self.installed.as_ref().is_some_and(|(at, counts)| {
            (self.backend == Backend::Nftables || at.elapsed() < RESYNC_INTERVAL) && *counts == self.count_rules()
        })
    }

    fn count_rules(&self) -> Vec<Option<usize>> {
        let (table, chains) = match self.backend {
            Backend::Nftables => (DNS_TABLE, NFTABLES_CHAINS.to_vec()),
            Backend::Iptables => ("nat", BUILT_IN.into_iter().chain([DNS_CHAIN]).collect()),
        };
        chains.into_iter().map(|chain| self.nftables.as_ref()?.count_rules(Family::V4, table, chain).ok()).collect()
    }
}

/// Never a failure: Service traffic is unaffected, and the host may not use the address at all.
fn warning(reason: &str, message: &str, fix: &str) -> HostCondition {
    conditions::affecting(conditions::failing(conditions::NODE_LOCAL_DNS, reason, message, fix), [])
}
