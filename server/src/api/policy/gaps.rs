//! Finds the pods for which a policy cannot do what it says. Pure.

use super::MayRead;
use super::model::Model;
use crate::machine::State;
use crate::sync::policy_items::entries;
use fairlead_proto::model::policy::{Direction, Policy};
use fairlead_proto::model::{Key, exposed};
use fairlead_proto::v1::policy_entry::Kind as Entry;
use fairlead_proto::v1::{Kind, Object, PodPlacement, PolicyPod, UnmatchedSelector};
use std::collections::BTreeSet;

/// Maximum length of each list in the status.
const MAX_LISTED: usize = 100;
/// Maximum number of gaps in the response to a write.
const MAX_WARNINGS: usize = 5;

/// Returns the warnings for a write of a NetworkPolicy while the mode is on.
pub(in crate::api) fn write_warnings(state: &State, policy: &Object, may_read: MayRead<'_>) -> Vec<String> {
    let namespace = &policy.metadata().namespace;
    let cluster = state.list(Kind::Namespace, "").chain(state.list(Kind::Node, ""));
    let mut known: Vec<Entry> = cluster.chain(state.list(Kind::Pod, namespace)).flat_map(|it| entries(&it)).collect();
    // Of the other namespaces' pods, only the few with a gap can cause a warning.
    let doubtful = known.iter().filter_map(|entry| match entry {
        Entry::Workload(pod) if !pod.client_gap.is_empty() => {
            state.get(&Key::new(Kind::Pod, &pod.namespace, &pod.name))
        }
        _ => None,
    });
    let doubtful: Vec<Entry> = doubtful.flat_map(|object| entries(&object)).collect();
    known.extend(doubtful);
    known.extend(entries(policy));
    let model: Model = known.into_iter().collect();

    let mut warnings = find(&model, &model.policies.values().collect::<Vec<_>>(), may_read);
    if warnings.len() > MAX_WARNINGS {
        warnings.truncate(MAX_WARNINGS);
        warnings.push("more pods are affected; `fairlead policy status` lists them".to_owned());
    }
    if !unmatched_selectors(&model, may_read).is_empty() {
        // The Pod objects of other namespaces were left out so far, and may have other labels than their workloads.
        let cluster = Model::of_kinds(state, &[Kind::Namespace, Kind::Node, Kind::Pod]);
        let unmatched = unmatched_selectors(&Model { policies: model.policies.clone(), ..cluster }, may_read);
        warnings.extend(unmatched.into_iter().take(MAX_WARNINGS).map(|selector| selector.message));
    }
    if model.is_audited(namespace) {
        let audit = "this NetworkPolicy blocks nothing in audit mode; `fairlead policy denials` lists what it would";
        warnings.push(audit.to_owned());
    }
    warnings
}

/// Returns the selectors that match no pod, which is what a misspelled label looks like.
pub(super) fn unmatched_selectors(model: &Model, may_read: MayRead<'_>) -> Vec<UnmatchedSelector> {
    // The result for a `namespaceSelector` would tell what runs in other namespaces.
    let namespaces = Some(&model.namespaces).filter(|all| all.keys().all(|name| may_read(name)));
    let readable = model.policies.iter().filter(|(name, _)| may_read(&name.namespace));
    let unmatched = readable.flat_map(|(name, policy)| {
        policy.unmatched_selectors(&model.pods, namespaces).into_iter().map(move |problem| UnmatchedSelector {
            namespace: name.namespace.clone(),
            message: format!("NetworkPolicy {name} {problem}"),
        })
    });
    unmatched.take(MAX_LISTED).collect()
}

/// Describes the gaps of `policies`.
pub(super) fn find(model: &Model, policies: &[&Policy], may_read: MayRead<'_>) -> Vec<String> {
    let pods = model.pods.iter().filter(|pod| may_read(&pod.namespace));
    let describe = |pod: &PolicyPod| -> Vec<String> {
        let name = format!("pod {}/{}", pod.namespace, pod.name);
        gaps_of(pod, model, policies).into_iter().map(|gap| format!("{name} {gap}")).collect()
    };
    pods.flat_map(describe).take(MAX_LISTED).collect()
}

fn gaps_of(pod: &PolicyPod, model: &Model, policies: &[&Policy]) -> Vec<String> {
    let is_selected = |direction| policies.iter().any(|policy| policy.selects(pod, direction));
    let unfiltered_reason = match pod.placement() {
        PodPlacement::OnNode => None,
        PodPlacement::Unregistered => Some("no agent has registered it"),
        PodPlacement::Elsewhere => Some("its address is not on its node"),
    };
    let mut gaps = Vec::new();
    if let Some(reason) = unfiltered_reason {
        if is_selected(Direction::Ingress) || is_selected(Direction::Egress) {
            gaps.push(format!("is not isolated: {reason}"));
        }
        return gaps;
    }
    if !pod.ingress_gap.is_empty() && is_selected(Direction::Ingress) {
        gaps.push(format!("is not fully isolated: {}", pod.ingress_gap));
    }
    if let Some(name) = missing_app_label(pod, policies) {
        gaps.push(format!("lacks the label that a policy selects: repeat `expose` with `--pod-labels app={name}`"));
    }
    let mut ingress_rules = policies.iter().flat_map(|policy| policy.rules(Direction::Ingress));
    if !pod.client_gap.is_empty()
        && (is_selected(Direction::Egress) || ingress_rules.any(|rule| rule.names_pod(pod, &model.namespaces)))
    {
        gaps.push(format!("cannot be told from its neighbours as a client: {}", pod.client_gap));
    }
    gaps
}

/// An exposure of 0.4.0 has no `app` label, so a policy may select only the replicas that were exposed later.
fn missing_app_label<'a>(pod: &'a PolicyPod, policies: &[&Policy]) -> Option<&'a String> {
    let name = pod.labels.get(exposed::LABEL).filter(|_| !pod.labels.contains_key("app"))?;
    let mut labelled = pod.clone();
    labelled.labels.insert("app".to_owned(), name.clone());
    let is_missed =
        |direction| policies.iter().any(|it| it.selects(&labelled, direction) && !it.selects(pod, direction));
    (is_missed(Direction::Ingress) || is_missed(Direction::Egress)).then_some(name)
}

/// Lists the users of the pods that `policies` select for egress.
pub(super) fn restricted_users(model: &Model, policies: &[&Policy]) -> Vec<String> {
    let is_selected = |pod: &&PolicyPod| policies.iter().any(|policy| policy.selects(pod, Direction::Egress));
    let pods = model.pods.iter().filter(|pod| pod.user_id.is_some()).filter(is_selected);
    let users: BTreeSet<String> = pods.map(|pod| format!("{} on {}", pod.user, pod.node)).collect();
    users.into_iter().take(MAX_LISTED).collect()
}
