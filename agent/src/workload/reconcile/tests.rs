//! Tests of the reconciliation invariants, including property tests over random hosts and cluster states. A model of
//! the servers applies the writes.

use super::*;
use crate::workload::desired::{Details, Found, MOST, PATIENCE_MS, Unit, Word, Words, Workload};
use crate::workload::form::{Form, Short};
use crate::workload::replicas::Owners;
use fairlead_proto::model::workload::{HASH, MIRROR, ORIGIN, RUN, SOURCE, Source};
use fairlead_proto::v1::{ObjectMeta, PodSpec};
use proptest::prelude::*;

const NODE: &str = "n1";

fn desired(words: &Words, node: &str, now_ms: u64) -> Desired {
    crate::workload::desired::with_owners(words, node, now_ms, &Owners::default())
}

/// A model of the servers that stores the node's pods.
#[derive(Clone, Debug, Default)]
struct Servers {
    pods: BTreeMap<NamespacedName, Pod>,
    uids: u64,
}

impl Servers {
    fn execute(&mut self, plan: &Plan) {
        for (name, op) in &plan.ops {
            match op {
                Op::Create(pod) => self.create(name, pod),
                Op::Update { uid, pod } => {
                    let live = self.held(name, uid);
                    let kept = live.metadata.clone().unwrap();
                    let given = pod.metadata.clone().unwrap();
                    live.metadata = Some(ObjectMeta { labels: given.labels, annotations: given.annotations, ..kept });
                    assert_eq!(live.spec, pod.spec, "{name}: the servers reject a change of spec");
                }
                Op::Replace { uid, pod } => {
                    self.held(name, uid);
                    self.pods.remove(name);
                    self.create(name, pod);
                }
                Op::Mark { uid, grace } => {
                    let live = self.held(name, uid);
                    assert!(!is_marked(live), "{name} is marked twice");
                    if *grace == 0 {
                        self.pods.remove(name);
                    } else {
                        live.metadata.as_mut().unwrap().deletion_timestamp = "2026-01-01T00:00:00Z".into();
                    }
                }
                Op::Remove { uid } => {
                    self.held(name, uid);
                    self.pods.remove(name);
                }
            }
        }
    }

    fn create(&mut self, name: &NamespacedName, pod: &Pod) {
        self.uids += 1;
        let mut pod = pod.clone();
        pod.metadata.as_mut().unwrap().uid = format!("new-{}", self.uids);
        assert!(self.pods.insert(name.clone(), pod).is_none(), "{name} already exists");
    }

    fn held(&mut self, name: &NamespacedName, uid: &str) -> &mut Pod {
        let pod = self.pods.get_mut(name).unwrap_or_else(|| panic!("{name} does not exist"));
        assert_eq!(super::uid(pod), uid, "{name} has a different UID");
        pod
    }
}

fn form(name: &str, label: &str, port: u16) -> Form {
    let mut short = Short::default();
    short.take("Name", name).unwrap();
    short.take("Port", &port.to_string()).unwrap();
    short.label("version", label);
    short.form().unwrap()
}

fn any_state() -> impl Strategy<Value = State> {
    prop_oneof![
        4 => Just(State::Running(None)),
        1 => Just(State::Running(Some("it starts".to_owned()))),
        1 => Just(State::Stopping),
        1 => Just(State::Stopped),
    ]
}

fn any_workload() -> impl Strategy<Value = Workload> {
    let name = prop_oneof![Just("web"), Just("db"), Just("api")];
    let unit = prop_oneof![4 => Just(None::<&str>), 1 => Just(Some("a.service")), 1 => Just(Some("gone.service"))];
    (name, 0..3_u8, 80..82_u16, any_state(), 0..4_u8, (unit, 0..2_u8)).prop_map(
        |(name, label, port, state, origin, (unit, run))| {
            let mut form = form(name, &format!("v{label}"), port);
            form.unit = unit.map(str::to_owned);
            Workload { origin: format!("o{origin}"), form, state, run: format!("r{run}") }
        },
    )
}

