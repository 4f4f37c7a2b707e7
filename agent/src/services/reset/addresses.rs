//! Finds the LoadBalancer addresses that no Service has any more. Pure.
//!
//! Nobody announces such an address, so the packets of clients on other hosts soon stop arriving.

use fairlead_proto::view::{NamespacedName, NodeView};
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

#[derive(Default)]
pub(super) struct Addresses {
    by_service: BTreeMap<NamespacedName, Vec<IpAddr>>,
    /// The number of Services that share each address.
    users: BTreeMap<IpAddr, usize>,
    /// The addresses that have lost their last Service since [`Self::take_withdrawn`].
    withdrawn: BTreeSet<IpAddr>,
}

impl Addresses {
    /// Records the current addresses of the Service `name`, which may have been deleted.
    pub fn follow(&mut self, view: &NodeView, name: &NamespacedName) {
        let listed = view.services.get(name).map(|service| service.item().load_balancer_ips).unwrap_or_default();
        self.set(name, listed.iter().filter_map(|ip| ip.parse().ok()).collect());
    }

    /// Records the deletion of the Services that `view` lacks.
    pub fn forget_deleted(&mut self, view: &NodeView) {
        let deleted = self.by_service.keys().filter(|name| !view.services.contains_key(*name));
        for name in deleted.cloned().collect::<Vec<_>>() {
            self.set(&name, Vec::new());
        }
    }

    pub fn is_in_use(&self, address: IpAddr) -> bool {
        self.users.contains_key(&address)
    }

    pub fn take_withdrawn(&mut self) -> BTreeSet<IpAddr> {
        std::mem::take(&mut self.withdrawn)
    }

    fn set(&mut self, name: &NamespacedName, addresses: Vec<IpAddr>) {
        for address in &addresses {
            *self.users.entry(*address).or_default() += 1;
            self.withdrawn.remove(address);
        }
        let previous = if addresses.is_empty() {
            self.by_service.remove(name)
        } else {
            self.by_service.insert(name.clone(), addresses)
        };
        for address in previous.into_iter().flatten() {
            let Some(users) = self.users.get_mut(&address) else { continue };
            *users -= 1;
            if *users == 0 {
                self.users.remove(&address);
                self.withdrawn.insert(address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_is_withdrawn_with_its_last_service() {
        let address = IpAddr::from([198, 51, 100, 7]);
        let [first, second] = ["first", "second"].map(|name| NamespacedName::new("default", name));
        let mut addresses = Addresses::default();
        for name in [&first, &first, &second] {
            addresses.set(name, vec![address]);
        }
        addresses.set(&first, Vec::new());
        assert_eq!(addresses.take_withdrawn(), [].into(), "another Service shares it");

        addresses.set(&second, Vec::new());
        addresses.set(&first, vec![address]);
        assert_eq!(addresses.take_withdrawn(), [].into(), "another Service has taken it over");

        addresses.forget_deleted(&NodeView::default());
        assert_eq!(addresses.take_withdrawn(), [address].into());
        assert!(!addresses.is_in_use(address));
    }
}
