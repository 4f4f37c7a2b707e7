//! The event loop that feeds the view, the interfaces and the servers' confirmations to the responder and the routes.
//!
//! The loop runs at least twice a second while it has an address. After a longer gap, or a suspension of the host,
//! the node probes again before it answers. All waiting frames are read before any is answered, so that a takeover is
//! seen first.
//!
//! This file has the loop and its packets. `view` follows the assignments, and `publish` derives what other tasks need.

mod publish;
mod view;

use crate::cluster::host_table::Verdicts;
use crate::cluster::view::shared::Subscription;
use crate::cluster::view::subscription::Interest;
use crate::host::conditions::Reporter;
use crate::kernel::mode::Mode;
use crate::load_balancer::announce::assignments::Assignments;
use crate::load_balancer::announce::errors::ErrorLog;
use crate::load_balancer::announce::fallback::{Fallback, Need};
use crate::load_balancer::announce::filter_rules::Inputs;
use crate::load_balancer::announce::interfaces::Interfaces;
use crate::load_balancer::announce::ownership::Ownership;
use crate::load_balancer::announce::packet::Frame;
use crate::load_balancer::announce::reports::{self, Reports};
use crate::load_balancer::announce::responder::Responder;
use crate::load_balancer::announce::role::Freshness;
use crate::load_balancer::announce::routes::Export;
use crate::load_balancer::announce::sockets::Sockets;
use crate::load_balancer::announce::standby::Hosts;
use crate::load_balancer::announce::unserved::{Faults, failing_conditions};
use crate::load_balancer::announce::watched::{AddressTest, WatchedAddress};
use crate::load_balancer::announce::{Context, Options};
use crate::runtime::timer::{EPOCH, Timer};
use fairlead_proto::v1::{FailoverSupport, HostReport};
use futures::FutureExt as _;
use futures::future::OptionFuture;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use view::{Confirmation, Pending};

/// Interval for checking the exported routes and the ARP settings, which other programs may change without notice, and
/// for retrying what has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A failing condition moves addresses after this long, so that reloading a firewall does not.
const CONDITION_DELAY: Duration = Duration::from_secs(1);
/// The wall clock runs ahead of the monotonic one by more than this if the host was suspended. Less may be a correction
/// of the clock.
const SUSPENSION: Duration = Duration::from_secs(1);
/// Maximum number of frames that are read at once, so that a flood does not keep the loop from its other work.
const MAX_BATCH: usize = 256;

/// The channels that [`Announcer`] publishes to.
pub struct Outputs {
    /// What this node can do, for the servers.
    pub support: watch::Sender<FailoverSupport>,
    /// What the nftables tables are planned from.
    pub filter: watch::Sender<Option<Arc<Inputs>>>,
    /// The addresses whose paths are tested for this node.
    pub watched: watch::Sender<Vec<WatchedAddress>>,
    /// The node's conditions.
    pub conditions: Reporter,
}

/// The channels from the other tasks that serve the announcer.
pub struct Updates {
    pub interfaces: watch::Receiver<Interfaces>,
    /// Whether the host needs the strict ARP settings; `None` until that is known.
    pub needs_fallback: watch::Receiver<Option<bool>>,
    /// The last [`Outputs::filter`] that was installed, or failed to be.
    pub installed: watch::Receiver<Option<Arc<Inputs>>>,
    /// The results of the tests of [`Outputs::watched`].
    pub tests: mpsc::Receiver<AddressTest>,
}

/// A moment by both clocks. Only the wall clock runs while the host is suspended.
#[derive(Clone, Copy)]
struct Clocks {
    monotonic: Duration,
    wall: SystemTime,
}

impl Clocks {
    fn read() -> Self {
        Self { monotonic: now(), wall: SystemTime::now() }
    }

    fn was_suspended_since(self, earlier: Self) -> bool {
        // An error means that the wall clock was set back, which is no suspension.
        let Ok(passed) = self.wall.duration_since(earlier.wall) else { return false };
        let awake = self.monotonic - earlier.monotonic;
        passed > awake + SUSPENSION
    }
}

/// Announces and exports this node's addresses. Its times are durations since [`EPOCH`].
pub struct Announcer {
    context: Context,
    mode: Mode,
    outputs: Outputs,
    /// When the loop last woke.
    woke_at: Clocks,

