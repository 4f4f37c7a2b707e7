//! Explains why pods get none of a Service's traffic: they are not ready, or the selector misses them. Pure.

use super::ServiceChecks;
use super::pods::{address_conflict_reason, not_ready_reason, pod_labels, pod_name, wrong_family_reason};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::model::annotations::CLOSE_ON_UNREADY;
use fairlead_proto::model::exposed;
use fairlead_proto::v1::{Endpoint, Pod};
use std::collections::BTreeSet;

const DRAINED: &str = "its node is drained";
/// How the output of a probe shows that the program did not answer at all. The words are the C library's and Go's.
const SIGNS_OF_SILENCE: [&str; 4] = ["refused", "timed out", "timeout", "deadline"];

/// A selected pod that receives no traffic: its name, the reason, and the command to investigate it.
type UnavailablePod<'a> = (&'a str, String, String);

impl<'a> ServiceChecks<'a> {
    /// Returns the selected pods that receive no traffic.
    pub(super) fn unavailable_pods(&self) -> Vec<UnavailablePod<'a>> {
        let unready_entry = |pod: &&'a Pod| {
            let name = pod_name(pod);
            let reason = not_ready_reason(pod).or_else(|| address_conflict_reason(pod));
            let reason = reason.or_else(|| wrong_family_reason(pod, &self.spec.ip_families))?;
            Some((name, reason, self.describe_command("pod", name)))
        };
        let mut unavailable: Vec<_> = self.selected_pods.iter().filter_map(unready_entry).collect();
        let mut listed: BTreeSet<&str> = unavailable.iter().map(|(pod, ..)| *pod).collect();
        let is_node_problem = |endpoint: &&'a Endpoint| {
            let state = EndpointState::of(endpoint);
            endpoint.slice.is_empty()
                && (state.is_lost() || state.is_terminating())
                && listed.insert(&endpoint.pod_name)
        };
        let node_problems: Vec<_> = self.endpoints.iter().filter(is_node_problem).collect();
        unavailable.extend(node_problems.into_iter().map(|endpoint| {
            let is_lost = EndpointState::of(endpoint).is_lost();
            let reason = if is_lost { "its node has stopped sending heartbeats" } else { DRAINED };
            let next = format!("fairlead describe node {}", endpoint.node_name);
            (endpoint.pod_name.as_str(), reason.to_owned(), next)
        }));
        unavailable
    }

    /// Returns whether all `unavailable` pods are meant to be: they are drained or being deleted, or they are the
    /// replicas behind a Service whose probe picks the primary.
    pub(super) fn are_out_on_purpose(&self, unavailable: &[UnavailablePod<'_>]) -> bool {
        let terminating = self.endpoints.iter().filter(|endpoint| EndpointState::of(endpoint).is_terminating());
        let terminating: BTreeSet<&str> = terminating.map(|endpoint| endpoint.pod_name.as_str()).collect();
        let probed = self.endpoints.iter().filter(|endpoint| EndpointState::of(endpoint).awaits_readiness());
        let probed: BTreeSet<&str> = probed.map(|endpoint| endpoint.pod_name.as_str()).collect();
        let metadata = self.facts.service.as_ref().and_then(|service| service.metadata.as_ref());
        let picks_primary = metadata.and_then(|it| it.annotations.get(CLOSE_ON_UNREADY)).is_some_and(|it| it == "true");
        unavailable.iter().all(|(pod, reason, _)| {
            let reason = reason.to_lowercase();
            let has_answered = probed.contains(pod) && !SIGNS_OF_SILENCE.iter().any(|sign| reason.contains(sign));
            terminating.contains(pod) || (picks_primary && has_answered)
        })
    }

    /// Describes up to three pods whose labels come closest to the selector, and how they differ from it.
    pub(super) fn closest_pods(&self) -> Vec<String> {
        let selector = &self.spec.selector;
        // `expose` has written this selector, so it has no typo, and the pods of other exposures are no candidates.
        if selector.contains_key(exposed::LABEL) {
            return Vec::new();
        }
        let mut ranked: Vec<_> = self
            .facts
            .pods
            .iter()
            .map(|pod| {
                let labels = pod_labels(pod);
                let exact_matches = selector.iter().filter(|(key, value)| labels.get(*key) == Some(value)).count();
                let is_near_match = |(key, value): &(&String, &String)| {
                    labels.get(*key).is_some_and(|actual| {
                        actual != *value && strsim::levenshtein(actual, value) <= value.len().div_ceil(3)
                    })
                };
                (exact_matches * 2 + selector.iter().filter(is_near_match).count(), pod)
            })
            .filter(|(_, pod)| selector.keys().any(|key| pod_labels(pod).contains_key(key)))
            .collect();
        // Show pods without any matching or similar label value only if there are no better candidates.
        if ranked.iter().any(|(score, _)| *score > 0) {
            ranked.retain(|(score, _)| *score > 0);
        }
        ranked.sort_by_key(|(score, pod)| (std::cmp::Reverse(*score), pod_name(pod)));
        let describe_mismatch = |pod: &Pod| {
            let labels = pod_labels(pod);
            let mismatched = selector.iter().filter(|(key, value)| labels.get(*key) != Some(value));
            let parts: Vec<String> = mismatched
                .map(|(key, value)| match labels.get(key) {
                    Some(actual) => format!("{key}={actual} instead of {key}={value}"),
                    None => format!("no label {key}"),
                })
                .collect();
            format!("closest match: pod {} has {}", pod_name(pod), parts.join(", "))
        };
        ranked.iter().take(3).map(|(_, pod)| describe_mismatch(pod)).collect()
    }
}