fn any_found() -> impl Strategy<Value = Found> {
    let origins = prop::collection::btree_set((0..4_u8).prop_map(|n| format!("o{n}")), 0..3);
    let unit = (any_state(), 0..2_u8).prop_map(|(state, run)| Unit {
        state,
        details: Some(Details { run: format!("r{run}"), user: String::new() }),
    });
    (prop::collection::vec(any_workload(), 0..5), origins.clone(), prop::option::of(origins), prop::option::of(unit))
        .prop_map(|(workloads, unknown, alive, unit)| Found {
            workloads,
            unknown,
            alive,
            units: unit.into_iter().map(|unit| ("a.service".to_owned(), unit)).collect(),
            ..Found::default()
        })
}

fn any_word() -> impl Strategy<Value = Word> {
    let unreadable =
        prop::option::of(prop_oneof![Just(0), Just(PATIENCE_MS)].prop_map(|since| (since, "no".to_owned())));
    (prop::bool::weighted(0.1), prop::option::weighted(0.8, any_found()), unreadable).prop_map(
        |(off, found, unreadable)| {
            // A source without a snapshot is always unreadable.
            let unreadable = unreadable.or_else(|| found.is_none().then(|| (0, "no".to_owned())));
            Word { off, asked: false, found, unreadable }
        },
    )
}

fn any_words() -> impl Strategy<Value = Words> {
    prop::collection::vec(any_word(), 4).prop_map(|words| Source::ALL.into_iter().zip(words).collect())
}

/// Generates an existing pod, which may or may not belong to a workload of this node.
fn any_pod() -> impl Strategy<Value = Pod> {
    let name = prop_oneof![Just("web"), Just("db"), Just("api"), Just("old")];
    let source = prop_oneof![4 => (0..4_usize).prop_map(|n| Source::ALL[n].name()), 1 => Just("api")];
    (name, source, 0..4_u8, (any::<bool>(), prop::bool::weighted(0.9), prop::bool::weighted(0.9)), 0..2_u8).prop_map(
        |(name, source, origin, (marked, mirror, bound), run)| {
            let mut annotations: BTreeMap<String, String> = [
                (SOURCE, source.to_owned()),
                (ORIGIN, format!("o{origin}")),
                (HASH, "1-2".to_owned()),
                (RUN, format!("r{run}")),
            ]
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value))
            .collect();
            if mirror {
                annotations.insert(MIRROR.to_owned(), "1".to_owned());
            }
            let metadata = ObjectMeta {
                name: format!("{name}-{NODE}"),
                namespace: "default".into(),
                uid: format!("old-{name}"),
                annotations,
                deletion_timestamp: if marked { "2026-01-01T00:00:00Z".into() } else { String::new() },
                ..ObjectMeta::default()
            };
            let node_name = if bound { NODE } else { "n2" }.to_owned();
            Pod { metadata: Some(metadata), spec: Some(PodSpec { node_name, ..PodSpec::default() }), ..Pod::default() }
        },
    )
}