    view: Subscription,
    /// Whether a view has been read. Until then, whatever an earlier run has left in the kernel stays.
    has_view: bool,
    /// When the loop last woke from a stall or a suspension.
    resumed_at: Option<Duration>,
    assignments: Assignments,
    hosts: Hosts,
    verdicts: Verdicts,
    /// Whether this host has an address hook, once that is known.
    has_hook: Option<bool>,
    /// The addresses that the view assigns to this node.
    assigned: BTreeSet<IpAddr>,
    /// The addresses that wait for their rules before the responder or the routes get them.
    pending: BTreeMap<IpAddr, Pending>,
    /// Whether any address waits for a server to confirm the view.
    needs_confirmation: bool,
    /// When a confirmation may be requested next.
    confirm_after: Duration,

    responder: Responder,
    reports: Reports,
    faults: Faults,
    /// When the node's conditions are read next.
    conditions_at: Option<Duration>,

    sockets: Sockets,
    /// The addresses and interfaces that `sockets` was last told to listen for.
    listening: Vec<(IpAddr, u32)>,
    /// Whether that failed, and has to be repeated.
    sockets_failed: bool,
    export: Export,
    fallback: Fallback,
    /// When to check the routes, the ARP settings and the sockets next.
    check_at: Option<Duration>,
    announce_errors: ErrorLog,
    export_errors: ErrorLog,
}

impl Announcer {
    /// Creates an announcer that owns nothing.
    pub fn new(context: Context, options: &Options, interfaces: Interfaces, outputs: Outputs) -> Self {
        let table = context.shared.hosts().clone();
        let responder = Responder::new(context.node_name.clone(), table, interfaces, options.packets_per_second);
        reports::register_metrics();
        reports::publish_counts(&responder);
        Self {
            export: Export::new(context.export_table),
            fallback: Fallback::load(&context.state_dir),
            view: context.shared.follow(Interest::Services),
            context,
            mode: options.mode,
            outputs,
            woke_at: Clocks::read(),
            has_view: false,
            resumed_at: None,
            assignments: Assignments::default(),
            hosts: Hosts::default(),
            verdicts: Verdicts::default(),
            has_hook: None,
            assigned: BTreeSet::new(),
            pending: BTreeMap::new(),
            needs_confirmation: false,
            confirm_after: Duration::ZERO,
            responder,
            reports: Reports::default(),
            faults: Faults::default(),
            conditions_at: None,
            sockets: Sockets::default(),
            listening: Vec::new(),
            sockets_failed: false,
            check_at: None,
            announce_errors: ErrorLog::new("announce", "cannot send or receive ARP and NDP for LoadBalancer addresses"),
            export_errors: ErrorLog::new("export", "cannot export routes for LoadBalancer addresses"),
        }
    }

