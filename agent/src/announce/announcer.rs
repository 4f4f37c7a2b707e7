//! The event loop that feeds the view, the interfaces and the servers' confirmations to the responder and the routes.

use crate::announce::Context;
use crate::announce::assignments::Assignments;
use crate::announce::errors::ErrorLog;
use crate::announce::fallback::Fallback;
use crate::announce::filter_rules::Inputs;
use crate::announce::interfaces::Interfaces;
use crate::announce::ownership::{Ownership, State};
use crate::announce::responder::{Frame, Responder};
use crate::announce::routes::Export;
use crate::announce::sockets::Sockets;
use fairlead_proto::v1::FailoverSupport;
use futures::future::{BoxFuture, OptionFuture};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Minimum time between two requests to confirm the view.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(200);
/// Interval for checking the exported routes and the ARP settings, and for retrying what has failed.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Upper bound of the random part of the probe interval.
const MAX_JITTER_MS: u64 = 250;

/// An address that the view assigns to this node, but whose rules may not be in the kernel yet.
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
}

/// Announces and exports this node's addresses.
pub struct Announcer {
    context: Context,
    outputs: Outputs,
    epoch: Instant,
    interfaces: Interfaces,
    assignments: Assignments,
    /// Whether a view has been read. Until then, whatever an earlier run has left in the kernel stays.
    has_view: bool,
    /// The addresses that the view assigns to this node.
    assigned: BTreeSet<IpAddr>,
    pending: BTreeMap<IpAddr, Pending>,
    responder: Responder,
    sockets: Sockets,
    export: Export,
    fallback: Fallback,
    /// When to check the routes, the ARP settings and the sockets next.
    check_at: Option<Duration>,
    sockets_failed: bool,
    /// When a confirmation may be requested next.
    confirm_after: Duration,
    announce_errors: ErrorLog,
    export_errors: ErrorLog,
}

impl Announcer {
    /// Creates an announcer that owns nothing.
    pub fn new(context: Context, interfaces: Interfaces, outputs: Outputs) -> Self {
        for kind in ["reply", "announcement", "probe"] {
            metrics::counter!("fairlead_agent_address_packets_total", "type" => kind).increment(0);
        }
        metrics::counter!("fairlead_agent_address_conflicts_total").increment(0);
        let announcer = Self {
            export: Export::new(context.export_table),
            fallback: Fallback::load(&context.state_dir),
            context,
            outputs,
            epoch: Instant::now(),
            interfaces,
            assignments: Assignments::default(),
            has_view: false,
            assigned: BTreeSet::new(),
            pending: BTreeMap::new(),
            responder: Responder::new(Duration::from_millis(rand::random_range(0..MAX_JITTER_MS))),
            sockets: Sockets::default(),
            check_at: None,
            sockets_failed: false,
            confirm_after: Duration::ZERO,
            announce_errors: ErrorLog::new("announce", "cannot send or receive ARP and NDP for LoadBalancer addresses"),
            export_errors: ErrorLog::new("export", "cannot export routes for LoadBalancer addresses"),
        };
        announcer.publish_counts();
        announcer
    }

