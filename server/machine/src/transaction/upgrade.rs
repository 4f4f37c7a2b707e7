//! Brings existing endpoints, LoadBalancer addresses and quotas up to date in the entry that raises the machine version.
//!
//! Each step scans all objects of a kind, but only once in a cluster's lifetime.

use super::{DirtyScope, Transaction};
use crate::derive::{self, Rules};
use crate::ranges::{Stack, family_of};
use crate::state::Selection;
use crate::version::{
    APPLICATIONS_VERSION, FALLBACKS_VERSION, FALSE_ALARMS_VERSION, LIMITS_VERSION, RETRIES_VERSION, TAKEOVER_VERSION,
};
use fairlead_proto::model::ObjectRef;
use fairlead_proto::model::annotations::PRIORITY;
use fairlead_proto::v1::{Kind, Pod};

impl Transaction<'_> {
    /// Marks what differs between the old and the current version and rules as dirty.
    pub(crate) fn upgrade_from(&mut self, old_version: u32, old_rules: Rules) {
        let new_version = self.state.machine_version();
        let reaches = |version: u32| old_version < version && new_version >= version;
        if reaches(TAKEOVER_VERSION) || reaches(FALSE_ALARMS_VERSION) || reaches(RETRIES_VERSION) {
            for (pool, _) in self.state.address_pools() {
                self.dirty.balancers.record_addresses(self.state.balancers().assigned_from(pool));
            }
        }
        if reaches(FALSE_ALARMS_VERSION) {
            self.mark_services_of_pods(derive::is_on_unreachable_host);
        }
        if reaches(FALLBACKS_VERSION) {
            self.mark_services_of_pods(|pod| pod.metadata.iter().any(|it| it.annotations.contains_key(PRIORITY)));
            self.dirty.pools_changed = true;
        }
        if reaches(LIMITS_VERSION) {
            self.dirty.addresses.extend(self.state.contested_addresses());
            self.mark_oversized_services();
        }
        if reaches(APPLICATIONS_VERSION) {
            let quotas = self.state.list_stored_after(Kind::ResourceQuota, "", None);
            self.dirty.quotas.extend(quotas.map(|(key, _)| key.namespace.clone()));
        }
        let rules = self.state.rules();
        if rules.host_ips != old_rules.host_ips {
            self.mark_services_of_pods(|pod| derive::host_ports(pod).any(|port| !port.host_ip.is_empty()));
        }
        if rules.outages != old_rules.outages {
            self.mark_nodes_no_longer_lost(old_rules);
        }
        if rules.family != old_rules.family {
            self.mark_changed_copies(old_rules);
            if rules.stack == Stack::Single {
                self.upgrade_pods_of_other_family(old_rules);
            }
        }
    }

    /// Marks the oversized Services, whose endpoints an older binary may have stored with their ports.
    fn mark_oversized_services(&mut self) {
        for (key, _) in self.state.list_stored_after(Kind::Service, "", None) {
            if self.state.selection(&key.namespace, &key.name).is_some_and(Selection::is_oversized) {
                self.dirty.services.insert((key.namespace.clone(), key.name.clone()), DirtyScope::All);
            }
        }
    }

    /// Marks the endpoints of the pods that a new rule affects.
    fn mark_services_of_pods(&mut self, is_affected: fn(&Pod) -> bool) {
        let pods = self.state.list(Kind::Pod, "").filter(|object| object.as_pod().is_some_and(is_affected));
        let pods: Vec<ObjectRef> = pods.collect();
        for pod in pods.iter().filter_map(|object| object.as_pod()) {
            self.mark_services_of(pod);
        }
    }

    /// Marks the endpoints that change when [`Rules::outages`] takes effect: those on nodes whose Ready
    /// condition a client wrote with the reason of an outage.
    fn mark_nodes_no_longer_lost(&mut self, old_rules: Rules) {
        let state = &*self.state;
        let nodes =
            state.nodes().filter(|node| derive::is_lost(node, old_rules) != derive::is_lost(node, state.rules()));
        let names = nodes.filter_map(|node| node.metadata.as_ref()).map(|metadata| &metadata.name);
        let pods: Vec<ObjectRef> = names.flat_map(|name| state.pods_on_node(name)).collect();
        for pod in pods.iter().filter_map(|object| object.as_pod()) {
            self.mark_services_of(pod);
        }
    }

    /// Marks the Endpoints objects whose [`derive::copied_fields`] change.
    fn mark_changed_copies(&mut self, old_rules: Rules) {
        let rules = self.state.rules();
        let is_changed = |object: &ObjectRef| {
            let service = object.as_service().filter(|service| derive::is_derived(service));
            service.is_some_and(|service| {
                derive::copied_fields(service, old_rules) != derive::copied_fields(service, rules)
            })
        };
        let keys: Vec<_> = self.state.list(Kind::Service, "").filter(is_changed).map(|object| object.key()).collect();
        for key in keys {
            self.mark_endpoints(&key.namespace, &key.name);
        }
    }

    /// Updates the pods whose first address is not of the cluster's family. They are served at their other address if
    /// they have one. That claim is new, so a pod that already holds the address keeps it.
    fn upgrade_pods_of_other_family(&mut self, old_rules: Rules) {
        let family = self.state.rules().family;
        let is_affected =
            |pod: &Pod| derive::pod_addresses(pod, old_rules).iter().any(|address| Some(family_of(*address)) != family);
        let pods = self.state.list(Kind::Pod, "").filter(|object| object.as_pod().is_some_and(is_affected));
        let pods: Vec<ObjectRef> = pods.collect();
        for object in pods {
            let (key, Some(pod)) = (object.key(), object.as_pod()) else { continue };
            for service in self.state.services_selecting(pod) {
                self.dirty.services.insert((key.namespace.clone(), service), DirtyScope::All);
            }
            let old_claims = derive::claimed_addresses(pod, old_rules);
            if old_claims != derive::claimed_addresses(pod, self.state.rules()) {
                self.state.reindex_claims(&key, pod, old_rules);
                self.dirty.addresses.extend(old_claims);
                self.write((*object).clone());
            }
        }
    }
}
