//! The event loop that feeds the view, the interfaces and the servers' confirmations to the responder and the routes.
//!
//! The loop runs at least twice a second while it has an address. After a longer gap, or a suspension of the host,
//! the node probes again before it answers. All waiting frames are read before any is answered, so that a takeover is
//! seen first.

use crate::announce::assignments::Assignments;
use crate::announce::draining::Draining;
use crate::announce::errors::ErrorLog;
use crate::announce::fallback::Fallback;
use crate::announce::filter_rules::{Inputs, NextHop};
use crate::announce::interfaces::Interfaces;
use crate::announce::ownership::Ownership;
use crate::announce::packet::Frame;
use crate::announce::reports::{self, Reports};
use crate::announce::responder::Responder;
use crate::announce::routes::Export;
use crate::announce::signature::NodeId;
use crate::announce::sockets::Sockets;
use crate::announce::standby::Hosts;
use crate::announce::unserved::{Faults, failing_conditions};
use crate::announce::watched::{AddressTest, WatchedAddress};
use crate::announce::{Context, Options};
use crate::host_monitor::{Echo, EchoSockets};
use crate::timer::{EPOCH, Timer};
use crate::view::shared::Subscription;
use crate::view::subscription::Interest;
use fairlead_proto::model::host::MAX_SERVICES;
use fairlead_proto::v1::{FailoverSupport, HostReport};
use fairlead_proto::view::NodeView;
use futures::FutureExt as _;
use futures::future::{BoxFuture, OptionFuture};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Minimum time between two requests to confirm the view.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for checking the exported routes and the ARP settings, and for retrying what has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A failing condition moves addresses after this long, so that reloading a firewall does not.
const CONDITION_DELAY: Duration = Duration::from_secs(1);
/// After a stall, deltas that arrive within this time may have waited in a buffer.
const STALE_PERIOD: Duration = Duration::from_secs(1);
/// The wall clock runs ahead of the monotonic one by more than this if the host was suspended.
const SUSPENSION: Duration = Duration::from_secs(1);
/// Maximum number of frames that are read at once.
const MAX_BATCH: usize = 256;

/// An address in which the view gives this node a role, but whose rules may not be in the kernel yet.
struct Pending {
    revision: u64,
    /// Whether the assignment arrived on the current stream.
    is_fresh: bool,
}

/// The channels that [`Announcer`] publishes to.
pub struct Outputs {
    /// What this node can do, for the servers.
    pub support: watch::Sender<FailoverSupport>,
    /// What the nftables tables are planned from.
    pub filter: watch::Sender<Option<Arc<Inputs>>>,
    /// The addresses whose paths are tested for this node.
    pub watched: watch::Sender<Vec<WatchedAddress>>,
}

/// The channels from the other tasks that serve the announcer.
pub struct Updates {
    pub interfaces: watch::Receiver<Interfaces>,
    pub needs_fallback: watch::Receiver<Option<bool>>,
    /// The last [`Outputs::filter`] that was installed.
    pub installed: watch::Receiver<Option<Arc<Inputs>>>,
    pub tests: mpsc::Receiver<AddressTest>,
}

/// Announces and exports this node's addresses.
pub struct Announcer {
    context: Context,
    view: Subscription,
    outputs: Outputs,
    epoch: Instant,
    /// When the loop last woke, by the monotonic clock and by the wall clock.
    woke_at: (Duration, SystemTime),
    stale_until: Duration,
    assignments: Assignments,
    draining: Draining,
    hosts: Hosts,
    /// Whether a view has been read. Until then, whatever an earlier run has left in the kernel stays.
    has_view: bool,
    /// The addresses that the view assigns to this node.
    assigned: BTreeSet<IpAddr>,
    pending: BTreeMap<IpAddr, Pending>,
    responder: Responder,
    reports: Reports,
    faults: Faults,
    /// When the node's conditions are read next.
    conditions_at: Option<Duration>,
    sockets: Sockets,
    listening: Vec<(IpAddr, u32)>,
    echoes: EchoSockets,
    export: Export,
    fallback: Fallback,
    /// When to check the routes, the ARP settings and the sockets next.
    check_at: Option<Duration>,
    sockets_failed: bool,
    needs_confirmation: bool,
    /// When a confirmation may be requested next.
    confirm_after: Duration,
    announce_errors: ErrorLog,
    export_errors: ErrorLog,
}

