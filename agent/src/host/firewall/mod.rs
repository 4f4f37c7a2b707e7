//! The task that maintains the accept chain in the host's firewall and the `inbound` copy of its rules, and reports the
//! foreign rules that still block Service traffic.
//!
//! It reads the firewall when the kernel notifies it of a foreign change, and polls only iptables-legacy, which has no
//! notifications.

pub mod accept;
mod accept_chains;
mod confinement;
mod containers;
pub(crate) mod inbound;
pub(crate) mod isolation;
pub mod probes;
pub(super) mod programs;
pub(crate) mod reach;

use crate::host::conditions::{self, FIREWALL, Reporter};
use crate::host::usage::Usage;
use crate::host::{Options, forwarding};
use crate::kernel::linux::{ConntrackSocket, NftablesWatch, in_namespace, spawn_in_namespace};
use crate::kernel::time_budget::TimeBudget;
use crate::kernel::{KernelError, catalog, keeper};
use crate::plan::published::PublishedPort;
use crate::runtime::disk_worker::{DISK_WAIT, DiskWorker};
use crate::runtime::last_error::LastError;
use accept_chains::AcceptChains;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use inbound::Inbound;
use probes::Context;
use programs::Rules;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

/// Interval for polling iptables-legacy.
const LEGACY_INTERVAL: Duration = Duration::from_secs(2);
/// The interval grows to this many times the duration of a slow poll.
const POLL_FACTOR: u32 = 10;
/// Interval for syncing the accept chain although no change was announced.
const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
/// Interval for reading the whole firewall although no change was announced.
const REREAD_INTERVAL: Duration = Duration::from_secs(600);
/// Minimum time between two syncs of the accept chain, or between two checks.
const MIN_PAUSE: Duration = Duration::from_millis(100);
/// A check is followed by a pause this many times as long as it took, up to [`MAX_PAUSE`].
const PAUSE_FACTOR: u32 = 20;
/// The factor after a check that finds traffic blocked.
const BLOCKED_PAUSE_FACTOR: u32 = 3;
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Burst allowance: checks may take this long in total before they are throttled, so that an occasional change is seen
/// immediately.
const CHECK_BURST: Duration = Duration::from_secs(3);

/// The Services' requirements, and the node's context once the first rules are installed.
type Input = watch::Receiver<(Usage, Option<Context>)>;

/// The firewall's rules as last read. They are valid until the firewall changes.
struct CachedRules {
    rules: Arc<Rules>,
    /// Whether the NAT tables were read too.
    has_nat: bool,
}

/// The task that maintains the accept chain and checks the host's firewall.
pub struct Firewall {
    options: Options,
    reporter: Reporter,
    /// Receives the published ports that a check finds in the host's NAT rules.
    discovered: watch::Sender<Vec<PublishedPort>>,
    accept_chains: Arc<Mutex<AcceptChains>>,
    pub(super) inbound: Inbound,
}

impl Firewall {
    /// Creates the task and syncs the accept chain once.
    pub async fn open(options: Options, reporter: Reporter, discovered: watch::Sender<Vec<PublishedPort>>) -> Self {
        let accept_chains = Arc::new(Mutex::new(AcceptChains::new(options.clone())));
        let inbound = Inbound::new(&options, reporter.clone());
        let firewall = Self { options, reporter, discovered, accept_chains, inbound };
        firewall.sync_accept_chains(&mut LastError::default()).await;
        firewall.sync_inbound().await;
        firewall
    }

    /// Runs until cancelled. Leaves the accept chain in place.
    pub async fn run(self, mut input: Input, cancel: CancellationToken) {
        let work = async {
            // The kernel takes longer to install the first rules while anything listens for changes.
            if input.wait_for(|(_, context)| context.is_some()).await.is_ok() {
                self.retire_former_mark().await;
                let changes = watch::Sender::new(());
                tokio::join!(
                    self.accept_chain_loop(&changes, input.clone()),
                    self.check_loop(input, changes.subscribe())
                );
            }
        };
        cancel.run_until_cancelled(work).await;
        // The work also ends if the input closes, but the task must last until it is cancelled.
        cancel.cancelled().await;
    }

