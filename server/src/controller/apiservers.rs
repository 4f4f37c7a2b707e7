//! Maintains the `kubernetes` Service in the `default` namespace, through which pods find the REST API. Its endpoints
//! are the servers.
//!
//! The leader polls every member once a second. A member that misses two polls, reports a different term or says that
//! it does not serve is removed, as kube-apiserver's lease reconciler does after 15 s. The last endpoints are never
//! removed: if no member responds, it is the leader that is cut off. Servers that run without TLS or listen only on
//! loopback are not endpoints, and with no endpoints the Service is not created.
//!
//! The Service asks nodes to reset the connections to a removed endpoint. Otherwise a watch on a dead server would stay
//! silent until the client's own timeout.
//!
//! [`plan_writes`] is pure.

use crate::machine::ranges::Cidrs;
use crate::machine::version::APPLICATIONS_VERSION;
use crate::machine::{State, derive, slices};
use crate::raft::Consensus;
use crate::raft::health::{is_serving, member_state};
use crate::raft::proposer::Proposer;
use crate::runtime::{beat, starvation};
use fairlead_proto::convert;
use fairlead_proto::internal::v1::{Put, command, put::Precondition};
use fairlead_proto::model::annotations::CLOSE_ON_UNREADY;
use fairlead_proto::model::{DEFAULT_NAMESPACE, Key};
use fairlead_proto::v1::{
    Endpoint, EndpointPort, Endpoints, IntOrString, Kind, MemberStatus, Object, ObjectMeta, Service, ServicePort,
    ServiceSpec, int_or_string,
};
use ipnet::IpNet;
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::controller::apiservers::*;

/// Name of the Service and of its Endpoints object.
pub const NAME: &str = "kubernetes";
/// Name of the Service's port.
const PORT_NAME: &str = "https";
/// The Service's port number.
const PORT_NUMBER: i32 = 443;
/// How often the members are polled.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Number of consecutive missed polls after which a member is removed.
const MAX_MISSED_POLLS: u32 = 2;
/// Number of incomplete polls in a row that are ignored because the leader itself lacked CPU time.
const MAX_STARVED_POLLS: u32 = 8;

/// Returns the first host address of `range`. The Service uses it as its ClusterIP if it is free, because the server
/// certificates include it.
#[must_use]
pub fn first_address(range: &IpNet) -> Option<IpAddr> {
    match range.network() {
        IpAddr::V4(network) => u32::from(network).checked_add(1).map(|first| IpAddr::V4(first.into())),
        IpAddr::V6(network) => u128::from(network).checked_add(1).map(|first| IpAddr::V6(first.into())),
    }
}

/// Returns the writes that make the Service exist with `servers` as its endpoints.
///
/// Returns none if it is up to date, if `servers` is empty, or if a user created a Service of that name with a
/// selector.
#[must_use]
pub fn plan_writes(state: &State, servers: &BTreeSet<SocketAddr>, uids: [String; 2]) -> Vec<Put> {
    let key = |kind: Kind| Key::new(kind, DEFAULT_NAMESPACE, NAME);
    let service = state.get(&key(Kind::Service));
    let service = service.as_ref().and_then(|object| object.as_service());
    if servers.is_empty() || service.is_some_and(derive::is_derived) {
        return Vec::new();
    }
    let [service_uid, endpoints_uid] = uids;
    let mut puts = Vec::new();
    match service {
        None => {
            let mut service = build_service(state, service_uid);
            add_reset_annotation(state, &mut service);
            puts.push(create_command(service.into()));
        }
        // It may have been created before the cluster supported the annotation.
        Some(current) => {
            let mut service = current.clone();
            add_reset_annotation(state, &mut service);
            if service != *current {
                let revision = current.metadata.as_ref().map_or(0, |metadata| metadata.revision);
                puts.push(update_command(service.into(), revision));
            }
        }
    }
    let endpoints: Vec<Endpoint> = servers.iter().map(endpoint).collect();
    match state.get(&key(Kind::Endpoints)) {
        None => {
            let metadata = metadata(endpoints_uid);
            puts.push(create_command(Endpoints { metadata: Some(metadata), endpoints, ..Endpoints::default() }.into()));
        }
        Some(current) if current.as_endpoints().is_some_and(|record| has_endpoints(record, &endpoints)) => {}
        Some(current) => {
            let metadata = Some(current.metadata().clone());
            let object = Endpoints { metadata, endpoints, ..Endpoints::default() }.into();
            puts.push(update_command(object, current.metadata().revision));
        }
    }
    puts
}

