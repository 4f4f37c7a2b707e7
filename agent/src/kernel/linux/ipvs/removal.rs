//! Finds the TCP connections that the removal of real and virtual servers will end.
//!
//! IPVS forgets them in silence and deletes their conntrack entries, so they have to be listed beforehand. The list may
//! have more, because an entry does not name its virtual server. Only those that do lose their entry are reset.

use super::{Sockets, servers};
use crate::kernel::linux::conntrack::{OpenConnection, list_translated_to};
use crate::kernel::linux::wire::Request;
use crate::plan::ipvs::{Op, VirtualServerId};
use crate::plan::service::Protocol;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

/// Real servers by their virtual server.
pub(super) type Reals = BTreeMap<VirtualServerId, BTreeSet<SocketAddr>>;

/// Returns the virtual server from which `op` removes a real server or all, if it may carry TCP.
pub(super) fn affected_server(op: &Op) -> Option<VirtualServerId> {
    let (Op::Delete { at } | Op::Unreal { at, .. }) = op else { return None };
    matches!(at, VirtualServerId::Address(Protocol::Tcp, _) | VirtualServerId::Mark(..)).then_some(*at)
}

/// Returns the real servers that `ops` remove and that have connections. They get no new ones from now on, which a
/// listing would miss.
pub(super) fn quiesce(sockets: &mut Sockets, ops: &[Op]) -> io::Result<Reals> {
    let mut in_use = Reals::new();
    for at in ops.iter().filter_map(affected_server).collect::<BTreeSet<_>>() {
        in_use.insert(at, servers::dump_reals_in_use(&mut sockets.generic, sockets.family, &at)?);
    }
    let removed = select_removed(&in_use, ops);

    let mut requests: Vec<Request> = Vec::new();
    for (at, addresses) in &removed {
        let without_weight = |address: &SocketAddr| Op::Real { at: *at, address: *address, weight: 0, is_new: false };
        let ops = addresses.iter().map(without_weight);
        requests.extend(ops.filter_map(|op| servers::encode_request(&op, sockets.family)));
    }
    // A request fails only for a server that is gone already.
    sockets.generic.send_batch(&requests)?;
    Ok(removed)
}

/// Returns those of the `reals` that `ops` remove.
fn select_removed(reals: &Reals, ops: &[Op]) -> Reals {
    let mut removed = Reals::new();
    for op in ops {
        let Some((at, present)) = affected_server(op).and_then(|at| reals.get_key_value(&at)) else { continue };
        match op {
            Op::Unreal { address, .. } => removed.entry(*at).or_default().extend(present.get(address)),
            _ => removed.entry(*at).or_default().extend(present),
        }
    }
    removed.retain(|_, addresses| !addresses.is_empty());
    removed
}

/// Lists the open connections to the `removed` real servers. Uses the calling thread's network namespace.
pub(super) fn list_connections(removed: &Reals) -> io::Result<Vec<OpenConnection>> {
    list_translated_to(&removed.values().flatten().copied().collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_only_the_removed_real_servers_that_are_in_use() {
        let [busy, idle, kept] = [1, 2, 3].map(|host| SocketAddr::from(([10, 244, 0, host], 80)));
        let server = |port| VirtualServerId::Address(Protocol::Tcp, SocketAddr::from(([10, 96, 0, 1], port)));
        let [shrunk, deleted, unused] = [80, 81, 82].map(server);
        let in_use = Reals::from([(shrunk, [busy, kept].into()), (deleted, [kept].into()), (unused, [].into())]);
        let ops = [
            Op::Unreal { at: shrunk, address: busy },
            Op::Unreal { at: shrunk, address: idle },
            Op::Delete { at: deleted },
            Op::Delete { at: unused },
        ];
        assert_eq!(select_removed(&in_use, &ops), Reals::from([(shrunk, [busy].into()), (deleted, [kept].into())]));
    }
}