fn named(pods: Vec<Pod>) -> BTreeMap<NamespacedName, Pod> {
    let name = |pod: &Pod| NamespacedName::new("default", pod.metadata.clone().unwrap().name);
    pods.into_iter().map(|pod| (name(&pod), pod)).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 512, ..ProptestConfig::default() })]

    #[test]
    fn applied_plan_leaves_nothing_to_write(
        words in any_words(),
        pods in prop::collection::vec(any_pod(), 0..4),
        own in any::<bool>(),
    ) {
        let desired = desired(&words, NODE, PATIENCE_MS);
        let mut servers = Servers { pods: named(pods), uids: 0 };
        let marked: BTreeSet<String> = servers.pods.values().map(super::uid).filter(|_| own).collect();
        let before = servers.pods.clone();
        let plan = reconcile(&desired, &servers.pods, (NODE, &marked));
        servers.execute(&plan);
        let again = reconcile(&desired, &servers.pods, (NODE, &marked));
        prop_assert_eq!(&again.ops, &Vec::new());
        for (name, pod) in &before {
            let after = servers.pods.get(name);
            let Some(mark) = Mark::of(pod, NODE) else {
                prop_assert_eq!(after, Some(pod), "modified a pod that is not a workload of this node");
                continue;
            };
            let wanted = desired.pods.get(name);
            match wanted {
                None if desired.absent(mark.source, mark.origin) == Absent::Unknown => {
                    prop_assert_eq!(after, Some(pod), "modified a pod whose workload is unknown");
                }
                None => prop_assert!(after.is_none_or(is_marked)),
                Some(wanted) if wanted.state == State::Stopped => prop_assert_eq!(after, None),
                Some(wanted) if wanted.state == State::Stopping => prop_assert!(after.is_some_and(is_marked)),
                Some(_) => prop_assert!(after.is_some()),
            }
        }
        for (name, wanted) in desired.pods.iter().filter(|(name, wanted)| is_running(wanted) && !before.contains_key(*name)) {
            prop_assert_eq!(servers.pods.get(name).map(hash), Some(hash(&wanted.pod)));
        }
    }

    #[test]
    fn desired_pods_do_not_depend_on_scan_order(words in any_words()) {
        let mut turned = words.clone();
        for found in turned.values_mut().filter_map(|word| word.found.as_mut()) {
            // The sort is stable, because the order within one origin is significant.
            found.workloads.sort_by(|one, other| other.origin.cmp(&one.origin));
        }
        prop_assert_eq!(desired(&words, NODE, 0), desired(&turned, NODE, 0));
    }
}

fn of(source: Source, workloads: Vec<Workload>) -> Words {
    [(source, Word { found: Some(Found { workloads, ..Found::default() }), ..Word::default() })].into()
}

fn workload(name: &str, origin: &str, label: &str, port: u16) -> Workload {
    let state = State::Running(None);
    Workload { origin: origin.into(), form: form(name, label, port), state, run: "r1".into() }
}

fn running(workload: Workload) -> (Servers, Desired) {
    let desired = desired(&of(Source::File, vec![workload]), NODE, 0);
    let mut servers = Servers::default();
    servers.execute(&reconcile(&desired, &servers.pods, (NODE, &BTreeSet::new())));
    assert_eq!(servers.pods.len(), 1);
    (servers, desired)
}

fn only_op(servers: &Servers, words: &Words) -> Option<Op> {
    let plan = reconcile(&desired(words, NODE, 0), &servers.pods, (NODE, &BTreeSet::new()));
    assert!(plan.ops.len() <= 1, "{plan:?}");
    plan.ops.into_iter().next().map(|(_, op)| op)
}

#[test]
fn label_change_updates_and_port_change_replaces() {
    let (servers, _) = running(workload("web", "a", "v1", 80));
    let change = |label, port| only_op(&servers, &of(Source::File, vec![workload("web", "a", label, port)]));
    assert_eq!(change("v1", 80), None);
    assert!(matches!(change("v2", 80), Some(Op::Update { uid, .. }) if uid == "new-1"));
    assert!(matches!(change("v1", 81), Some(Op::Replace { .. })));
    // Moving a workload to another file keeps its pod.
    let moved = of(Source::File, vec![workload("web", "b", "v1", 80)]);
    assert!(matches!(only_op(&servers, &moved), Some(Op::Update { .. })));
}