/// Returns whether `record` contains all of `endpoints`, directly or from a user's EndpointSlice, and has no other
/// direct endpoints.
fn has_endpoints(record: &Endpoints, endpoints: &[Endpoint]) -> bool {
    let has = |expected: &Endpoint| {
        record.endpoints.iter().any(|existing| existing.address == expected.address && existing.ports == expected.ports)
    };
    slices::own_endpoints(record).all(|existing| endpoints.contains(existing)) && endpoints.iter().all(has)
}

fn create_command(mut object: Object) -> Put {
    convert::default_object(&mut object);
    Put { object: Some(object.into()), precondition: Some(Precondition::Create(true)), status_only: false }
}

fn update_command(object: Object, revision: u64) -> Put {
    Put { object: Some(object.into()), precondition: Some(Precondition::ExpectRevision(revision)), status_only: false }
}

/// Turns on connection resets, unless the cluster does not support them yet or an administrator has chosen a value.
fn add_reset_annotation(state: &State, service: &mut Service) {
    if state.machine_version() >= APPLICATIONS_VERSION {
        let annotations = &mut service.metadata.get_or_insert_default().annotations;
        annotations.entry(CLOSE_ON_UNREADY.to_owned()).or_insert_with(|| "true".to_owned());
    }
}

fn metadata(uid: String) -> ObjectMeta {
    ObjectMeta { name: NAME.to_owned(), namespace: DEFAULT_NAMESPACE.to_owned(), uid, ..ObjectMeta::default() }
}

/// Builds the Service as kube-apiserver does (`pkg/controlplane/controller/kubernetesservice`).
fn build_service(state: &State, uid: String) -> Service {
    let is_free =
        |address: &IpAddr| state.service_at(*address).is_none() && state.reservations(*address).next().is_none();
    let ranges = state.settings().service_cidr.parse::<Cidrs>().ok();
    let first = ranges.and_then(|ranges| first_address(&ranges.first())).filter(is_free);
    let port = ServicePort {
        name: PORT_NAME.to_owned(),
        protocol: "TCP".to_owned(),
        port: PORT_NUMBER,
        target_port: Some(IntOrString { value: Some(int_or_string::Value::Int(7443)) }),
        ..ServicePort::default()
    };
    let labels = [("component", "apiserver"), ("provider", "kubernetes")];
    let metadata = ObjectMeta {
        labels: labels.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect(),
        ..metadata(uid)
    };
    let spec = ServiceSpec {
        ports: vec![port],
        cluster_ip: first.map(|address| address.to_string()).unwrap_or_default(),
        ..ServiceSpec::default()
    };
    Service { metadata: Some(metadata), spec: Some(spec), ..Service::default() }
}

fn endpoint(server: &SocketAddr) -> Endpoint {
    let port = EndpointPort {
        name: PORT_NAME.to_owned(),
        port: server.port().into(),
        protocol: "TCP".to_owned(),
        app_protocol: None,
    };
    Endpoint { address: server.ip().to_string(), ready: true, serving: true, ports: vec![port], ..Endpoint::default() }
}

/// Returns a member's REST API address, if pods can reach it.
fn reachable_address(status: &MemberStatus) -> Option<SocketAddr> {
    let address: SocketAddr = status.https_address.parse().ok()?;
    (!address.ip().is_loopback() && !address.ip().is_unspecified()).then_some(address)
}

