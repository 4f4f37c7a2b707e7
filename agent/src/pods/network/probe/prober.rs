//! Runs the rounds, and answers other nodes' probes in between.

use super::callback::{Channel, Message};
use super::health::Health;
use super::round::{Response, Round};
use super::station::{self, Heard, Station};
use super::transport::{Outcome, Target};
use super::{Applied, Context, catcher};
use crate::packet::echo::EchoSockets;
use crate::plan::Family;
use crate::plan::internal::EndpointState;
use crate::pods::network::plan::{Intent, Plan, Tunnel};
use crate::runtime::last_error::LastError;
use fairlead_proto::v1::{HostCondition, HostConditionState};
use fairlead_proto::view::{NodeView, ServiceView};
use futures::future::{OptionFuture, select_all};
use ipnet::IpNet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The interval between rounds while all is well.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between rounds until a probe has passed, after one has failed, and after a change.
const RETEST_INTERVAL: Duration = Duration::from_secs(1);
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A container gets its address a moment after its port appears. The station looks again this often, this many times.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);
const RECHECKS: u32 = 6;
/// The most requests for a call that are answered between two rounds. Every node makes two in that time.
const MAX_CALLS: u32 = 256;
/// The number of Services to which a round sends a probe in each family, and how many it considers for that.
const SERVICES_PER_ROUND: usize = 3;
const SERVICES_CONSIDERED: usize = 64;
/// Addresses of the AS112 sink (RFC 7534), which stand for any outside machine. No probe gets there. Those for
/// documentation would not do, because many firewalls block them.
pub(super) const OUTSIDE: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 175, 48, 74)), IpAddr::V6(Ipv6Addr::new(0x2620, 0x4f, 0x8000, 0, 0, 0, 0, 0x74))];
/// The port that a firewall for outbound traffic is most likely to allow.
pub(super) const OUTSIDE_PORT: u16 = 443;
/// Below the ports that the kernel chooses for the host's own connections.
const SOURCE_PORTS: Range<u16> = 20_000..30_000;

/// What the results of probes hold for. They say nothing about another transport or size.
#[derive(Clone, Copy, PartialEq)]
struct Transport {
    tunnel: Tunnel,
    path_mtu: u32,
}

pub(super) struct Prober {
    context: Context,
    applied: Applied,
    /// Whether `applied` has changed since the last round began.
    has_changed: bool,
    health: Health,
    /// It exists while the bridge has containers.
    station: Option<Station>,
    station_error: LastError,
    channels: Vec<Channel>,
    round: Round,
    calls: u32,
    /// When the station next checks that no container has its address, and how many more checks follow.
    recheck: Option<(Instant, u32)>,
}

impl Prober {
    pub fn new(mut context: Context) -> Self {
        let applied = context.applied.borrow_and_update().clone();
        Self {
            context,
            applied,
            has_changed: false,
            health: Health::default(),
            station: None,
            station_error: LastError::default(),
            channels: Vec::new(),
            round: Round::default(),
            calls: 0,
            recheck: None,
        }
    }

    /// Runs until the node is no longer part of the network.
    pub async fn run(mut self) {
        let mut measured = None;
        loop {
            let intent = self.applied.intent.clone();
            let Intent::On(plan) = &*intent else { return };
            let transport = Some(Transport { tunnel: plan.tunnel, path_mtu: plan.path_mtu });
            if measured != transport {
                measured = transport;
                self.health = Health::default();
            }
            self.has_changed = false;
            self.calls = 0;
            self.open_channels(plan);
            self.sync_station();
            self.test(plan).await;
            let silent = self.context.shared.hosts().verdicts().borrow().silent.clone();
            self.health.are_all_hosts_silent = plan.peers.keys().all(|peer| silent.contains(peer));
            let condition = more_important(self.applied.problem.clone(), self.health.condition(plan));
            self.context.reporter.set_conditions(vec![condition]);

            // This pause ignores changes, because many nodes that join at once must not cause as many rounds.
            let ended = Instant::now();
            while self.serve_until(ended + RETEST_INTERVAL).await {}
            let is_in_doubt = self.health.is_in_doubt(plan);
            while !is_in_doubt && !self.has_changed && self.serve_until(ended + PROBE_INTERVAL).await {}
        }
    }

    fn open_channels(&mut self, plan: &Plan) {
        let addresses: Vec<IpAddr> = plan.cidrs.iter().map(IpNet::network).collect();
        self.channels.retain(|channel| addresses.contains(&channel.address));
        for address in addresses {
            if self.channels.iter().all(|channel| channel.address != address) {
                // This fails while the tunnel lacks the address, which the installer reports.
                self.channels.extend(Channel::open(address).ok());
            }
        }
    }

    fn channel_to(&self, ip: IpAddr) -> Option<&Channel> {
        self.channels.iter().find(|channel| channel.address.is_ipv4() == ip.is_ipv4())
    }