impl Announcer {
    /// Creates an announcer that owns nothing.
    pub fn new(context: Context, interfaces: Interfaces, packets_per_second: u32, outputs: Outputs) -> Self {
        let responder = Responder::new(context.node_name.clone(), interfaces, packets_per_second);
        reports::register_metrics();
        reports::publish_counts(&responder);
        Self {
            export: Export::new(context.export_table),
            fallback: Fallback::load(&context.state_dir),
            view: context.shared.follow(Interest::Services),
            context,
            outputs,
            epoch: (*EPOCH).into(),
            woke_at: (EPOCH.elapsed(), SystemTime::now()),
            stale_until: Duration::ZERO,
            assignments: Assignments::default(),
            draining: Draining::default(),
            hosts: Hosts::default(),
            has_view: false,
            assigned: BTreeSet::new(),
            pending: BTreeMap::new(),
            responder,
            reports: Reports::default(),
            faults: Faults::default(),
            conditions_at: None,
            sockets: Sockets::default(),
            listening: Vec::new(),
            echoes: EchoSockets::new(),
            check_at: None,
            sockets_failed: false,
            needs_confirmation: false,
            confirm_after: Duration::ZERO,
            announce_errors: ErrorLog::new("announce", "cannot send or receive ARP and NDP for LoadBalancer addresses"),
            export_errors: ErrorLog::new("export", "cannot export routes for LoadBalancer addresses"),
        }
    }

    /// Runs until cancelled. Exported routes stay in the kernel afterwards.
    pub async fn run(mut self, mut options: Options, mut updates: Updates, cancel: &CancellationToken) {
        let mut progress = self.context.progress.clone();
        let mut connected = self.context.link.connected();
        let mut confirmation: Option<BoxFuture<'static, Option<Duration>>> = None;
        let mut timer = Timer::new();
        self.read_view(false);
        loop {
            self.wake();
            self.read_conditions(&options.host);
            self.activate_programmed(&updates.installed);
            self.apply_changes();
            let may_ask = confirmation.is_none() && self.needs_confirmation && *connected.borrow();
            let ask_at = may_ask.then_some(self.confirm_after);
            let timers = [self.responder.next_due(), self.reports.due(), self.check_at, self.conditions_at, ask_at];
            let wake_at = timers.into_iter().flatten().min();
            tokio::select! {
                () = cancel.cancelled() => break,
                () = self.view.changed() => {
                    // A stream that has ended or started meanwhile is dealt with below, and may have brought old news.
                    let is_connected = *connected.borrow() && !connected.has_changed().unwrap_or(true);
                    let is_fresh = self.wake() >= self.stale_until && is_connected;
                    self.read_view(is_fresh);
                }
                Ok(()) = progress.changed(), if !self.pending.is_empty() => {}
                Ok(()) = updates.installed.changed(), if !self.pending.is_empty() => {}
                Ok(()) = connected.changed() => self.doubt_view(),
                Ok(()) = updates.interfaces.changed() => {
                    let interfaces = updates.interfaces.borrow_and_update().clone();
                    self.follow_interfaces(interfaces);
                }
                Ok(()) = updates.needs_fallback.changed() => {
                    self.fallback.is_needed = *updates.needs_fallback.borrow_and_update();
                    self.check_at = Some(self.now());
                }
                Ok(()) = options.host.changed() => {
                    self.conditions_at.get_or_insert(self.epoch.elapsed() + CONDITION_DELAY);
                }
                Ok(()) = options.failing_locally.changed() => {
                    self.faults.failing_locally = options.failing_locally.borrow_and_update().clone();
                    self.publish_unserved();
                }
                Some(test) = updates.tests.recv() => self.path_tested(&test),
                Some(asked_at) = OptionFuture::from(confirmation.as_mut()) => {
                    confirmation = None;
                    asked_at.into_iter().for_each(|asked_at| self.confirm(asked_at));
                }
                received = self.sockets.receive() => match received {
                    Ok(frame) => self.answer(frame),
                    Err(error) => drop(self.announce_errors.record(Err(error))),
                },
                () = timer.sleep_until((self.epoch + wake_at.unwrap_or_default()).into()), if wake_at.is_some() => {
                    if ask_at.is_some_and(|at| at <= self.now()) {
                        confirmation = Some(self.ask_for_confirmation());
                    }
                }
            }
        }
        // The last change before an orderly stop takes the addresses away from this node.
        self.read_view(false);
        self.export_errors.record(self.export.flush());
    }