/// Tracks which members responded recently, and their REST API addresses.
#[derive(Default)]
pub struct ServerTracker {
    /// Each member's address and number of consecutive missed polls.
    members: BTreeMap<u64, (SocketAddr, u32)>,
    /// The last non-empty set of addresses.
    last_addresses: BTreeSet<SocketAddr>,
    /// The number of incomplete polls in a row during which the leader lacked CPU time.
    starved_polls: u32,
}

impl ServerTracker {
    /// Returns whether a poll should be ignored, because the leader lacked CPU time and may have missed a response.
    /// Removing a healthy server would reset its connections, and make every node walk its conntrack table.
    fn excuses_poll(&mut self, responses: &BTreeMap<u64, Option<MemberStatus>>, is_starved: bool) -> bool {
        if !is_starved || responses.values().all(Option::is_some) {
            self.starved_polls = 0;
            return false;
        }
        self.starved_polls = self.starved_polls.saturating_add(1);
        self.starved_polls <= MAX_STARVED_POLLS
    }

    /// Records one poll and returns the addresses that should be endpoints.
    ///
    /// `responses` maps member IDs to their status, or to `None` if they did not respond. A response from another term,
    /// or from a member that does not serve, counts as missed.
    pub fn record_poll(&mut self, term: u64, responses: &BTreeMap<u64, Option<MemberStatus>>) -> BTreeSet<SocketAddr> {
        self.members.retain(|member, _| responses.contains_key(member));
        for (member, response) in responses {
            let response = response.as_ref().filter(|status| status.term == term && is_serving(member_state(status)));
            match (response, response.and_then(reachable_address)) {
                (_, Some(address)) => drop(self.members.insert(*member, (address, 0))),
                (Some(_), None) => drop(self.members.remove(member)),
                (None, None) => {
                    if let Some((_, misses)) = self.members.get_mut(member) {
                        *misses += 1;
                    }
                }
            }
        }
        let responsive: BTreeSet<SocketAddr> = self
            .members
            .values()
            .filter(|(_, misses)| *misses < MAX_MISSED_POLLS)
            .map(|(address, _)| *address)
            .collect();
        if !responsive.is_empty() {
            self.last_addresses = responsive;
        }
        self.last_addresses.clone()
    }
}