    /// Runs until cancelled. Exported routes stay in the kernel afterwards.
    pub async fn run(
        mut self,
        mut interfaces: watch::Receiver<Interfaces>,
        mut needs_fallback: watch::Receiver<Option<bool>>,
        cancel: &CancellationToken,
    ) {
        let (mut versions, mut progress) = (self.context.shared.subscribe(), self.context.progress.clone());
        let mut connected = self.context.link.connected();
        let mut confirmation: Option<BoxFuture<'static, Option<Duration>>> = None;
        self.read_view(false);
        loop {
            self.activate_programmed();
            self.apply_changes();
            let may_ask = confirmation.is_none() && self.responder.needs_confirmation() && *connected.borrow();
            let ask_at = may_ask.then_some(self.confirm_after);
            let wake_at = [self.responder.next_due(), self.check_at, ask_at].into_iter().flatten().min();
            tokio::select! {
                () = cancel.cancelled() => break,
                Ok(()) = versions.changed() => {
                    // A stream that has ended or started meanwhile is dealt with below, and may have brought old news.
                    let is_fresh = *connected.borrow() && !connected.has_changed().unwrap_or(true);
                    self.read_view(is_fresh);
                }
                Ok(()) = progress.changed(), if !self.pending.is_empty() => {}
                Ok(()) = connected.changed() => self.doubt_view(),
                Ok(()) = interfaces.changed() => {
                    let interfaces = interfaces.borrow_and_update().clone();
                    self.follow_interfaces(interfaces);
                }
                Ok(()) = needs_fallback.changed() => {
                    self.fallback.is_needed = *needs_fallback.borrow_and_update();
                    self.check_at = Some(self.now());
                }
                Some(asked_at) = OptionFuture::from(confirmation.as_mut()) => {
                    confirmation = None;
                    asked_at.into_iter().for_each(|asked_at| self.confirm(asked_at));
                }
                received = self.sockets.receive() => match received {
                    Ok((interface, frame)) => self.answer(interface, &frame),
                    Err(error) => drop(self.announce_errors.record(Err(error))),
                },
                () = tokio::time::sleep_until(self.epoch + wake_at.unwrap_or_default()), if wake_at.is_some() => {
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

    /// Takes the changes of the view. Returns `false` if there is no view.
    fn read_view(&mut self, is_fresh: bool) -> bool {
        let assignments = &mut self.assignments;
        let taken =
            self.context.shared.take_for_announcer(|view, touched| (view.revision, assignments.update(view, &touched)));
        let Some((revision, changes)) = taken else { return false };
        let now = self.now();
        for ip in changes.addresses {
            let assignment = self.assignments.get(ip);
            let is_assigned = assignment.is_some_and(|assignment| assignment.nodes.contains(&self.context.node_name));
            let is_routed = assignment.is_some_and(|assignment| assignment.routed);
            if !is_assigned || is_routed {
                let has_successor = !is_routed && assignment.is_some_and(|assignment| !assignment.nodes.is_empty());
                self.responder.unassign(now, ip, has_successor);
            }
            // A pending address may have a route from an earlier run.
            if !(is_assigned && is_routed) && (self.pending.remove(&ip).is_some() || self.export.contains(ip)) {
                self.export.set(ip, false);
            }
            if is_assigned {
                self.assigned.insert(ip);
                self.pending.insert(ip, Pending { revision, is_fresh });
            } else {
                self.assigned.remove(&ip);
            }
        }
        self.context.link.set_owns_addresses(!self.assigned.is_empty());
        let is_first = !std::mem::replace(&mut self.has_view, true);
        if is_first {
            self.check_at = Some(now);
        }
        // Not waiting for the data plane: in IPVS mode the kernel answers ARP as soon as that has added its route.
        if is_first || changes.ports {
            self.publish_filter();
        }
        true
    }

    /// Starts to announce or export the addresses whose rules are in the kernel.
    fn activate_programmed(&mut self) {
        if self.pending.is_empty() {
            return;
        }
        let (applied, now) = (self.context.progress.borrow().applied, self.now());
        let (ready, waiting) =
            std::mem::take(&mut self.pending).into_iter().partition(|(_, new)| new.revision <= applied);
        self.pending = waiting;
        for (ip, Pending { is_fresh, .. }) in ready {
            match self.assignments.get(ip) {
                Some(assignment) if assignment.routed => self.export.set(ip, true),
                Some(assignment) => {
                    self.responder.assign(ip, Ownership::new(now, is_fresh), &assignment.interfaces, &self.interfaces);
                }
                None => {}
            }
        }
    }

    /// Brings the sockets and routes up to date, and sends the frames that are due.
    fn apply_changes(&mut self) {
        let now = self.now();
        let is_check_due = self.check_at.take_if(|at| *at <= now).is_some();
        if is_check_due {
            self.responder.set_stand_in(self.fallback.apply(&self.interfaces, &self.assignments, &self.context.shared));
        }
        if self.responder.take_attachments_changed() || (is_check_due && self.sockets_failed) {
            let listening = self.sockets.listen(&Vec::from_iter(self.responder.attachments()));
            self.sockets_failed = !self.announce_errors.record(listening);
        }
        for frame in self.responder.poll(now, &self.interfaces) {
            self.send(&frame);
        }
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
        for (ip, state) in self.responder.take_transitions() {
            log_transition(ip, state);
        }
        self.publish_counts();
    }

    fn answer(&mut self, interface: u32, frame: &[u8]) {
        if let Some(reply) = self.responder.receive(self.now(), interface, frame, &self.interfaces) {
            self.send(&reply);
        }
    }

    fn send(&mut self, frame: &Frame) {
        if self.announce_errors.record(self.sockets.send(frame)) {
            metrics::counter!("fairlead_agent_address_packets_total", "type" => frame.kind).increment(1);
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
        // The confirmed view may have taken addresses away.
        if self.read_view(true) {
            let now = self.now();
            self.responder.modify_all(|ownership| ownership.confirmed(now, asked_at));
        }
    }

    fn follow_interfaces(&mut self, interfaces: Interfaces) {
        self.interfaces = interfaces;
        self.responder.follow_interfaces(self.now(), &self.interfaces);
        let report = self.interfaces.report();
        self.outputs.support.send_if_modified(|old| std::mem::replace(&mut old.interfaces, report) != old.interfaces);
        if self.has_view {
            self.publish_filter();
        }
    }

    fn publish_filter(&self) {
        let (own, is_ipvs) = (self.interfaces.addresses(), self.context.mode == "ipvs");
        let inputs = Some(Arc::new(Inputs {
            addresses: self.assignments.ports().filter(|(ip, _)| !own.contains(ip)).collect(),
            translates: !is_ipvs,
            has_local_routes: is_ipvs || self.interfaces.has_ipvs_device,
            primary_addresses: self.interfaces.primary_addresses(),
        }));
        self.outputs.filter.send_if_modified(|old| std::mem::replace(old, inputs) != *old);
    }

    fn publish_counts(&self) {
        let count = |state| self.responder.count(state);
        for (state, count) in [
            ("owner", count(State::Owner)),
            ("unconfirmed", count(State::Probing) + count(State::Unconfirmed)),
            ("yielded", count(State::Yielded)),
            ("handing_over", count(State::HandingOver)),
            ("exported", self.export.count()),
        ] {
            metrics::gauge!("fairlead_agent_addresses", "state" => state).set(u32::try_from(count).unwrap_or(u32::MAX));
        }
    }
}

fn log_transition(address: IpAddr, state: State) {
    match state {
        State::Owner => tracing::info!(%address, "announcing LoadBalancer address"),
        State::Released => tracing::info!(%address, "stopped answering for LoadBalancer address"),
        State::Unconfirmed => {
            tracing::info!(%address, "answering for LoadBalancer address until a server is reachable")
        }
        State::Yielded => {
            metrics::counter!("fairlead_agent_address_conflicts_total").increment(1);
            tracing::warn!(%address, "another host claims this LoadBalancer address; yielding until a server confirms the owner");
        }
        State::Probing | State::HandingOver => tracing::debug!(%address, ?state, "LoadBalancer address changed state"),
    }
}
