//! Compiles a node's view into the desired rules of a [`Plane`], either in full or incrementally.
//!
//! Invariants:
//! - `compile(view)` yields rules equivalent to those of any sequence of [`Desired::update`] calls that ends at `view`.
//! - An update costs O(changed Services), regardless of the total number of Services.

use crate::NodeFacts;
use crate::plane::Plane;
use fairlead_proto::view::{NamespacedName, NodeView, ServiceView, shrink_map};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::compile::*;

/// The rules that a node's kernel should contain, grouped by Service. Clones share the per-Service rules.
#[derive(Clone, Debug, PartialEq)]
pub struct Desired<P: Plane> {
    /// The rules of each Service. Services without rules are omitted.
    pub services: BTreeMap<NamespacedName, Arc<P::Rules>>,
    /// The properties of the local node.
    pub facts: NodeFacts,
    /// The zone that the rules were compiled for.
    pub zone: String,
    /// The resources shared between Services, such as allocated IDs and reference-counted set elements.
    pub book: P::Book,
}

/// One Service's rules before and after an update.
#[derive(Clone, Debug, PartialEq)]
pub struct Change<P: Plane> {
    /// The previous rules, or `None` if the Service had none.
    pub old: Option<Arc<P::Rules>>,
    /// The new rules, or `None` if the Service has none.
    pub new: Option<Arc<P::Rules>>,
}

/// The rule changes of one update, keyed by Service.
pub type Changes<P> = BTreeMap<NamespacedName, Change<P>>;

/// The operations that apply an update to a kernel that contains the previously desired rules.
#[derive(Clone, Debug, PartialEq)]
pub struct KernelUpdate<P: Plane> {
    /// The operations to execute.
    pub ops: Vec<P::Op>,
    /// Whether `ops` covers the whole update. If `false`, the caller must read the kernel and compute a full diff.
    pub complete: bool,
}

/// A function that adjusts a Service before it is compiled, for example to apply the current slow-start weights.
pub type ServiceAdjuster<'p> = &'p dyn for<'a> Fn(&NamespacedName, &'a ServiceView) -> Cow<'a, ServiceView>;

const NO_ADJUSTMENT: ServiceAdjuster<'static> = &|_, service| Cow::Borrowed(service);

/// Compiles the desired rules for every Service in `view`.
#[must_use]
pub fn compile<P: Plane>(view: &NodeView, facts: &NodeFacts) -> Desired<P> {
    let mut desired = Desired::empty(facts.clone());
    desired.update_all(view);
    desired
}

/// Returns the local node's zone, or an empty string if it is unknown.
#[must_use]
pub fn node_zone(view: &NodeView, facts: &NodeFacts) -> String {
    view.nodes.get(&facts.node_name).map(|node| node.zone.clone()).unwrap_or_default()
}

impl<P: Plane> Desired<P> {
    /// Creates a desired state with no Services.
    #[must_use]
    pub fn empty(facts: NodeFacts) -> Self {
        Self { services: BTreeMap::new(), facts, zone: String::new(), book: P::Book::default() }
    }

    /// Recompiles every Service from `view`.
    pub fn update_all(&mut self, view: &NodeView) -> KernelUpdate<P> {
        self.update_all_with(view, NO_ADJUSTMENT)
    }

    /// Like [`Self::update_all`], but passes each Service through `adjust` first.
    pub fn update_all_with(&mut self, view: &NodeView, adjust: ServiceAdjuster<'_>) -> KernelUpdate<P> {
        let names = self.prepare_full_update(view);
        let update = self.update_with(view, &names, adjust);
        shrink_map(&mut self.services);
        update
    }

    /// Like [`Self::update_all_with`], but computes no operations, for callers that will read the kernel anyway. The
    /// caller must rebuild the shared resources with [`Plane::adopt`].
    pub fn update_all_without_ops(&mut self, view: &NodeView, adjust: ServiceAdjuster<'_>) -> KernelUpdate<P> {
        let names = self.prepare_full_update(view);
        let update = self.update_without_ops(view, &names, adjust);
        shrink_map(&mut self.services);
        update
    }

    /// Updates the node's zone from `view` and returns the names of all Services to recompile, including deleted ones.
    fn prepare_full_update(&mut self, view: &NodeView) -> BTreeSet<NamespacedName> {
        self.zone = node_zone(view, &self.facts);
        self.services.keys().chain(view.services.keys()).cloned().collect()
    }

    /// Like [`Self::update_all_without_ops`], but recompiles only the `touched` Services.
    pub fn update_without_ops(
        &mut self,
        view: &NodeView,
        touched: &BTreeSet<NamespacedName>,
        adjust: ServiceAdjuster<'_>,
    ) -> KernelUpdate<P> {
        let changed = touched.iter().filter(|name| self.recompile(name, view, adjust).is_some()).count();
        KernelUpdate { ops: Vec::new(), complete: changed == 0 }
    }

    /// Recompiles the `touched` Services from `view`.
    pub fn update(&mut self, view: &NodeView, touched: &BTreeSet<NamespacedName>) -> KernelUpdate<P> {
        self.update_with(view, touched, NO_ADJUSTMENT)
    }

    /// Like [`Self::update`], but passes each Service through `adjust` first.
    pub fn update_with(
        &mut self,
        view: &NodeView,
        touched: &BTreeSet<NamespacedName>,
        adjust: ServiceAdjuster<'_>,
    ) -> KernelUpdate<P> {
        let mut changes = Changes::new();
        for name in touched {
            if let Some(change) = self.recompile(name, view, adjust) {
                changes.insert(name.clone(), change);
            }
        }
        let (ops, complete) = P::step(&changes, &self.facts, &mut self.book);
        KernelUpdate { ops, complete }
    }

    /// Recompiles one Service. Returns `None` if its rules are unchanged.
    fn recompile(&mut self, name: &NamespacedName, view: &NodeView, adjust: ServiceAdjuster<'_>) -> Option<Change<P>> {
        let old = self.services.get(name).cloned();
        let mut compile =
            |service: &ServiceView| P::service(service, (&self.facts, &self.zone), (old.as_deref(), &mut self.book));
        let new = view.services.get(name).and_then(|service| compile(&adjust(name, service))).map(Arc::new);
        if old == new {
            return None;
        }
        match &new {
            Some(new) => self.services.insert(name.clone(), new.clone()),
            None => self.services.remove(name),
        };
        Some(Change { old, new })
    }
}