    fn now(&self) -> Duration {
        self.epoch.elapsed()
    }

    /// Returns the time. If the process has not run for a while, first puts in doubt what it knew before.
    fn wake(&mut self) -> Duration {
        let (now, wall_time) = (self.now(), SystemTime::now());
        let (last, last_wall_time) = std::mem::replace(&mut self.woke_at, (now, wall_time));
        let was_suspended =
            wall_time.duration_since(last_wall_time).is_ok_and(|passed| passed > now - last + SUSPENSION);
        if self.responder.wake(now, was_suspended) {
            self.stale_until = now + STALE_PERIOD;
            self.pending.values_mut().for_each(|pending| pending.is_fresh = false);
        }
        now
    }

    /// Takes the changes of the view. Returns `false` if there is no view.
    fn read_view(&mut self, is_fresh: bool) -> bool {
        let Self { assignments, draining, view, context: Context { shared, node_name, .. }, .. } = self;
        let servers = shared.cluster().servers;
        let taken = view.take(|view, touched| {
            let changes = assignments.update(view, &touched);
            draining.update(view, &touched, node_name, |service| assignments.has_service(service));
            (view.revision, changes, (touched.all || touched.nodes).then(|| other_hosts(view, node_name, &servers)))
        });
        let Some((revision, changes, hosts)) = taken else { return false };
        if let Some(hosts) = hosts.filter(|hosts| *hosts != self.hosts) {
            self.hosts = hosts.clone();
            self.responder.set_hosts(hosts);
        }
        for ip in &changes.addresses {
            self.follow_assignment(*ip, Pending { revision, is_fresh });
        }
        self.context.link.set_owns_addresses(!self.assigned.is_empty());
        let is_first = !std::mem::replace(&mut self.has_view, true);
        if is_first {
            self.check_at = Some(self.now());
        }
        // Not waiting for the data plane: in IPVS mode the kernel answers ARP as soon as that has added its route.
        if is_first
            || changes.ports
            || self.outputs.filter.borrow().as_ref().is_some_and(|old| old.handoffs != self.handoffs())
        {
            self.publish_filter();
        }
        if !changes.addresses.is_empty() {
            self.publish_unserved();
        }
        if self.assignments.iter().next().is_none() {
            self.responder.forget_segments();
        }
        true
    }

    /// Gives up an address at once, but takes it on only when its rules are in the kernel.
    fn follow_assignment(&mut self, ip: IpAddr, pending: Pending) {
        let (assignment, own) = (self.assignments.get(ip), &self.context.node_name);
        let is_assigned = assignment.is_some_and(|assignment| assignment.nodes.contains(own));
        let is_successor = assignment.is_some_and(|assignment| assignment.successors.contains(own));
        let is_routed = assignment.is_some_and(|assignment| assignment.routed);
        let is_new_successor = is_successor && !self.responder.has_role(ip);
        if is_routed || !(is_assigned || is_new_successor) {
            self.responder.assign(self.epoch.elapsed(), ip, assignment, pending.is_fresh);
        }
        // A pending address may have a route from an earlier run.
        if !(is_assigned && is_routed) && (self.pending.remove(&ip).is_some() || self.export.contains(ip)) {
            self.export.set(ip, false);
        }
        if is_assigned || is_new_successor {
            self.pending.insert(ip, pending);
        }
        if is_assigned {
            self.assigned.insert(ip);
        } else {
            self.assigned.remove(&ip);
        }
    }