    fn sync_station(&mut self) {
        let synced = self.try_sync_station();
        if let Some(error) = self.station_error.update(&synced) {
            tracing::warn!(error, "cannot send probes from the pod network's bridge");
        }
        // A lease that has ended must not count as a test that failed.
        let leases = self.station.as_ref().map(|station| station.leases.as_slice()).unwrap_or_default();
        if self.round.leases != leases {
            self.round = Round::default();
        }
    }

    fn try_sync_station(&mut self) -> io::Result<()> {
        let previous = self.station.take();
        let is_wanted = self.context.options.probes.from_bridge;
        let Some(bridge) = self.applied.bridge.as_ref().filter(|bridge| is_wanted && !bridge.ports.is_empty()) else {
            return station::remove_link();
        };
        if let Some(mut station) = previous
            && station.update(bridge)?
        {
            self.station = Some(station);
            return Ok(());
        }
        self.station = Some(Station::attach(bridge)?);
        Ok(())
    }

    /// Runs one round, for up to [`REPLY_TIMEOUT`], and records its results.
    async fn test(&mut self, plan: &Plan) {
        let names = self.health.next_nodes(plan, &self.context.options.node);
        let targets: Vec<Target> =
            names.into_iter().zip(0..).map(|(name, number)| Target::new(plan, name, number)).collect();
        let mut sockets = EchoSockets::new();
        for target in &targets {
            target.send_requests(&mut sockets);
        }
        self.round = self.station.as_ref().map(|station| self.send_from(station, &targets)).unwrap_or_default();

        let deadline = Instant::now() + REPLY_TIMEOUT;
        let mut replies = Vec::new();
        // Reading these would return those of the last round too.
        let earlier = std::mem::take(&mut self.round.caught);
        while Instant::now() < deadline {
            let poll_at = Instant::now() + POLL_INTERVAL;
            while self.serve_until(poll_at).await {}
            replies.extend(sockets.receive());
            self.read_caught(&earlier);
            if self.round.is_complete() && targets.iter().all(|target| target.outcome(&replies) == Outcome::Passed) {
                break;
            }
        }

        let round = std::mem::take(&mut self.round);
        let has_responded =
            |target: &&Target| round.responses().any(|(ip, _)| target.tunnel_addresses().any(|it| it == ip));
        let witnesses = targets.iter().filter(has_responded).map(|target| target.name.clone()).collect();
        self.health.record_ways(&round.results(), witnesses);
        for target in targets {
            let has_lost_pods = target.tunnel_addresses().any(|ip| round.has_lost_station(ip));
            let outcome = target.outcome(&replies).max(if has_lost_pods { Outcome::PodsLost } else { Outcome::Passed });
            self.health.record(target.name, outcome);
        }
    }

    /// Sends the probes with which a round begins. Its `caught` has what the catcher held before.
    fn send_from(&self, station: &Station, targets: &[Target]) -> Round {
        let mut round = Round { leases: station.leases.clone(), ..Round::default() };
        for lease in &station.leases {
            station.ask_for_gateway(*lease);
            let family = Family::from_ip(lease.address);
            // Without the catcher, the probes would go on. The installer reports or repairs that.
            let Ok(earlier) = catcher::read(family) else { continue };
            round.caught.extend(earlier);
            let node = &self.context.options.node;
            for cluster_ip in self.context.shared.with_view(|view| choose_cluster_ips(view, node, family)) {
                let source_port = rand::random_range(SOURCE_PORTS);
                station.send_syn_to_catcher(cluster_ip, source_port);
                round.cluster_ips.push((cluster_ip, source_port));
            }
            if let Some(outside) = self.outside_address(family) {
                station.send_syn_to_catcher(SocketAddr::new(outside, OUTSIDE_PORT), rand::random_range(SOURCE_PORTS));
                round.outside.push(outside);
            }
        }
        for tunnel in targets.iter().flat_map(Target::tunnel_addresses) {
            if let Some((channel, lease)) = self.channel_to(tunnel).zip(station.lease_for(tunnel)) {
                channel.send(tunnel, Message::Request { station: lease.address });
                round.asked.insert(tunnel, None);
            }
        }
        round
    }

    /// Returns the address that stands for outside networks, if the host itself has a route there.
    fn outside_address(&self, family: Family) -> Option<IpAddr> {
        let address = OUTSIDE.into_iter().find(|ip| Family::from_ip(*ip) == family)?;
        let is_routed = self.context.network.borrow().route_to(address.into()).is_some_and(|route| route.delivers);
        (is_routed && self.context.options.probes.outbound).then_some(address)
    }

    fn read_caught(&mut self, earlier: &[catcher::Caught]) {
        let families = self.round.leases.iter().map(|lease| Family::from_ip(lease.address));
        let caught = families.filter_map(|family| catcher::read(family).ok()).flatten();
        self.round.caught = caught.filter(|probe| !earlier.contains(probe)).collect();
    }

