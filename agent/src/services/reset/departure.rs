//! Resets the connections that depend on this host's rules, before those or the host itself disappear.
//!
//! Everything here blocks, acts in the calling thread's network namespace, and only logs its failures: none of them is a
//! reason to keep the rules. The [`Gate`] stays closed afterwards.

use super::gate::Gate;
use crate::kernel::keeper::Inventory;
use crate::kernel::linux::{OpenConnection, list_open, reset_and_wait};
use crate::plan::Family;
use ipnet::IpNet;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// After a handover, new connections may still arrive for this long, until the clients have heard of the next owner.
const SETTLING_TIME: Duration = Duration::from_millis(500);
/// At a shutdown, requests in flight get this long to finish.
const GRACE_PERIOD: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Time limit for the resets at a shutdown. With the handover, everything fits in the 20 s of `fairlead-drain.service`.
const SHUTDOWN_RESET_TIME: Duration = Duration::from_secs(6);
/// Time limit for the resets before rules are removed.
const REMOVAL_RESET_TIME: Duration = Duration::from_secs(30);
/// Time for the handshakes that passed just before the gate closed.
const HANDSHAKE_TIME: Duration = Duration::from_millis(100);

/// Returns whether `address` is in one of the `networks`.
pub(super) fn is_in(networks: &[IpNet], address: SocketAddr) -> bool {
    networks.iter().any(|network| network.contains(&address.ip()))
}

fn has_end_in(networks: &[IpNet], connection: &OpenConnection) -> bool {
    is_in(networks, connection.client) || is_in(networks, connection.flow.answered_from)
}

/// Ends the Service connections whose client and endpoint are both outside the `local` networks, because the host shuts
/// down. The others end with the programs of this host, which close them.
pub(super) fn end_forwarded(local: &[IpNet], inventory: &Inventory) {
    let is_forwarded = |connection: &OpenConnection| connection.is_to_service() && !has_end_in(local, connection);
    std::thread::sleep(SETTLING_TIME);
    close(&Gate { families: &Family::ALL, local: Some(local) }, inventory);
    let end = || {
        let grace_ends = Instant::now() + GRACE_PERIOD;
        loop {
            let open = list_open(&Family::ALL, is_forwarded)?;
            if open.is_empty() || Instant::now() >= grace_ends {
                return reset(open, SHUTDOWN_RESET_TIME);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    log_failure(end());
}

/// Ends all connections to Services in `families`, and those of the `remote_pods`, because their rules and routes are
/// about to be removed. Returns whether there were any. If not, it changes nothing.
pub(crate) fn end_all(families: &[Family], remote_pods: &[IpNet], inventory: &Inventory) -> bool {
    let is_ending = |connection: &OpenConnection| connection.is_to_service() || has_end_in(remote_pods, connection);
    match list_open(families, is_ending) {
        Ok(open) if !open.is_empty() => {}
        Ok(_) => return false,
        Err(error) => {
            log_failure(Err(error));
            return false;
        }
    }
    close(&Gate { families, local: None }, inventory);
    log_failure(list_open(families, is_ending).and_then(|open| reset(open, REMOVAL_RESET_TIME)));
    true
}

/// Ends the connections from and to the `remote_pods`, which this host can no longer reach. It needs no [`Gate`], because
/// it also works once their routes are gone.
pub(crate) fn end_pod_connections(remote_pods: &[IpNet]) {
    if remote_pods.is_empty() {
        return;
    }
    let open = list_open(&Family::ALL, |connection| has_end_in(remote_pods, connection));
    log_failure(open.and_then(|open| reset(open, REMOVAL_RESET_TIME)));
}

fn close(gate: &Gate<'_>, inventory: &Inventory) {
    if let Err(error) = gate.close(inventory) {
        tracing::warn!(%error, "cannot hold back new connections, so those of the next moments will end without a reset");
    }
    std::thread::sleep(HANDSHAKE_TIME);
}

fn reset(connections: Vec<OpenConnection>, time_limit: Duration) -> io::Result<()> {
    if connections.is_empty() {
        return Ok(());
    }
    tracing::info!(connections = connections.len(), "resetting the connections that this host can no longer carry");
    reset_and_wait(connections, Instant::now() + time_limit)
}

fn log_failure(result: io::Result<()>) {
    if let Err(error) = result {
        tracing::warn!(%error, "failed to reset the connections that this host can no longer carry");
    }
}