/// Maintains the Service while this member is the leader.
pub async fn run(
    consensus: Consensus,
    proposer: Proposer,
    own_status: impl Fn() -> MemberStatus,
    cancel: CancellationToken,
) {
    let mut tick = beat::Ticker::new(POLL_INTERVAL);
    let mut tracker = ServerTracker::default();
    let mut polls = 0_u32;
    loop {
        tokio::select! {
            () = cancel.cancelled() => return,
            () = tick.tick() => {}
        }
        let status = consensus.status();
        if !consensus.is_leader() || consensus.local_snapshot().state.settings().cluster_id.is_empty() {
            (tracker, polls) = (ServerTracker::default(), 0);
            continue;
        }
        let others = consensus.members().into_iter().map(|member| member.id).filter(|id| *id != status.id);
        let requests = others.map(|id| {
            let consensus = &consensus;
            async move { (id, consensus.fetch_member_status(id).await) }
        });
        let (responses, is_starved) = starvation::watch(futures::future::join_all(requests)).await;
        let responses = responses.into_iter().chain([(status.id, Some(own_status()))]).collect();
        if tracker.excuses_poll(&responses, is_starved) {
            continue;
        }
        let servers = tracker.record_poll(status.term, &responses);
        polls = polls.saturating_add(1);
        // A new leader does not know the members that have not responded yet, and gives them as many polls as others.
        if polls < MAX_MISSED_POLLS {
            continue;
        }
        let uids = [uuid::Uuid::new_v4().to_string(), uuid::Uuid::new_v4().to_string()];
        for put in plan_writes(&consensus.local_snapshot().state, &servers, uids) {
            match proposer.propose(command::Kind::Put(put)).await.map(|outcome| outcome.rejection) {
                Ok(None) => {}
                Ok(Some(rejection)) => {
                    tracing::warn!(why = rejection.message, "a write to the kubernetes Service was rejected")
                }
                Err(error) => tracing::debug!(%error, "failed to write the kubernetes Service; will retry"),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::fixtures::{World, service};

    fn servers(list: &[&str]) -> BTreeSet<SocketAddr> {
        list.iter().map(|address| address.parse().unwrap()).collect()
    }

    fn write(world: &mut World, list: &[&str]) -> usize {
        let puts = plan_writes(&world.snapshot.state, &servers(list), ["s".into(), "e".into()]);
        let written = puts.len();
        for put in puts {
            assert_eq!(world.run(command::Kind::Put(put)).outcome.rejection, None);
        }
        written
    }

    #[test]
    fn creates_service_with_first_address_and_server_endpoints() {
        let mut world = World::new();
        assert_eq!(write(&mut world, &[]), 0, "no servers, so no Service");
        assert_eq!(write(&mut world, &["10.0.0.1:7443", "10.0.0.2:8443"]), 2);
        let created = world.service(NAME);
        assert_eq!(created.spec.unwrap().cluster_ips, ["10.96.0.1"]);
        let record = world.get(Kind::Endpoints, NAME).unwrap();
        let endpoints: Vec<_> = record.as_endpoints().unwrap().endpoints.clone();
        let endpoints: Vec<_> =
            endpoints.iter().map(|endpoint| format!("{}:{}", endpoint.address, endpoint.ports[0].port)).collect();
        assert_eq!(endpoints, ["10.0.0.1:7443", "10.0.0.2:8443"]);
        assert_eq!(write(&mut world, &["10.0.0.1:7443", "10.0.0.2:8443"]), 0, "already up to date");
        assert_eq!(write(&mut world, &["10.0.0.2:8443"]), 1);
        assert_eq!(world.endpoints(NAME).len(), 1);
        world.delete(Kind::Service, NAME);
        assert!(write(&mut world, &["10.0.0.2:8443"]) > 0, "a deleted Service is recreated");
        assert_eq!(world.endpoints(NAME).len(), 1);
    }

    #[test]
    fn annotates_new_and_existing_service_but_keeps_another_value() {
        for (existing, expected) in [(None, "true"), (Some(None), "true"), (Some(Some("false")), "false")] {
            let mut world = World::newest();
            if let Some(value) = existing {
                let mut service = build_service(&world.snapshot.state, "old".into());
                let annotations = &mut service.metadata.as_mut().unwrap().annotations;
                annotations.extend(value.map(|value: &str| (CLOSE_ON_UNREADY.to_owned(), value.to_owned())));
                assert_eq!(world.run(command::Kind::Put(create_command(service.into()))).outcome.rejection, None);
            }
            write(&mut world, &["10.0.0.1:7443"]);
            let service = world.service(NAME);
            assert_eq!(service.metadata.unwrap().annotations[CLOSE_ON_UNREADY], expected);
            assert_eq!(service.spec.unwrap().cluster_ips, ["10.96.0.1"]);
            assert_eq!(write(&mut world, &["10.0.0.1:7443"]), 0);
        }
    }

    #[test]
    fn avoids_allocated_first_address_and_keeps_user_service() {
        let mut world = World::new();
        world.create(crate::machine::fixtures::service_with("web", |spec| spec.cluster_ip = "10.96.0.1".into()));
        write(&mut world, &["10.0.0.1:7443"]);
        let address = world.service(NAME).spec.unwrap().cluster_ip;
        assert!(!address.is_empty() && address != "10.96.0.1", "{address}");
        let mut world = World::new();
        world.create(service(NAME));
        assert_eq!(write(&mut world, &["10.0.0.1:7443"]), 0);
    }

    #[test]
    fn avoids_first_address_used_by_a_node() {
        let mut world = World::newest();
        world.node_up("n1", "10.96.0.1");
        write(&mut world, &["10.0.0.1:7443"]);
        assert_ne!(world.service(NAME).spec.unwrap().cluster_ip, "10.96.0.1");
    }

    #[test]
    fn uses_only_default_family_on_dual_stack_cluster() {
        let mut world = World::dual_stack();
        write(&mut world, &["10.0.0.1:7443"]);
        assert_eq!(world.service(NAME).spec.unwrap().cluster_ips, ["10.96.0.1"]);
    }

    #[test]
    fn removes_unresponsive_server_but_keeps_last_endpoints() {
        let status = |address: &str, term: u64| {
            Some(MemberStatus { https_address: address.into(), term, ..MemberStatus::default() })
        };
        let poll = |tracker: &mut ServerTracker, responses: [Option<MemberStatus>; 3]| {
            let responses = (1..).zip(responses).collect();
            tracker.record_poll(7, &responses)
        };
        let mut tracker = ServerTracker::default();
        let (a, b) = ("10.0.0.1:7443", "10.0.0.2:7443");
        let all = poll(&mut tracker, [status(a, 7), status(b, 7), status("127.0.0.1:7443", 7)]);
        assert_eq!(all, servers(&[a, b]), "loopback addresses are excluded");
        assert_eq!(poll(&mut tracker, [status(a, 7), None, None]), servers(&[a, b]), "one missed poll is tolerated");
        assert_eq!(
            poll(&mut tracker, [status(a, 7), status(b, 6), None]),
            servers(&[a]),
            "a response from another term counts as missed"
        );
        assert_eq!(poll(&mut tracker, [status(a, 7), status(b, 7), None]), servers(&[a, b]));
        assert_eq!(poll(&mut tracker, [None, None, None]), servers(&[a, b]));
        assert_eq!(
            poll(&mut tracker, [None, None, None]),
            servers(&[a, b]),
            "the last endpoints stay when the leader is cut off"
        );
        assert_eq!(
            poll(&mut tracker, [status(a, 7), status("", 7), None]),
            servers(&[a]),
            "a member that stops serving is removed immediately"
        );
    }

    #[test]
    fn only_members_that_serve_are_endpoints() {
        use fairlead_proto::v1::MemberState::{CatchingUp, CutOff, Failed, NoQuorum, Serving, SlowDisk, Stalled};
        let (first, second) = ("10.0.0.1:7443", "10.0.0.2:7443");
        for state in [Serving, SlowDisk, CatchingUp, NoQuorum, CutOff, Stalled, Failed] {
            let status = |address: &str, state: fairlead_proto::v1::MemberState| {
                Some(MemberStatus { https_address: address.into(), state: state.into(), ..MemberStatus::default() })
            };
            let mut tracker = ServerTracker::default();
            let mut poll =
                |state| tracker.record_poll(0, &[(1, status(first, Serving)), (2, status(second, state))].into());
            poll(Serving);
            assert_eq!(poll(state), servers(&[first, second]), "one poll is tolerated");
            let expected = if matches!(state, Serving | SlowDisk) { &[first, second][..] } else { &[first] };
            assert_eq!(poll(state), servers(expected), "{state:?}");
        }
    }

    #[test]
    fn starved_leader_ignores_a_limited_number_of_incomplete_polls() {
        let complete = BTreeMap::from([(1, Some(MemberStatus::default()))]);
        let incomplete = BTreeMap::from([(1, Some(MemberStatus::default())), (2, None)]);
        let mut tracker = ServerTracker::default();
        assert!(!tracker.excuses_poll(&incomplete, false), "the leader had the CPU");
        for _ in 0..2 {
            let excused = (0..20).filter(|_| tracker.excuses_poll(&incomplete, true)).count();
            assert_eq!(excused, 8, "a dead server is removed even by a leader that stays starved");
            assert!(!tracker.excuses_poll(&complete, true));
        }
    }

    #[test]
    fn returns_first_address_of_range() {
        for (range, first) in [("10.96.0.0/12", "10.96.0.1"), ("fd00::/108", "fd00::1")] {
            assert_eq!(first_address(&range.parse().unwrap()), first.parse().ok());
        }
    }
}
