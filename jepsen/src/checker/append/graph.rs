//! A directed graph with cycle detection. An iterative version of Tarjan's algorithm finds the strongly connected
//! components, and a short cycle is extracted from each. The first nodes represent operations; the others are auxiliary
//! nodes that only connect them.
//!
//! Invariant: node IDs come from [`Graph::new`] and [`Graph::add_node`], so indexing by them cannot fail.

use std::collections::{BTreeMap, VecDeque};

/// A directed graph stored as adjacency lists.
pub(super) struct Graph {
    operations: usize,
    edges: Vec<Vec<u32>>,
}

/// Marks a node that has no index or component yet.
const UNVISITED: u32 = u32::MAX;

impl Graph {
    /// Maximum number of node visits when searching a component for a short cycle. At least one search always runs.
    const CYCLE_SEARCH_BUDGET: usize = 100_000;

    /// Creates a graph with one node per operation and no edges.
    pub(super) fn new(operations: usize) -> Self {
        Self { operations, edges: vec![Vec::new(); operations] }
    }

    /// Adds an auxiliary node and returns its ID.
    pub(super) fn add_node(&mut self) -> usize {
        self.edges.push(Vec::new());
        self.edges.len() - 1
    }

    /// Records that `from` must precede `to`.
    pub(super) fn add_edge(&mut self, from: usize, to: usize) {
        self.edges[from].push(to as u32);
    }

    /// Returns one short cycle per cyclic component, as a list of operations in cycle order.
    pub(super) fn cycles(&self) -> Vec<Vec<usize>> {
        let components = self.components();
        let mut members: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
        for (component, node) in components.iter().zip(0..) {
            members.entry(*component).or_default().push(node);
        }
        let has_self_loop = |node: u32| self.edges[node as usize].contains(&node);
        let is_cyclic = |nodes: &&Vec<u32>| nodes.len() > 1 || nodes.iter().any(|node| has_self_loop(*node));
        members.values().filter(is_cyclic).filter_map(|nodes| self.short_cycle(&components, nodes)).collect()
    }

    fn short_cycle(&self, components: &[u32], nodes: &[u32]) -> Option<Vec<usize>> {
        let operations = nodes.iter().copied().filter(|node| (*node as usize) < self.operations);
        let tries = (Self::CYCLE_SEARCH_BUDGET / nodes.len().max(1)).clamp(1, 32);
        operations.take(tries).filter_map(|node| self.cycle_through(components, node)).min_by_key(Vec::len)
    }

    /// Finds the cycle through `start` with the fewest operations, by a breadth-first search in which auxiliary nodes
    /// cost nothing.
    fn cycle_through(&self, components: &[u32], start: u32) -> Option<Vec<usize>> {
        let mut reached_from: BTreeMap<u32, u32> = BTreeMap::new();
        let mut queue = VecDeque::from([(start, start)]);
        while let Some((node, from)) = queue.pop_front() {
            if reached_from.contains_key(&node) {
                if node == start {
                    return Some(self.walk_back(&reached_from, start, from));
                }
                continue;
            }
            reached_from.insert(node, from);
            for next in &self.edges[node as usize] {
                if components[*next as usize] != components[start as usize] {
                    continue;
                }
                if (*next as usize) < self.operations {
                    queue.push_back((*next, node));
                } else {
                    queue.push_front((*next, node));
                }
            }
        }
        None
    }

    fn walk_back(&self, reached_from: &BTreeMap<u32, u32>, start: u32, last: u32) -> Vec<usize> {
        let mut cycle = Vec::new();
        let mut node = last;
        while node != start {
            cycle.push(node as usize);
            node = reached_from.get(&node).copied().unwrap_or(start);
        }
        cycle.push(start as usize);
        cycle.retain(|node| *node < self.operations);
        cycle.reverse();
        cycle
    }

    /// Returns the strongly connected component of each node.
    fn components(&self) -> Vec<u32> {
        let count = self.edges.len();
        let (mut index, mut low) = (vec![UNVISITED; count], vec![UNVISITED; count]);
        let mut component = vec![UNVISITED; count];
        let mut stack: Vec<usize> = Vec::new();
        let mut path: Vec<(usize, usize)> = Vec::new();
        let mut next = 0;
        for root in 0..count {
            if index[root] != UNVISITED {
                continue;
            }
            path.push((root, 0));
            while let Some((node, edge)) = path.last_mut() {
                let node = *node;
                if *edge == 0 {
                    (index[node], low[node]) = (next, next);
                    next += 1;
                    stack.push(node);
                }
                let successor = self.edges[node].get(*edge).map(|to| *to as usize);
                *edge += 1;
                match successor {
                    Some(to) if index[to] == UNVISITED => path.push((to, 0)),
                    Some(to) if component[to] == UNVISITED => low[node] = low[node].min(index[to]),
                    Some(_) => {}
                    None => {
                        path.pop();
                        if let Some((parent, _)) = path.last() {
                            low[*parent] = low[*parent].min(low[node]);
                        }
                        if low[node] == index[node] {
                            while let Some(member) = stack.pop() {
                                component[member] = node as u32;
                                if member == node {
                                    break;
                                }
                            }
                        }
                    }
                }
            }
        }
        component
    }
}