    /// Ends the time in which new connections may have the mark of an earlier version.
    async fn retire_former_mark(&self) {
        self.accept_chains.locked().is_data_plane_current = true;
        let deleted = self.in_namespace(|| ConntrackSocket::open()?.delete_one_way_flows_with_former_mark()).await;
        if let Err(error) = deleted.flatten() {
            tracing::debug!(%error, "cannot look for flows that an earlier version has marked");
        }
    }

    /// Syncs the accept chain after each foreign change, and then signals `changes`.
    async fn accept_chain_loop(&self, changes: &watch::Sender<()>, mut input: Input) {
        let mut notified = self.listen();
        let mut last_error = LastError::default();
        let mut reread_at = Instant::now();
        loop {
            let started = Instant::now();
            let bridges = bridge_names(input.borrow().1.as_ref());
            self.sync_accept_chains(&mut last_error).await;
            let is_inbound_current = self.sync_inbound().await;
            // Neither the end of a failure nor a change to iptables-legacy is announced.
            let must_poll = last_error.get().is_some() || !is_inbound_current || self.has_legacy_tables().await;
            if started >= reread_at || must_poll {
                changes.send_replace(());
                let is_announced = !must_poll && !notified.is_closed();
                reread_at = if is_announced { started + REREAD_INTERVAL } else { started };
            }
            let elapsed = started.elapsed();
            // However often the firewall changes, syncing takes at most half of the time.
            sleep(MIN_PAUSE.max(elapsed)).await;
            let interval = if must_poll { poll_interval(elapsed) } else { RESYNC_INTERVAL };
            // A legacy table can appear at any time. Checking for one only reads a file.
            let legacy_appears = async {
                loop {
                    crate::runtime::timer::sleep_to_beat(LEGACY_INTERVAL).await;
                    if !must_poll && self.has_legacy_tables().await {
                        return;
                    }
                }
            };
            // An engine need not change the firewall when it adds a network.
            let bridges_change =
                async { input.wait_for(|(_, context)| bridge_names(context.as_ref()) != bridges).await.is_ok() };
            tokio::select! {
                Some(()) = notified.recv() => reread_at = started,
                true = bridges_change => reread_at = started,
                () = sleep(interval) => {}
                () = legacy_appears => {}
            }
        }
    }

    /// Restores the accept chain. Logs a failure unless it repeats `last_error`.
    async fn sync_accept_chains(&self, last_error: &mut LastError) {
        let chains = self.accept_chains.clone();
        let synced = self.in_namespace(move || chains.locked().sync().map_err(io::Error::other)).await;
        if let Some(error) = last_error.update(&synced.flatten()) {
            tracing::warn!(error, "cannot accept Service traffic in the host's firewall; retrying");
        }
    }

    /// Copies the host's rules again, and returns whether no polling is needed. A failure is reported as a condition.
    async fn sync_inbound(&self) -> bool {
        let (inbound, chains) = (self.inbound.clone(), self.accept_chains.clone());
        let follow = move || {
            let bridges = chains.locked().bridges.clone();
            inbound.follow_host(bridges)
        };
        self.in_namespace(follow).await.unwrap_or(false)
    }

    /// Returns whether iptables-legacy is in use.
    async fn has_legacy_tables(&self) -> bool {
        // If the namespace cannot be entered, `sync_accept_chains` logs that.
        self.in_namespace(keeper::has_legacy_tables).await.unwrap_or(false)
    }

    /// Signals foreign changes to nftables. The channel is closed if the kernel has no nftables.
    fn listen(&self) -> mpsc::Receiver<()> {
        let (sender, receiver) = mpsc::channel(1);
        let opened = in_namespace(self.options.namespace.as_deref(), NftablesWatch::open);
        let socket = match opened.map_err(io::Error::other).flatten() {
            Ok(socket) => socket,
            Err(error) => {
                tracing::info!(%error, "nftables does not announce changes to the host's firewall, so it is polled");
                return receiver;
            }
        };
        let own_chains = format!("{}-", self.options.chain_prefix);
        // Waiting blocks, so it has a thread of its own, which ends once the receiver is dropped.
        let forward = move || {
            while !sender.is_closed() {
                let started = Instant::now();
                match socket.wait_for_foreign_change(|chain| chain.starts_with(&own_chains)) {
                    // A full channel already holds a signal.
                    Ok(true) => drop(sender.try_send(())),
                    Ok(false) => {}
                    Err(error) => return tracing::warn!(%error, "cannot follow changes to the host's firewall"),
                }
                // Take a burst of notifications in one wakeup.
                std::thread::sleep(MIN_PAUSE.saturating_sub(started.elapsed()));
            }
        };
        if let Err(error) = std::thread::Builder::new().name("firewall-watch".into()).spawn(forward) {
            tracing::warn!(%error, "cannot follow changes to the host's firewall");
        }
        receiver
    }