    /// Runs until cancelled. Exported routes stay in the kernel afterwards.
    pub async fn run(mut self, mut options: Options, mut updates: Updates, cancel: &CancellationToken) {
        let mut progress = self.context.progress.clone();
        let mut host = options.conditions.subscribe();
        // A condition may have begun to fail before this task ran.
        host.mark_changed();
        let mut blocked_internally = options.conditions.blocked_only_internally();
        let mut connected = self.context.link.connected();
        let mut verdicts = self.context.shared.hosts().verdicts();
        let mut confirmation: Option<Confirmation> = None;
        let mut timer = Timer::new();
        self.read_view(Freshness::MayBeStale);
        loop {
            // Each event below only records its news. These calls act on it.
            self.wake();
            self.responder.set_patience(self.context.shared.patience());
            self.read_conditions(&host);
            self.activate_programmed();
            // A probe must not end while another node's claim is still unread.
            self.answer(None);
            self.apply_changes();

            let may_ask = self.needs_confirmation && confirmation.is_none() && *connected.borrow();
            let ask_at = may_ask.then_some(self.confirm_after);
            let timers = [self.responder.next_due(), self.reports.due(), self.check_at, self.conditions_at, ask_at];
            let wake_at = timers.into_iter().flatten().min();
            // A channel whose sender is gone does not match `Ok`, which disables its branch.
            tokio::select! {
                () = cancel.cancelled() => break,
                () = self.view.changed() => self.view_changed(&connected),
                Ok(()) = progress.changed(), if !self.pending.is_empty() => {}
                Ok(()) = updates.installed.changed() => {
                    let installed = updates.installed.borrow_and_update().clone().unwrap_or_default();
                    self.responder.set_installed_handoffs(installed.handoffs.clone());
                }
                Ok(()) = connected.changed() => self.doubt_view(),
                Ok(()) = updates.interfaces.changed() => {
                    let interfaces = updates.interfaces.borrow_and_update().clone();
                    self.follow_interfaces(interfaces);
                }
                Ok(()) = updates.needs_fallback.changed() => {
                    self.fallback.need = match *updates.needs_fallback.borrow_and_update() {
                        None => Need::Unknown,
                        Some(false) => Need::Unneeded,
                        Some(true) => Need::Needed,
                    };
                    self.check_at = Some(now());
                }
                Ok(()) = host.changed() => {
                    self.conditions_at.get_or_insert(now() + CONDITION_DELAY);
                }
                Ok(()) = blocked_internally.changed() => {
                    self.conditions_at.get_or_insert(now() + CONDITION_DELAY);
                }
                Ok(()) = options.failing_locally.changed() => {
                    self.faults.failing_locally = options.failing_locally.borrow_and_update().clone();
                    self.publish_unserved();
                }
                Ok(()) = verdicts.changed() => {
                    self.verdicts = verdicts.borrow_and_update().clone();
                    self.follow_verdicts();
                }
                Ok(()) = options.hook.changed() => {
                    let hook = options.hook.borrow_and_update().clone();
                    self.has_hook = hook.is_installed;
                    self.faults.unattached = hook.unattached;
                    self.publish_hook();
                    self.publish_unserved();
                }
                Ok(()) = options.client_failures.changed() => {
                    let failing = options.client_failures.borrow_and_update().persistent.clone();
                    self.responder.set_failing_clients(now(), self.assignments.addresses_of(&failing));
                }
                Some(test) = updates.tests.recv() => self.path_tested(&test),
                Some(outcome) = OptionFuture::from(confirmation.as_mut()) => {
                    confirmation = None;
                    if let Some(asked_at) = outcome {
                        self.confirm(asked_at);
                    }
                }
                received = self.sockets.receive() => match received {
                    Ok(frame) => self.answer(Some(frame)),
                    Err(error) => self.announce_errors.record_failure(error),
                },
                () = timer.sleep_until(*EPOCH + wake_at.unwrap_or_default()), if wake_at.is_some() => {
                    if ask_at.is_some_and(|at| at <= now()) {
                        confirmation = Some(self.ask_for_confirmation());
                    }
                }
            }
        }
        // The last change before an orderly stop takes the addresses away from this node.
        self.read_view(Freshness::MayBeStale);
        self.export_errors.record(self.export.flush());
    }

    /// Returns the time. If the process has not run for a while, first puts in doubt what it knew before.
    fn wake(&mut self) -> Duration {
        let clocks = Clocks::read();
        let was_suspended = clocks.was_suspended_since(self.woke_at);
        self.woke_at = clocks;
        let now = clocks.monotonic;
        let was_interrupted = self.responder.wake(now, was_suspended);
        if was_interrupted {
            self.resumed_at = Some(now);
            self.doubt_pending();
        }
        now
    }

    /// Brings the sockets and routes up to date, and sends the packets that are due.
    fn apply_changes(&mut self) {
        let now = now();
        let is_check_due = self.check_at.is_some_and(|at| at <= now);
        if is_check_due {
            self.check_at = None;
            let stand_in = self.fallback.apply(self.responder.interfaces(), &self.assignments, &self.context.shared);
            self.responder.set_stand_in(stand_in);
        }

        self.context.shared.pinger.receive();
        let output = self.responder.poll(now);
        self.context.shared.pinger.send(&output.echoes);
        let has_changed = self.responder.take_changed();
        // This opens the sockets that the frames need.
        if has_changed || (is_check_due && self.sockets_failed) {
            self.follow_responder();
        }
        for frame in &output.frames {
            self.send(frame);
        }

        if has_changed {
            self.reports.hasten();
        }
        self.reports.send(now, &self.responder, &self.context.link);
        for transition in self.responder.take_transitions() {
            reports::log_transition(transition);
        }

        let mut is_exported = self.export_errors.record(self.export.flush());
        if is_check_due {
            is_exported = self.reconcile_routes();
        }
        let has_failure = self.sockets_failed || !is_exported;
        let can_drift = self.export.count() > 0 || self.fallback.need == Need::Needed;
        if has_failure || can_drift {
            self.check_at.get_or_insert(now + CHECK_INTERVAL);
        }
        reports::publish_count("exported", self.export.count());
    }

