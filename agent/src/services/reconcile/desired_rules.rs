//! The first half of a reconcile pass: updates the desired rules, and decides how the kernel has to follow.
//!
//! Most rules belong to one Service, and are updated incrementally. The fixed rules belong to none and depend on the
//! node's facts. Only a full sync, which compares the kernel with the desired rules, rewrites them. Clearing `in_sync`
//! requests one.

use crate::cluster::view::shared::ClusterFacts;
use crate::host::Invalidated;
use crate::plan::compile::ServiceAdjuster;
use crate::plan::{Desired, KernelUpdate, Plane, compile};
use crate::runtime::metrics::now;
use crate::services::reconcile::Reconciler;
use crate::services::reconcile::kernel_update::PendingUpdate;
use fairlead_proto::view::{NamespacedName, NodeView, ViewChanges};
use std::collections::BTreeSet;
use std::time::Duration;

impl<P: Plane> Reconciler<P> {
    /// Compiles pending changes and returns the kernel update that is due, if any.
    pub(super) fn next_update(&mut self) -> Option<PendingUpdate<P>> {
        self.refresh_cluster_facts();
        // The clone is the same subscription. It leaves `self` free for the closure to borrow.
        let subscription = self.view.clone();
        // `None` if there is no view to act on, or if nothing has changed.
        let new_ops = subscription.take(|view, touched| self.compile(view, &touched)).flatten();
        if self.facts_changed {
            self.facts_changed = false;
            self.shared.set_facts(&self.facts);
        }

        if let Some(ops) = new_ops {
            if self.in_sync {
                return Some(PendingUpdate::Incremental(ops));
            }
            // A new view may fix a failed update, so it does not wait for the retry delay.
            return Some(PendingUpdate::Full);
        }
        let needs_full_sync = !self.in_sync && self.desired.is_some();
        let waits_for_retry = self.retry.at.is_some();
        if needs_full_sync && !waits_for_retry {
            return Some(PendingUpdate::Full);
        }
        None
    }

    /// Picks up changed cluster facts: the ClusterIP ranges and the servers' addresses, which no Service may claim as
    /// external addresses. The caller recompiles the Services and publishes the facts.
    fn refresh_cluster_facts(&mut self) {
        let cluster = self.shared.cluster();
        if ClusterFacts::from(&self.facts) == cluster {
            return;
        }
        self.facts.service_cidrs.clone_from(&cluster.service_cidrs);
        self.facts.servers.clone_from(&cluster.servers);
        self.facts_changed = true;
        if let Some(desired) = &mut self.desired {
            desired.facts.service_cidrs.clone_from(&cluster.service_cidrs);
            desired.facts.servers.clone_from(&cluster.servers);
            // The ClusterIP ranges are part of the fixed rules.
            self.in_sync = false;
        }
    }

    /// Picks up the host's latest facts and returns the rules that they invalidate.
    fn refresh_host_facts(&mut self, view: &NodeView, touched: &ViewChanges) -> Invalidated {
        let Some(host) = &mut self.host else { return Invalidated::Nothing };
        let invalidated = host.update_facts(view, touched, &mut self.facts);
        if invalidated == Invalidated::Nothing {
            return invalidated;
        }
        self.facts_changed = true;
        if let Some(desired) = &mut self.desired {
            desired.facts = self.facts.clone();
        }
        if invalidated == Invalidated::Everything {
            // That includes the fixed rules.
            self.in_sync = false;
        }
        invalidated
    }