#[test]
fn externally_deleted_pod_is_replaced_only_after_restart() {
    let (mut servers, desired) = running(workload("web", "a", "v1", 80));
    let name = servers.pods.keys().next().unwrap().clone();
    servers.pods.get_mut(&name).unwrap().metadata.as_mut().unwrap().deletion_timestamp = "x".into();
    let none = BTreeSet::new();
    assert_eq!(reconcile(&desired, &servers.pods, (NODE, &none)).ops, []);
    let restarted = of(Source::File, vec![Workload { run: "r2".into(), ..workload("web", "a", "v1", 80) }]);
    assert!(matches!(only_op(&servers, &restarted), Some(Op::Replace { .. })));
    let (unmarked, _) = running(workload("web", "a", "v1", 80));
    assert!(
        matches!(only_op(&unmarked, &restarted), Some(Op::Replace { .. })),
        "a restart replaces the pod whether or not it was terminating"
    );
    // If this agent marked the pod and the file has reappeared, the pod is replaced at once.
    let own = BTreeSet::from(["new-1".to_owned()]);
    assert!(matches!(&reconcile(&desired, &servers.pods, (NODE, &own)).ops[..], [(_, Op::Replace { .. })]));
}

#[test]
fn name_conflict_prefers_first_source_and_reports_others() {
    let mut words = of(Source::File, vec![workload("web", "b.yaml", "v1", 80), workload("web", "a.yaml", "v2", 81)]);
    words.extend(of(Source::Docker, vec![workload("web", "c1", "v3", 82), workload("db", "c2", "v3", 83)]));
    let desired = desired(&words, NODE, 0);
    assert_eq!(desired.pods.len(), 2);
    assert_eq!(desired.pods[&NamespacedName::new("default", "web-n1")].origin, "a.yaml");
    let said: Vec<String> = desired.problems.iter().map(ToString::to_string).collect();
    assert_eq!(said.len(), 2, "{said:?}");
    assert!(said[0].starts_with("file b.yaml: pod name default/web-n1 is already used by file a.yaml"), "{said:?}");
    assert!(said[1].starts_with("docker c1: pod name default/web-n1 is already used by file a.yaml"), "{said:?}");
}

#[test]
fn recreated_container_takes_name_of_stopped_one() {
    let is = |first: State, second: State| {
        let one = |origin: &str, state: State| Workload { state, ..workload("web", origin, "v1", 80) };
        let desired = desired(&of(Source::Docker, vec![one("web-1", first), one("web-2", second)]), NODE, 0);
        (desired.pods[&NamespacedName::new("default", "web-n1")].origin.clone(), desired.problems.len())
    };
    let (running, stopping, stopped) = (State::Running(None), State::Stopping, State::Stopped);
    assert_eq!(is(stopped.clone(), running.clone()), ("web-2".to_owned(), 0));
    assert_eq!(is(running.clone(), stopped.clone()), ("web-1".to_owned(), 0));
    assert_eq!(is(stopped.clone(), stopped), ("web-1".to_owned(), 0));
    assert_eq!(is(stopping, running.clone()), ("web-2".to_owned(), 0), "the stopping container has no pod");
    assert_eq!(is(running.clone(), running), ("web-1".to_owned(), 0));
}

/// Reconciles the servers with these containers, as a newly started agent would. Returns each pod's name and UID by
/// origin.
fn converge(servers: &mut Servers, containers: &[(String, State)]) -> BTreeMap<String, (String, String)> {
    let replica =
        |(origin, state): &(String, State)| Workload { state: state.clone(), ..workload("web", origin, "v1", 80) };
    let mut words = of(Source::Docker, containers.iter().map(replica).collect());
    let alive = containers.iter().filter(|(_, state)| *state != State::Stopped).map(|(origin, _)| origin.clone());
    words.get_mut(&Source::Docker).unwrap().found.as_mut().unwrap().alive = Some(alive.collect());
    for round in 0..2 {
        let owners = Owners::new(&servers.pods, NODE, &Desired::default());
        let desired = crate::workload::desired::with_owners(&words, NODE, 0, &owners);
        let plan = reconcile(&desired, &servers.pods, (NODE, &servers.pods.values().map(uid).collect()));
        assert!(desired.problems.is_empty() && (round == 0 || plan.ops.is_empty()), "{desired:?} {plan:?}");
        servers.execute(&plan);
    }
    let entry = |(name, pod): (&NamespacedName, &Pod)| {
        (Mark::of(pod, NODE).unwrap().origin.to_owned(), (name.name.to_string(), uid(pod)))
    };
    servers.pods.iter().map(entry).collect()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn replica_pods_are_unaffected_by_other_replicas(
        changes in prop::collection::vec((0..4_u8, prop::option::of(any_state())), 1..12),
    ) {
        let (mut servers, mut containers, mut before) = (Servers::default(), BTreeMap::new(), BTreeMap::new());
        for (index, state) in changes {
            let changed = format!("web-{index}");
            containers.remove(&changed);
            containers.extend(state.map(|state| (changed.clone(), state)));
            let pods = converge(&mut servers, &Vec::from_iter(containers.clone()));
            for (origin, state) in &containers {
                prop_assert!(pods.contains_key(origin) || !matches!(state, State::Running(_)), "{origin} has no pod");
                prop_assert!(*origin == changed || pods.get(origin) == before.get(origin), "{origin} was disturbed");
            }
            if before.is_empty() {
                prop_assert!(pods.values().all(|(name, _)| name == "web-n1"));
            }
            prop_assert!(pods.keys().all(|origin| containers.get(origin).is_some_and(|state| *state != State::Stopped)));
            before = pods;
        }
    }
}