    /// Starts to announce, watch or export the addresses whose rules are in the kernel.
    fn activate_programmed(&mut self, installed: &watch::Receiver<Option<Arc<Inputs>>>) {
        if self.pending.is_empty() {
            return;
        }
        let (applied, now) = (self.context.progress.borrow().applied, self.now());
        let (wanted, installed) = (self.outputs.filter.borrow().clone(), installed.borrow().clone());
        let handoff = |inputs: &Option<Arc<Inputs>>, ip: &IpAddr| inputs.as_ref()?.handoffs.get(ip).cloned();
        let is_ready =
            |(ip, new): &(IpAddr, Pending)| new.revision <= applied && handoff(&wanted, ip) == handoff(&installed, ip);
        let (ready, waiting) = std::mem::take(&mut self.pending).into_iter().partition(is_ready);
        self.pending = waiting;
        for (ip, Pending { is_fresh, .. }) in ready {
            match self.assignments.get(ip) {
                Some(assignment) if assignment.routed => self.export.set(ip, true),
                assignment => self.responder.assign(now, ip, assignment, is_fresh),
            }
        }
    }

    /// Brings the sockets and routes up to date, and sends the packets that are due.
    fn apply_changes(&mut self) {
        let now = self.now();
        let is_check_due = self.check_at.take_if(|at| *at <= now).is_some();
        if is_check_due {
            let stand_in = self.fallback.apply(self.responder.interfaces(), &self.assignments, &self.context.shared);
            self.responder.set_stand_in(stand_in);
        }
        for echo in self.echoes.receive() {
            self.responder.receive_echo(now, echo.address);
        }
        let (output, has_changed) = (self.responder.poll(now), self.responder.take_changed());
        if has_changed || (is_check_due && self.sockets_failed) {
            self.follow_responder();
        }
        output.frames.iter().for_each(|frame| self.send(frame));
        for address in output.echoes {
            // ARP or NDP follows an echo request that is not answered.
            let _ = self.echoes.send(Echo { address, sequence: 0 });
        }
        self.reports.send(now, has_changed, &self.responder, &self.context.link);
        self.responder.take_transitions().iter().for_each(reports::log_transition);
        let mut is_exported = self.export_errors.record(self.export.flush());
        if is_check_due {
            // A restart must not withdraw a route while the data plane is still being checked.
            let may_stay =
                |ip| self.pending.contains_key(&ip) && self.assignments.get(ip).is_some_and(|new| new.routed);
            is_exported = self.export_errors.record(self.export.reconcile(may_stay));
        }
        if self.sockets_failed || !is_exported || self.export.count() > 0 || self.fallback.is_needed == Some(true) {
            self.check_at.get_or_insert(now + CHECK_INTERVAL);
        }
        reports::publish_count("exported", self.export.count());
    }

    /// Updates everything that is derived from the responder's addresses.
    fn follow_responder(&mut self) {
        let attachments = Vec::from_iter(self.responder.attachments());
        if attachments != self.listening || self.sockets_failed {
            self.sockets_failed = !self.announce_errors.record(self.sockets.listen(&attachments));
            self.listening = attachments;
        }
        self.needs_confirmation = self.responder.ownerships().any(Ownership::needs_confirmation);
        let watched = self.responder.watched();
        self.outputs.watched.send_if_modified(|old| std::mem::replace(old, watched) != *old);
        if self.faults.isolated != *self.responder.isolated() {
            reports::log_isolation(&self.faults.isolated, &self.responder);
            self.faults.isolated = self.responder.isolated().clone();
            self.publish_unserved();
        }
        reports::publish_counts(&self.responder);
    }

    fn answer(&mut self, first: (u32, Vec<u8>)) {
        let more = std::iter::from_fn(|| self.sockets.receive().now_or_never()?.ok());
        let frames: Vec<_> = std::iter::once(first).chain(more).take(MAX_BATCH).collect();
        let now = self.wake();
        self.responder.receive(now, &frames).iter().for_each(|reply| self.send(reply));
    }

    fn send(&mut self, frame: &Frame) {
        if self.announce_errors.record(self.sockets.send(frame)) {
            metrics::counter!("fairlead_agent_address_packets_total", "type" => frame.kind).increment(1);
        }
    }

    fn path_tested(&mut self, test: &AddressTest) {
        let (now, tested_at) = (self.wake(), test.tested_at.saturating_duration_since(self.epoch.into_std()));
        if test.has_passed {
            self.responder.path_passed(test.address);
        } else {
            self.responder.path_failed(now, test.address, &test.holder, tested_at);
        }
    }