    /// Updates `desired` from the view, of which `touched` names the changed parts.
    ///
    /// Returns the operations that make the same change in the kernel, or `None` if there is nothing to program or to
    /// report. The operations are usable only if `in_sync` is still set afterwards.
    fn compile(&mut self, view: &NodeView, touched: &ViewChanges) -> Option<Vec<P::Op>> {
        count_service_changes(view, touched);
        let revision_changed = self.revision != view.revision;
        self.revision = view.revision;
        let is_first = self.desired.is_none();
        let invalidated = self.refresh_host_facts(view, touched);
        let empty = || Desired { book: self.initial_resources.clone(), ..Desired::empty(self.facts.clone()) };
        let desired = self.desired.get_or_insert_with(empty);

        // Select the Services to recompile. The node's zone can affect the choice of endpoints in any of them.
        let zone_changed = touched.nodes && compile::node_zone(view, &self.facts) != desired.zone;
        let recompile_all = is_first || touched.all || zone_changed || invalidated == Invalidated::Everything;
        let now_ms = u64::try_from(self.epoch.elapsed().as_millis()).unwrap_or(u64::MAX);
        // `due` holds the Services whose rules change for a reason outside the view: time, a host or an ejection.
        let mut due = self.adjustments.update(view, touched, recompile_all, now_ms);
        let verdicts = self.verdicts.borrow_and_update().clone();
        due.append(&mut self.adjustments.set_verdicts(view, verdicts));
        self.shared.hosts().servers_word().unreachable = self.adjustments.unreachable_nodes();
        if let Invalidated::Services(mut services) = invalidated {
            due.append(&mut services);
        }

        // Tell the features that follow the Services which ones have changed. To each, `None` means all of them.
        if let Some(host) = &mut self.host {
            let changed = if recompile_all { None } else { Some(&touched.services) };
            host.note_services(view, changed, &self.facts);
        }
        if let Some(ejections) = self.ejections.as_ref().filter(|_| !is_first) {
            due.append(&mut ejections.take_outdated());
            let changed = if recompile_all { None } else { Some(touched.services.union(&due)) };
            ejections.plan(view, changed, &self.facts, &|name, service| self.adjustments.follow_hosts(name, service));
        }

        let adjust_service: ServiceAdjuster<'_> = &|name, service| {
            let service = self.adjustments.apply(name, service);
            match &self.ejections {
                Some(ejections) => ejections.apply(name, service, &self.facts),
                None => service,
            }
        };
        if let Some(resets) = &self.resets {
            let changed = if recompile_all { None } else { Some(touched.services.union(&due)) };
            resets.plan(view, changed, &self.facts, &self.adjustments.verdicts.dead, |name| {
                let service = view.services.get(name).filter(|_| self.adjustments.is_closing(name))?;
                Some(adjust_service(name, service).into_owned())
            });
        }
        // A kernel that is out of sync gets a full sync, so computing operations for it would be wasted.
        let KernelUpdate { ops, complete } = if recompile_all {
            if self.in_sync {
                desired.update_all_with(view, adjust_service)
            } else {
                desired.update_all_without_ops(view, adjust_service)
            }
        } else {
            let changed: BTreeSet<NamespacedName> = touched.services.union(&due).cloned().collect();
            if self.in_sync {
                desired.update_with(view, &changed, adjust_service)
            } else {
                desired.update_without_ops(view, &changed, adjust_service)
            }
        };
        if !complete {
            // The operations cover only a part of the change.
            self.in_sync = false;
        }
        self.recompile_at = self.adjustments.next_change_ms().map(|next| self.epoch + Duration::from_millis(next));

        // A new revision counts even without operations, because it has to be reported as applied.
        let needs_update = is_first || revision_changed || !complete || !ops.is_empty();
        // A pass that changes nothing ends without a sync, so it must not look as if one were pending.
        if needs_update {
            metrics::gauge!("kubeproxy_sync_proxy_rules_last_queued_timestamp_seconds").set(now());
        }
        needs_update.then_some(ops)
    }
}

fn count_service_changes(view: &NodeView, touched: &ViewChanges) {
    let count = if touched.all { view.services.len() } else { touched.services.len() };
    metrics::counter!("kubeproxy_sync_proxy_rules_service_changes_total").increment(count as u64);
}