#[test]
fn replicas_keep_names_before_view_has_their_pods() {
    let replicas =
        |origins: &[&str]| of(Source::Podman, origins.iter().map(|one| workload("web", one, "v1", 80)).collect());
    let first = desired(&replicas(&["b"]), NODE, 0);
    let owners = Owners::new(&BTreeMap::new(), NODE, &first);
    let second = crate::workload::desired::with_owners(&replicas(&["a", "b"]), NODE, 0, &owners);
    assert_eq!((second.pods.len(), second.pods[&NamespacedName::new("default", "web-n1")].origin.as_str()), (2, "b"));
}

#[test]
fn replica_does_not_take_name_of_unknown_replica() {
    let mut servers = Servers::default();
    converge(&mut servers, &[("b".to_owned(), State::Running(None))]);
    let workloads = vec![workload("web", "a", "v1", 80)];
    let found = Found { workloads, unknown: ["b".to_owned()].into(), ..Found::default() };
    let words = [(Source::Docker, Word { found: Some(found), ..Word::default() })].into();
    let owners = Owners::new(&servers.pods, NODE, &Desired::default());
    let desired = crate::workload::desired::with_owners(&words, NODE, 0, &owners);
    let plan = reconcile(&desired, &servers.pods, (NODE, &BTreeSet::new()));
    assert!(matches!(&plan.ops[..], [(_, Op::Create(_))]), "{plan:?}");
}

#[test]
fn every_replica_conflicts_with_an_earlier_source() {
    let mut words = of(Source::Podman, vec![workload("web", "a", "v1", 80)]);
    words.extend(of(Source::Docker, vec![workload("web", "b", "v1", 80), workload("web", "c", "v1", 80)]));
    let desired = desired(&words, NODE, 0);
    assert_eq!((desired.pods.len(), desired.problems.len()), (1, 2));
}

#[test]
fn invalid_workload_keeps_pod_only_while_running() {
    let (servers, _) = running(workload("web", "a", "v1", 80));
    let wrong = |alive: &[&str]| {
        let alive = Some(alive.iter().map(|origin| (*origin).to_owned()).collect());
        let found = Found { unknown: BTreeSet::from(["a".to_owned()]), alive, ..Found::default() };
        only_op(&servers, &[(Source::File, Word { found: Some(found), ..Word::default() })].into())
    };
    assert_eq!(wrong(&["a"]), None);
    assert!(matches!(wrong(&[]), Some(Op::Remove { .. })));
}

#[test]
fn reports_name_conflict_with_unmanaged_pod() {
    let (mut servers, desired) = running(workload("web", "a", "v1", 80));
    servers.pods.values_mut().next().unwrap().metadata.as_mut().unwrap().annotations.clear();
    let plan = reconcile(&desired, &servers.pods, (NODE, &BTreeSet::new()));
    assert_eq!((plan.ops.len(), plan.problems.len()), (0, 1));
    assert!(plan.problems[0].to_string().contains("is not a workload of this node: delete it"), "{:?}", plan.problems);
}

