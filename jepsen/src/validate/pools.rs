//! Checks address pools, using lists of the Services that compete for one. A LoadBalancer has one address, keeps it,
//! and is pending only while no address is free. Other Services have none. [`super::addresses`] checks uniqueness at
//! the revisions between the lists.

use super::{anomaly, verdict};
use crate::history::Verdict;
use crate::hosts::POOL_SIZE;
use crate::workload::pools::{PoolSnapshot, PoolUser};
use std::collections::{BTreeMap, BTreeSet};

/// Checks each list, and each Service from one list to the next.
#[must_use]
pub fn check_pools(snapshots: &[PoolSnapshot]) -> Verdict {
    let mut ordered: Vec<&PoolSnapshot> = snapshots.iter().collect();
    ordered.sort_by_key(|snapshot| snapshot.revision);
    let (mut anomalies, mut saw_pending_served) = (Vec::new(), false);
    let mut earlier: BTreeMap<&(String, i64), &PoolUser> = BTreeMap::new();
    for PoolSnapshot { revision, services } in ordered {
        let in_use: BTreeSet<&String> = services.iter().flat_map(|user| &user.ingress).collect();
        let mut seen = BTreeSet::new();
        for user in services {
            let before = earlier.insert(&user.version, user);
            saw_pending_served |= before.is_some_and(|before| before.ingress.is_empty()) && !user.ingress.is_empty();
            let kind = if !user.ingress.iter().all(|address| seen.insert(address)) {
                Some("address-held-twice")
            } else if before.is_some_and(|before| !before.ingress.is_empty() && before.ingress != user.ingress) {
                Some("address-changed")
            } else {
                problem(user, in_use.len() < usize::from(POOL_SIZE))
            };
            let message = || format!("{user:?} at revision {revision}, with {in_use:?} in use");
            anomalies.extend(kind.map(|kind| anomaly(kind, message())));
        }
    }
    if saw_pending_served || !anomalies.is_empty() {
        verdict(anomalies)
    } else {
        Verdict::Unknown("no pending Service was seen to get an address".to_owned())
    }
}

fn problem(user: &PoolUser, has_free_address: bool) -> Option<&'static str> {
    let is_pending = user.is_load_balancer && user.ingress.is_empty();
    if user.ingress.len() > usize::from(user.is_load_balancer) {
        Some("address-not-released")
    } else if user.ingress != user.assigned {
        Some("status-differs-from-assignment")
    } else if is_pending && has_free_address {
        Some("pending-despite-free-address")
    } else if user.pending_reason.as_deref() != is_pending.then_some("PoolExhausted") {
        Some("wrong-pending-reason")
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hosts::pool_address;
    use crate::validate::anomaly_kinds;

    fn holder(name: &str, address: u8) -> PoolUser {
        let addresses = vec![pool_address(address).to_string()];
        PoolUser { ingress: addresses.clone(), assigned: addresses, pending_reason: None, ..pending(name) }
    }

    fn pending(name: &str) -> PoolUser {
        PoolUser {
            name: name.to_owned(),
            version: (name.to_owned(), 1),
            is_load_balancer: true,
            pending_reason: Some("PoolExhausted".to_owned()),
            ..PoolUser::default()
        }
    }

    /// Checks a list in which `a` has the last free address and `b` is pending, and a later one with `changed` instead
    /// of those two.
    fn check(changed: &[PoolUser]) -> Vec<&'static str> {
        let others: Vec<PoolUser> = (1..POOL_SIZE).map(|address| holder(&address.to_string(), address)).collect();
        let snapshot =
            |revision, users: &[PoolUser]| PoolSnapshot { revision, services: [others.as_slice(), users].concat() };
        anomaly_kinds(check_pools(&[snapshot(9, changed), snapshot(5, &[holder("a", 0), pending("b")])]))
    }

    fn changed_to_cluster_ip(user: PoolUser) -> PoolUser {
        PoolUser { version: (user.name.clone(), 2), is_load_balancer: false, pending_reason: None, ..user }
    }

    #[test]
    fn freed_address_goes_to_a_pending_service() {
        assert_eq!(check(&[holder("b", 0)]), [""; 0]);
        assert_eq!(check(&[changed_to_cluster_ip(pending("a")), holder("b", 0)]), [""; 0]);
        assert_eq!(check(&[holder("a", 0), pending("b")]), ["unknown"]);
        assert_eq!(anomaly_kinds(check_pools(&[])), ["unknown"]);
    }

    #[test]
    fn detects_pool_violations() {
        assert_eq!(check(&[holder("a", 0), holder("b", 0)]), ["address-held-twice"]);
        assert_eq!(check(&[pending("a"), holder("b", 0)]), ["address-changed"]);
        assert_eq!(check(&[pending("b")]), ["pending-despite-free-address"]);
        assert_eq!(check(&[changed_to_cluster_ip(holder("a", 0))]), ["address-not-released"]);
        assert_eq!(check(&[PoolUser { assigned: Vec::new(), ..holder("b", 0) }]), ["status-differs-from-assignment"]);
        let unexplained = PoolUser { pending_reason: None, ..pending("b") };
        assert_eq!(check(&[holder("a", 0), unexplained]), ["wrong-pending-reason"]);
    }
}
