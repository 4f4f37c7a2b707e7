//! Where a host's clients and endpoints are, as far as that decides how their connections are translated.

use crate::Family;
use ipnet::IpNet;
use std::collections::BTreeMap;

/// The networks that a host connects to the rest of the cluster. By default, no client gets special treatment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Topology {
    /// The networks of the bridges that lead only to this host's containers and virtual machines.
    ///
    /// Where `externalTrafficPolicy: Local` leaves them no endpoint, such guests are served like the host itself.
    pub guests: Vec<IpNet>,
    /// The networks behind the host: traffic between one of them and any other network passes it in both directions.
    ///
    /// A connection that the host forwards from a ClusterIP is masqueraded unless its client or its endpoint is in one of
    /// them, because the reply would bypass the host. In a family without an entry, none is masqueraded for this reason.
    pub behind: BTreeMap<Family, Vec<IpNet>>,
}