#[test]
fn unreadable_source_keeps_pods_during_grace_period() {
    let (servers, _) = running(workload("web", "a", "v1", 80));
    let mut word = Word::unread(0, false);
    let plan = |word: &Word, now| {
        let words: Words = [(Source::File, word.clone())].into();
        reconcile(&desired(&words, NODE, now), &servers.pods, (NODE, &BTreeSet::new()))
    };
    assert_eq!(plan(&word, 1), Plan::default(), "a pending first scan is not a problem");
    word.take(Err("no folder".into()), 5);
    let early = plan(&word, PATIENCE_MS - 1);
    assert_eq!((early.ops.len(), early.problems.len()), (0, 1));
    assert!(early.problems[0].what.contains("no folder; keeping 1 of its pods"), "{early:?}");
    assert!(matches!(&plan(&word, PATIENCE_MS).ops[..], [(_, Op::Mark { grace: 30, .. })]));
    // The last successful scan stays valid for the same grace period.
    word.take(Ok(Found { workloads: vec![workload("web", "a", "v1", 80)], ..Found::default() }), 7);
    word.take(Err("gone".into()), 9);
    assert_eq!(plan(&word, PATIENCE_MS).ops, []);
    assert_eq!(plan(&word, PATIENCE_MS + 9).ops.len(), 1);
    assert!(
        matches!(&plan(&Word::off(), 0).ops[..], [(_, Op::Mark { .. })]),
        "the pods of a disabled source terminate"
    );
}

#[test]
fn workloads_over_limit_are_ignored() {
    let many = |count: usize| (0..count).map(|n| workload(&format!("w{n:04}"), &format!("f{n:04}"), "v", 80)).collect();
    let full = desired(&of(Source::File, many(MOST)), NODE, 0);
    assert_eq!((full.pods.len(), full.problems.len()), (MOST, 0));
    let more = desired(&of(Source::File, many(MOST + 5)), NODE, 0);
    assert_eq!((more.pods.len(), more.problems.len()), (MOST, 1));
    assert_eq!(more.absent(Source::File, "f0503"), Absent::Unknown);
}

#[test]
fn bound_workload_follows_unit_state() {
    let bound = |units: &[(&str, State)], word: Word| {
        let mut workload = workload("web", "a", "v1", 80);
        workload.form.unit = Some("web.service".into());
        let unit = |(name, state): &(&str, State)| {
            (
                (*name).to_owned(),
                Unit { state: state.clone(), details: Some(Details { run: "i1".into(), user: "www".into() }) },
            )
        };
        let found = Found { units: units.iter().map(unit).collect(), ..Found::default() };
        let mut words = of(Source::File, vec![workload]);
        words.insert(Source::Systemd, Word { found: word.found.or(Some(found)), ..word });
        desired(&words, NODE, 1)
    };
    let name = NamespacedName::new("default", "web-n1");
    let running = bound(&[("web.service", State::Running(None))], Word::default());
    let wanted = &running.pods[&name];
    assert_eq!((wanted.run.as_str(), wanted.user.as_str(), &wanted.state), ("i1", "www", &State::Running(None)));
    assert_eq!(
        bound(&[], Word::default()).pods[&name].state,
        State::Stopped,
        "a unit that systemd does not list counts as stopped"
    );
    for (word, part) in
        [(Word::off(), "--systemd off"), (Word { unreadable: Some((0, "no bus".into())), ..Word::default() }, "no bus")]
    {
        let unknown = bound(&[("web.service", State::Stopped)], word);
        assert_eq!((unknown.pods.len(), unknown.absent(Source::File, "a")), (0, Absent::Unknown));
        assert!(unknown.problems.iter().any(|problem| problem.what.contains(part)), "{:?}", unknown.problems);
    }
}