    /// Checks the Services against the firewall whenever either changes.
    async fn check_loop(&self, mut input: Input, mut changes: watch::Receiver<()>) {
        let mut budget = TimeBudget::new(PAUSE_FACTOR, CHECK_BURST, Instant::now().into());
        let mut cached = None;
        // The first signal says that the accept chain has been synced. It cannot fail: the sender outlives this loop.
        let _ = changes.changed().await;
        loop {
            let started = Instant::now();
            // The firewall may have changed too, if it was the input that woke the loop.
            if changes.has_changed().unwrap_or(false) {
                cached = None;
            }
            changes.mark_unchanged();
            let condition = self.check(&mut input, &mut cached).await.unwrap_or_else(|error| {
                let message = format!("the firewall cannot be read: {error}");
                conditions::without_fix(FIREWALL, HostConditionState::Unknown, "Unreadable", &message)
            });
            let state = condition.state();
            self.reporter.set_conditions(vec![condition]);
            let elapsed = started.elapsed();
            // Checking a large firewall is slow, so the checks get only a share of the time.
            let next = budget.spend(elapsed, check_pause(elapsed, state), Instant::now().into());
            sleep_until(Instant::from(next).max(started + MIN_PAUSE)).await;
            tokio::select! {
                Ok(()) = changes.changed() => cached = None,
                Ok(()) = input.changed() => {}
                // A firewall that could not be read is tried again.
                () = sleep(RESYNC_INTERVAL) => {}
            }
        }
    }

    /// Evaluates sample packets of the Services against the firewall's rules, and returns the result. Also publishes
    /// the ports that the NAT rules map to containers.
    async fn check(&self, input: &mut Input, cached: &mut Option<CachedRules>) -> Result<HostCondition, String> {
        // The input is borrowed only briefly, because that blocks the reconcile loop.
        let context;
        let unmapped;
        {
            let (usage, latest_context) = &*input.borrow_and_update();
            context = latest_context.clone().unwrap_or_default();
            unmapped = probes::unmapped_endpoints(usage, &context);
        }
        // An endpoint that no engine accounts for may be a port that a DNAT rule leads to a container on a bridge.
        let needs_nat =
            !unmapped.is_empty() && context.network.interfaces.values().any(|interface| interface.is_bridge);
        let rules = self.read_rules(cached, needs_nat).await?;
        let discovered = probes::discover_published(&unmapped, &context, &rules.all);

        let mut samples;
        let targets;
        let pod_ranges;
        let is_partial;
        {
            let (usage, _) = &*input.borrow();
            samples = probes::probes(usage, &context, &discovered.iter().copied().collect());
            targets = confinement::targets(usage);
            pod_ranges = usage.internal_cidrs.clone();
            is_partial = usage.samples_are_partial;
        }
        self.discovered.send_if_modified(|current| {
            let has_changed = *current != discovered;
            *current = discovered;
            has_changed
        });

        let reporter = self.reporter.clone();
        let (chains, may_change) = (self.accept_chains.clone(), self.options.manage_firewall);
        let evaluate = move || {
            let bridges = chains.locked().bridges.clone();
            let inputs = confinement::Inputs {
                closed_bridges: bridges.iter().filter(|name| forwarding::is_closed_by_engine(name)).cloned().collect(),
                resolvers: if bridges.is_empty() { Vec::new() } else { original_resolvers() },
                bridges,
                targets,
                pod_ranges,
            };
            let confined = confinement::evaluate(&inputs, &context, &rules.all);
            let wanted = confinement::chains(if may_change { &confined } else { &[] }, context.is_ipvs);
            if let Err(error) = chains.locked().sync_confined(&wanted) {
                tracing::warn!(%error, "cannot keep confined containers from node-local DNS and IPVS");
            }
            samples.retain(|probe| !confined.iter().any(|verdicts| probe.arrives_on(&verdicts.bridge)));
            reporter.set_allows_untracked_tunnel(probes::allows_untracked_tunnel(&context, &rules.all));
            let condition = probes::condition(&samples, &rules.all, &rules.native, is_partial);
            if condition.state() == HostConditionState::Failing {
                reporter.set_blocked_only_internally(probes::blocked_only_internally(
                    &samples,
                    &rules.all,
                    &rules.native,
                ));
            }
            let passes = condition.state() == HostConditionState::Ok;
            let warning = confinement::warning(&inputs, &context, &rules.all);
            warning.or_else(|| confinement::condition(&confined, &inputs)).filter(|_| passes).unwrap_or(condition)
        };
        self.in_namespace(evaluate).await.map_err(|error| error.to_string())
    }