    /// Makes the kernel's routes match the exported addresses, and returns whether that succeeded.
    fn reconcile_routes(&mut self) -> bool {
        // A restart must not withdraw a route while the data plane is still being checked.
        let may_stay = |ip| {
            let is_routed = self.assignments.get(ip).is_some_and(|assignment| assignment.routed);
            is_routed && self.pending.contains_key(&ip)
        };
        let result = self.export.reconcile(may_stay);
        self.export_errors.record(result)
    }

    /// Updates everything that is derived from the responder's addresses.
    fn follow_responder(&mut self) {
        let attachments = self.responder.attachments();
        if attachments != self.listening || self.sockets_failed {
            let is_listening = self.announce_errors.record(self.sockets.listen(&attachments));
            self.sockets_failed = !is_listening;
            self.listening = attachments;
        }
        self.needs_confirmation = self.responder.ownerships().any(Ownership::needs_confirmation);
        self.publish_watched();
        if self.have_handoffs_changed() {
            self.publish_filter();
        }
        self.publish_stability();
        if self.faults.damped != self.responder.unstable().damped {
            self.faults.damped = self.responder.unstable().damped.clone();
            self.publish_unserved();
        }
        if self.faults.isolated != *self.responder.isolated() {
            reports::log_isolation(&self.faults.isolated, &self.responder);
            self.faults.isolated = self.responder.isolated().clone();
            self.publish_unserved();
        }
        reports::publish_counts(&self.responder);
    }

    /// Answers the frames that have arrived. `first` has been read already, and has the index of its interface.
    fn answer(&mut self, first: Option<(u32, Vec<u8>)>) {
        let mut frames = Vec::from_iter(first);
        while frames.len() < MAX_BATCH {
            match self.sockets.receive().now_or_never() {
                Some(Ok(frame)) => frames.push(frame),
                Some(Err(error)) => {
                    self.announce_errors.record_failure(error);
                    break;
                }
                None => break,
            }
        }
        let now = self.wake();
        for reply in self.responder.receive(now, &frames) {
            self.send(&reply);
        }
    }

    fn send(&mut self, frame: &Frame) {
        let is_sent = self.announce_errors.record(self.sockets.send(frame));
        if is_sent {
            metrics::counter!("fairlead_agent_address_packets_total", "type" => frame.kind).increment(1);
        }
    }

    fn path_tested(&mut self, test: &AddressTest) {
        let now = self.wake();
        if test.has_passed {
            self.responder.path_passed(test.address);
        } else {
            let tested_at = test.tested_at.saturating_duration_since(*EPOCH);
            self.responder.path_failed(now, test.address, &test.holder, tested_at);
        }
    }

    fn follow_interfaces(&mut self, interfaces: Interfaces) {
        let now = self.wake();
        self.responder.set_interfaces(now, interfaces);
        self.publish_interfaces();
        self.publish_links();
        // Without a view, the filter would be planned for no addresses and replace that of an earlier run.
        if self.has_view {
            self.publish_filter();
        }
    }

    /// Takes over the node's failing conditions once they have lasted for [`CONDITION_DELAY`].
    fn read_conditions(&mut self, host: &watch::Receiver<HostReport>) {
        if self.conditions_at.is_some_and(|at| at <= now()) {
            self.conditions_at = None;
            self.faults.blocked_only_internally = self.outputs.conditions.blocked_only_internally().borrow().clone();
            self.faults.conditions = failing_conditions(&host.borrow());
            self.publish_unserved();
        }
    }
}

/// Returns the present as the responder counts it. Counting from [`EPOCH`] lets its probes share the agent's beat.
fn now() -> Duration {
    EPOCH.elapsed()
}
