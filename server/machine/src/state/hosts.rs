//! Queries about hosts: a node by name, and the rules that apply from machine version 9 on.

use super::State;
use crate::derive::Rules;
use crate::ranges::family_of;
use crate::reservations::Reservation;
use crate::version::{FAILOVER_VERSION, HOST_NETWORKS_VERSION, RECORDS_VERSION};
use fairlead_proto::model::Key;
use fairlead_proto::v1::{Kind, Node};
use std::net::IpAddr;

impl State {
    /// Returns the node with this name.
    #[must_use]
    pub fn node(&self, name: &str) -> Option<&Node> {
        self.decoded_objects.get(&Key::new(Kind::Node, "", name))?.as_node()
    }

    /// Returns the rules by which endpoints are derived.
    #[must_use]
    pub fn rules(&self) -> Rules {
        let version = self.machine_version;
        Rules {
            stack: self.stack(),
            host_ips: version >= HOST_NETWORKS_VERSION,
            outages: version >= FAILOVER_VERSION,
            family: (version >= RECORDS_VERSION).then(|| self.addresses.family()),
        }
    }

    /// Returns the host networks that prevent `address` from being allocated, widest first.
    pub fn reservations(&self, address: IpAddr) -> impl Iterator<Item = Reservation<'_>> {
        let range = self.addresses.pool(family_of(address)).and_then(|range| range.network());
        let range = range.filter(|_| self.machine_version >= HOST_NETWORKS_VERSION);
        range.into_iter().flat_map(move |range| self.reservations.containing(range, address))
    }
}