    /// Called whenever the stream starts or ends, because an end and the next start may be seen as one change.
    fn doubt_view(&mut self) {
        let now = self.now();
        self.pending.values_mut().for_each(|pending| pending.is_fresh = false);
        self.responder.modify_all(|ownership| ownership.disconnected(now));
    }

    /// Returns a future of the time of the request, which is `None` if no server confirms the view.
    fn ask_for_confirmation(&mut self) -> BoxFuture<'static, Option<Duration>> {
        let (link, asked_at) = (self.context.link.clone(), self.now());
        self.confirm_after = asked_at + CONFIRM_INTERVAL;
        Box::pin(async move { link.confirm_view().await.then_some(asked_at) })
    }

    fn confirm(&mut self, asked_at: Duration) {
        let now = self.wake();
        // The confirmed view may have taken addresses away.
        if self.read_view(asked_at >= self.stale_until.saturating_sub(STALE_PERIOD)) {
            self.responder.modify_all(|ownership| ownership.confirmed(now, asked_at));
        }
    }

    fn follow_interfaces(&mut self, interfaces: Interfaces) {
        let (now, report) = (self.wake(), interfaces.report());
        self.responder.set_interfaces(now, interfaces);
        self.outputs.support.send_if_modified(|old| std::mem::replace(&mut old.interfaces, report) != old.interfaces);
        if self.has_view {
            self.publish_filter();
        }
    }

    /// Takes over the node's failing conditions once they have lasted for [`CONDITION_DELAY`].
    fn read_conditions(&mut self, host: &watch::Receiver<HostReport>) {
        let now = self.now();
        if self.conditions_at.take_if(|at| *at <= now).is_some() {
            self.faults.conditions = failing_conditions(&host.borrow());
            self.publish_unserved();
        }
    }

    fn publish_unserved(&mut self) {
        let (services, addresses) = self.faults.unserved(&self.assignments, self.responder.interfaces());
        self.responder.set_unserved(addresses);
        let services: Vec<String> = services.into_iter().take(MAX_SERVICES).collect();
        let replace = |old: &mut FailoverSupport| {
            std::mem::replace(&mut old.unserved_services, services) != old.unserved_services
        };
        self.outputs.support.send_if_modified(replace);
    }

    fn handoffs(&self) -> BTreeMap<IpAddr, NextHop> {
        let next_hop = |(ip, node): (IpAddr, &str)| {
            let (interfaces, (_, addresses)) = (self.responder.interfaces(), self.hosts.nodes.get(&NodeId::new(node))?);
            let attachments = interfaces.select(ip, &self.assignments.get(ip)?.interfaces);
            attachments.iter().find_map(|attached| {
                let is_on_link =
                    |own: &&IpAddr| own.is_ipv6() == ip.is_ipv6() && interfaces.is_on_link(attached.index, **own);
                let interface = interfaces.name(attached.index)?.to_owned();
                Some((ip, NextHop { address: *addresses.iter().find(is_on_link)?, interface }))
            })
        };
        self.draining.former_owners().filter_map(next_hop).collect()
    }

    fn publish_filter(&self) {
        let interfaces = self.responder.interfaces();
        let (own, is_ipvs) = (interfaces.addresses(), self.context.mode == "ipvs");
        let inputs = Some(Arc::new(Inputs {
            addresses: self.assignments.ports().filter(|(ip, _)| !own.contains(ip)).collect(),
            translates: !is_ipvs,
            has_local_routes: is_ipvs || interfaces.has_ipvs_device,
            primary_addresses: interfaces.primary_addresses(),
            handoffs: self.handoffs(),
        }));
        self.outputs.filter.send_if_modified(|old| std::mem::replace(old, inputs) != *old);
    }
}

fn other_hosts(view: &NodeView, own: &str, servers: &[SocketAddr]) -> Hosts {
    let others = view.nodes.values().filter(|node| node.name != own).map(|node| {
        let addresses = node.addresses.iter().filter_map(|address| address.parse().ok());
        (NodeId::new(&node.name), (node.name.clone(), addresses.collect()))
    });
    Hosts { nodes: others.collect(), servers: servers.iter().map(SocketAddr::ip).collect() }
}