    /// Handles one packet or change. Returns `false` if the deadline has come instead.
    async fn serve_until(&mut self, deadline: Instant) -> bool {
        let messages = self.channels.iter().map(|channel| Box::pin(channel.receive()));
        let message = OptionFuture::from((!self.channels.is_empty()).then(|| select_all(messages)));
        let event = tokio::select! {
            // A flood of packets must not keep the deadline from being noticed.
            biased;
            () = sleep_until(deadline) => return false,
            Ok(()) = self.context.applied.changed() => Event::Applied,
            Some(()) = OptionFuture::from(self.recheck.map(|(at, _)| sleep_until(at))) => Event::Recheck,
            Some(heard) = OptionFuture::from(self.station.as_ref().map(Station::receive)) => Event::Frame(heard),
            Some(((sender, message), ..)) = message => Event::Message(sender, message),
        };
        match event {
            Event::Applied => {
                self.applied = self.context.applied.borrow_and_update().clone();
                self.has_changed = true;
                self.sync_station();
                self.recheck = Some((Instant::now() + RECHECK_INTERVAL, RECHECKS));
            }
            Event::Recheck => {
                self.sync_station();
                let left = self.recheck.and_then(|(_, left)| left.checked_sub(1));
                self.recheck = left.map(|left| (Instant::now() + RECHECK_INTERVAL, left));
            }
            Event::Frame(Ok(heard)) if !self.round.leases.is_empty() && !self.round.heard.contains(&heard) => {
                self.round.heard.push(heard);
            }
            // An error means that the link is down. The next round attaches it again.
            Event::Frame(_) => {}
            Event::Message(sender, Message::Request { station }) => self.call_back(sender, station),
            Event::Message(sender, Message::Response { has_called, station }) => {
                self.follow_up(sender, Response { has_called, station });
            }
        }
        true
    }

    /// Returns whether `tunnel` is the first address of another node's range that also contains `ip`.
    fn is_in_range_of(&self, tunnel: IpAddr, ip: IpAddr) -> bool {
        let Intent::On(plan) = &*self.applied.intent else { return false };
        plan.routes.keys().any(|range| range.network() == tunnel && range.contains(&ip))
    }

    fn call_back(&mut self, sender: IpAddr, station: IpAddr) {
        if self.calls >= MAX_CALLS || !self.is_in_range_of(sender, station) {
            return;
        }
        self.calls += 1;
        let Some(channel) = self.channel_to(sender) else { return };
        let has_called = channel.call(station, rand::random_range(SOURCE_PORTS)).is_ok();
        let own =
            self.station.as_ref().and_then(|own| own.lease_for(sender)).filter(|_| !self.health.has_own_failure());
        channel.send(sender, Message::Response { has_called, station: own.map(|lease| lease.address) });
    }

    /// Sends the station's probes to a node that has responded, and so is known to answer them.
    fn follow_up(&mut self, sender: IpAddr, mut response: Response) {
        response.station = response.station.filter(|station| self.is_in_range_of(sender, *station));
        let Some((station, awaited @ None)) = self.station.as_ref().zip(self.round.asked.get_mut(&sender)) else {
            return;
        };
        *awaited = Some(response);
        for destination in response.station.into_iter().chain([sender]) {
            station.send_syn(destination, rand::random_range(SOURCE_PORTS));
        }
    }
}

enum Event {
    Applied,
    Recheck,
    Frame(io::Result<Heard>),
    Message(IpAddr, Message),
}

/// Returns the addresses of a few Services that this node should lead to an endpoint. Pure.
fn choose_cluster_ips(view: &NodeView, node: &str, family: Family) -> Vec<SocketAddr> {
    let services = view.services.values().take(SERVICES_CONSIDERED);
    services.filter_map(|service| served_cluster_ip(service, node, family)).take(SERVICES_PER_ROUND).collect()
}

fn served_cluster_ip(service: &ServiceView, node: &str, family: Family) -> Option<SocketAddr> {
    let item = service.item();
    let in_family = |text: &String| text.parse().ok().filter(|ip| Family::from_ip(*ip) == family);
    let cluster_ip = item.cluster_ips.iter().find_map(in_family)?;
    let port = item.ports.iter().find(|port| matches!(port.protocol.as_str(), "" | "TCP"))?;
    let mut endpoints = service.endpoints.values().take(SERVICES_CONSIDERED);
    let is_served = endpoints.any(|endpoint| {
        let is_usable =
            EndpointState::of(&endpoint).is_available() && (!item.internal_local || endpoint.node_name == node);
        let is_routable = in_family(&endpoint.address).is_some_and(|ip: IpAddr| !ip.is_loopback());
        is_usable && is_routable && endpoint.ports.iter().any(|own| own.name == port.name)
    });
    is_served.then_some(SocketAddr::new(cluster_ip, u16::try_from(port.port).ok()?))
}

/// Chooses the condition to publish. A failure of the sync comes first, because it explains why probes fail. A mere
/// warning must not hide that they do.
fn more_important(problem: Option<HostCondition>, probed: HostCondition) -> HostCondition {
    match problem {
        Some(problem) if problem.state() == HostConditionState::Failing => problem,
        Some(warning) if probed.state() == HostConditionState::Ok => warning,
        _ => probed,
    }
}
