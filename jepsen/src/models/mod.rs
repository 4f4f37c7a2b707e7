//! Exhaustively checked models of two protocols: [`watch`] (list, watch and resume) and [`allocate`] (address
//! allocation with retries). They share no code with the servers. Each describes the server logic that it mirrors, and
//! must be updated when that logic changes.
//!
//! Invariant: the correct model has no counterexample within its bounds, and every [`allocate::Mistake`] and
//! [`watch::Mistake`] has one. This exposes properties that could never fail.

pub mod allocate;
pub mod watch;

use stateright::{Checker as _, HasDiscoveries, Model};
use std::collections::HashMap;
use std::fmt::Debug;
use std::hash::{BuildHasher as _, Hash, RandomState};
use std::time::Instant;

/// A predicate for the states that a protocol must be able to reach.
pub type Goal<M> = fn(&M, &<M as Model>::State) -> bool;
/// A predicate for the actions that are not faults.
pub type FaultFree<M> = fn(&<M as Model>::Action) -> bool;

/// Explores the whole model and asserts that its properties hold, and that `goal` is reachable from every state by
/// `fault_free` actions alone. Prints the number of states.
///
/// stateright's `eventually` does not suit the second check: it ignores cycles, and a client that is disconnected over
/// and over need not make progress. The protocol only guarantees that progress always remains *possible*.
pub fn assert_sound<M>(name: &str, model: M, goal: Goal<M>, fault_free: FaultFree<M>)
where
    M: Model + Clone + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let started = Instant::now();
    let checker = model.clone().checker().spawn_bfs().join();
    let (states, depth, elapsed) = (checker.unique_state_count(), checker.max_depth(), started.elapsed());
    eprintln!("{name}: {states} states, {depth} steps deep, checked in {elapsed:.1?}");
    checker.assert_properties();
    let started = Instant::now();
    let (explored, dead_end) = explore(&model, goal, fault_free);
    eprintln!("{name}: {explored} states, goal reachability checked in {:.1?}", started.elapsed());
    assert_eq!(explored, states, "both explorations see the same states");
    assert!(dead_end.is_none(), "{name}: the goal is unreachable from {dead_end:#?}");
}

/// Returns a short sequence of actions that violates `property`, if there is one.
pub fn counterexample<M>(model: M, property: &'static str) -> Option<Vec<M::Action>>
where
    M: Model + Send + Sync + 'static,
    M::State: Clone + Debug + Hash + PartialEq + Send + Sync,
    M::Action: Clone + Debug + PartialEq,
{
    let finish = HasDiscoveries::AnyOf([property].into());
    let checker = model.checker().finish_when(finish).spawn_bfs().join();
    checker.discovery(property).map(stateright::Path::into_actions)
}

/// Explores all states. Returns their number and, if one exists, a dead end: a state from which `fault_free` actions
/// cannot reach the `goal`.
pub fn explore<M>(
    model: &M,
    goal: fn(&M, &M::State) -> bool,
    fault_free: fn(&M::Action) -> bool,
) -> (usize, Option<M::State>)
where
    M: Model,
    M::State: Hash,
{
    let hasher = RandomState::new();
    let mut state_ids: HashMap<u64, usize> = HashMap::new();
    let mut states: Vec<M::State> = Vec::new();
    let mut predecessors: Vec<Vec<usize>> = Vec::new();
    let mut intern = |state: M::State, states: &mut Vec<M::State>, predecessors: &mut Vec<Vec<usize>>| {
        *state_ids.entry(hasher.hash_one(&state)).or_insert_with(|| {
            states.push(state);
            predecessors.push(Vec::new());
            states.len() - 1
        })
    };
    for state in model.init_states() {
        intern(state, &mut states, &mut predecessors);
    }
    let mut next = 0;
    while let Some(state) = states.get(next) {
        let mut actions = Vec::new();
        model.actions(state, &mut actions);
        let steps = actions.into_iter().map(|action| (fault_free(&action), model.next_state(state, action)));
        for (is_fault_free, successor) in steps.collect::<Vec<_>>() {
            let Some(successor) = successor.filter(|successor| model.within_boundary(successor)) else { continue };
            let successor = intern(successor, &mut states, &mut predecessors);
            if let Some(sources) = predecessors.get_mut(successor).filter(|_| is_fault_free) {
                sources.push(next);
            }
        }
        next += 1;
    }
    let mut reaches_goal: Vec<bool> = states.iter().map(|state| goal(model, state)).collect();
    let mut worklist: Vec<usize> = (0..states.len()).filter(|id| reaches_goal.get(*id) == Some(&true)).collect();
    while let Some(id) = worklist.pop() {
        for source in predecessors.get(id).into_iter().flatten() {
            if let Some(reached) = reaches_goal.get_mut(*source).filter(|reached| !**reached) {
                *reached = true;
                worklist.push(*source);
            }
        }
    }
    let explored = states.len();
    let dead_end = states.into_iter().zip(reaches_goal).find(|(_, reached)| !reached);
    (explored, dead_end.map(|(state, _)| state))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A walk over the numbers 0 to 4, starting at 0, with steps of one and a fault that jumps to 4.
    #[derive(Clone)]
    struct Walk;

    impl Model for Walk {
        type State = u8;
        type Action = u8;

        fn init_states(&self) -> Vec<u8> {
            vec![0]
        }

        fn actions(&self, state: &u8, actions: &mut Vec<u8>) {
            match state {
                0 | 1 => actions.extend([1, 4]),
                2 => actions.push(1),
                _ => {}
            }
        }

        fn next_state(&self, last_state: &u8, action: u8) -> Option<u8> {
            Some(if action == 4 { 4 } else { last_state + action })
        }
    }

    #[test]
    fn finds_states_that_cannot_reach_goal_without_faults() {
        let goal = |_: &Walk, state: &u8| *state == 3;
        assert_eq!(explore(&Walk, goal, |action| *action == 1), (5, Some(4)));
        let either = |_: &Walk, state: &u8| matches!(state, 3 | 4);
        assert_eq!(explore(&Walk, either, |action| *action == 1), (5, None));
        assert_eq!(explore(&Walk, either, |_| false), (5, Some(0)));
    }
}