    /// Returns the cached rules if they include all that is needed, and otherwise reads and caches them.
    async fn read_rules(&self, cached: &mut Option<CachedRules>, needs_nat: bool) -> Result<Arc<Rules>, String> {
        if let Some(cached) = cached
            && (cached.has_nat || !needs_nat)
        {
            return Ok(cached.rules.clone());
        }
        let prefix = self.options.chain_prefix.clone();
        let read = self.in_namespace(move || programs::read_rules(needs_nat, &prefix)).await;
        let rules = Arc::new(read.map_err(|error| error.to_string())??);
        *cached = Some(CachedRules { rules: rules.clone(), has_nat: needs_nat });
        Ok(rules)
    }

    /// Runs blocking work in the rules' network namespace.
    async fn in_namespace<T: Send + 'static>(&self, work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
        spawn_in_namespace(self.options.namespace.clone(), work).await
    }
}

fn bridge_names(context: Option<&Context>) -> Vec<String> {
    let interfaces = context.into_iter().flat_map(|context| context.network.interfaces.values());
    interfaces.filter(|interface| interface.is_bridge).map(|interface| interface.name.clone()).collect()
}

/// Returns the name servers that the host would have without Fairlead, or none while their files do not respond.
fn original_resolvers() -> Vec<SocketAddr> {
    static DISK: LazyLock<DiskWorker> = LazyLock::new(|| DiskWorker::new("reading resolv.conf".into(), DISK_WAIT));
    DISK.run(fairlead_server_dns::host_resolvers::read).unwrap_or_default()
}

/// Removes every rule that accepts traffic ahead of the host's, in this thread's network namespace.
///
/// # Errors
/// The first removal that fails.
pub fn remove_accept_chains() -> Result<(), KernelError> {
    isolation::sync(false)?;
    keeper::remove_chains(&catalog::DOCKER_RAW_CHAINS)?;
    keeper::remove_chains(&catalog::CONFINED_CHAINS)?;
    keeper::remove_chains(&catalog::ACCEPT_CHAINS)
}

/// Returns the time until the next poll, after one that took `elapsed`.
///
/// A poll is also slow while the host is overloaded. Without the upper limit, a ban would then take minutes to apply.
fn poll_interval(elapsed: Duration) -> Duration {
    (elapsed * POLL_FACTOR).clamp(LEGACY_INTERVAL, RESYNC_INTERVAL)
}

/// Returns the pause after a check that took `elapsed` and found `state`, once the burst allowance is used up.
///
/// A check in the middle of a reload is slow, and finds traffic blocked by half of the rules. The usual pause would keep
/// that alarm raised for up to a minute after the reload, or after the operator has applied the suggested fix.
fn check_pause(elapsed: Duration, state: HostConditionState) -> Duration {
    let factor = if state == HostConditionState::Failing { BLOCKED_PAUSE_FACTOR } else { PAUSE_FACTOR };
    MAX_PAUSE.min(elapsed * factor)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_firewall_is_checked_again_sooner() {
        let pauses = |state| [1, 3, 30].map(|seconds| check_pause(Duration::from_secs(seconds), state).as_secs());
        assert_eq!(pauses(HostConditionState::Ok), [20, 60, 60]);
        assert_eq!(pauses(HostConditionState::Failing), [3, 9, 60]);
    }

    #[test]
    fn slow_poll_delays_the_next_by_at_most_a_minute() {
        let intervals = [0, 1, 30].map(|seconds| poll_interval(Duration::from_secs(seconds)).as_secs());
        assert_eq!(intervals, [2, 10, 60]);
    }
}
