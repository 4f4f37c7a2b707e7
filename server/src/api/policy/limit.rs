//! Limits the address ranges in a namespace's NetworkPolicies, which every node has to keep in its kernel. Pure.

use crate::machine::State;
use fairlead_proto::model::Invalid;
use fairlead_proto::model::policy::{Direction, Policy, Rule};
use fairlead_proto::v1::{Kind, Object, PolicySource, object};

/// Enough for the merged ranges of a large country in both families.
const MAX_RANGES: usize = 50_000;

/// Rejects a NetworkPolicy that takes its namespace beyond the limit. One that gets no longer is always accepted.
pub(in crate::api) fn check_range_limit(state: &State, written: &Object) -> Result<(), Invalid> {
    let new = count_ranges(written);
    if new == 0 {
        return Ok(());
    }
    let old = state.get(&written.key()).map_or(0, |stored| count_ranges(&stored));
    if new <= old {
        return Ok(());
    }
    let namespace = &written.metadata().namespace;
    let stored: usize = state.list(Kind::NetworkPolicy, namespace).map(|policy| count_ranges(&policy)).sum();
    let total = stored - old + new;
    if total <= MAX_RANGES {
        return Ok(());
    }
    let detail = format!(
        "the NetworkPolicies of this namespace would have {total} ipBlock ranges, and the limit is {MAX_RANGES}; merge \
         adjacent ranges, or let one policy select all pods that need a list"
    );
    Err(Invalid::forbidden("spec", &detail))
}

fn count_ranges(object: &Object) -> usize {
    let Some(object::Kind::NetworkPolicy(stored)) = &object.kind else { return 0 };
    if !stored.extra_json.contains("ipBlock") {
        return 0;
    }
    let policy = Policy::parse(&PolicySource { json: stored.extra_json.clone(), ..PolicySource::default() });
    let rules = policy.rules(Direction::Ingress).iter().chain(policy.rules(Direction::Egress));
    rules.flat_map(Rule::blocks).map(|block| 1 + block.except.len()).sum()
}
