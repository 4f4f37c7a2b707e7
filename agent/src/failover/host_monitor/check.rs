//! Checks another host on behalf of the leader, with echo requests and TCP connections.

use crate::packet::echo::{Echo, EchoSockets};
use fairlead_proto::host_check::{MAX_ADDRESSES, MAX_ENDPOINTS, Schedule, connect_to_endpoints};
use fairlead_proto::v1::{HostCheckAnswer, HostCheckQuery};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

/// Interval at which the sockets are read during a check.
const READ_INTERVAL: Duration = Duration::from_millis(10);

/// Runs a check, for at most 3 s. Targets beyond the limits and invalid ones are left out.
///
/// Silence is conclusive only if it is for each kind of target in the query, since a firewall may drop the other kind.
pub async fn check_host(query: &HostCheckQuery) -> HostCheckAnswer {
    let addresses: Vec<IpAddr> = parse_targets(&query.addresses, MAX_ADDRESSES);
    let endpoints: Vec<SocketAddr> = parse_targets(&query.endpoints, MAX_ENDPOINTS);
    let window = Duration::from_millis(query.window_ms.into());
    let needs_accept = query.until_accepted && !endpoints.is_empty();

    // Both run at once. A sign of life from the one that ends first makes the other unnecessary.
    let mut pings = pin!(ping(&addresses, window));
    let mut connections = pin!(connect_to_endpoints(&endpoints, window, query.until_accepted));
    tokio::select! {
        icmp = &mut pings => {
            if icmp.host_responded && !needs_accept {
                return icmp;
            }
            let tcp = connections.await;
            combine(query, &icmp, &tcp)
        }
        tcp = &mut connections => {
            if tcp.host_responded {
                return tcp;
            }
            let icmp = pings.await;
            combine(query, &icmp, &tcp)
        }
    }
}

/// Merges the results of the echo requests and of the connections.
fn combine(query: &HostCheckQuery, icmp: &HostCheckAnswer, tcp: &HostCheckAnswer) -> HostCheckAnswer {
    // This looks at the query, not at the parsed targets, so that a kind with only invalid ones is inconclusive.
    let conclusive = if query.endpoints.is_empty() {
        icmp.conclusive
    } else {
        // An echo reply says nothing about the endpoints, so it does not spoil a check that waits for one to accept.
        let is_icmp_complete = query.addresses.is_empty() || icmp.conclusive || icmp.host_responded;
        tcp.conclusive && is_icmp_complete
    };
    HostCheckAnswer {
        host_responded: icmp.host_responded || tcp.host_responded,
        endpoint_accepted: tcp.endpoint_accepted,
        conclusive,
    }
}

/// Returns the valid ones among the first `limit` of `texts`.
fn parse_targets<T: std::str::FromStr>(texts: &[String], limit: usize) -> Vec<T> {
    texts.iter().take(limit).filter_map(|text| text.parse().ok()).collect()
}

/// Sends rounds of echo requests until one is answered or `window` ends.
async fn ping(addresses: &[IpAddr], window: Duration) -> HostCheckAnswer {
    if addresses.is_empty() {
        return HostCheckAnswer::default();
    }
    let mut sockets = EchoSockets::new();
    let mut schedule = Schedule::start(window);
    let mut sequence = 0;
    let mut sent_every_round = true;
    loop {
        // The sockets do not wake this task, so the wait is interrupted to read them.
        let waited = tokio::time::timeout(READ_INTERVAL, schedule.next_round()).await;
        let replies = sockets.receive();
        if replies.iter().any(|reply| addresses.contains(&reply.address)) {
            return HostCheckAnswer { host_responded: true, ..HostCheckAnswer::default() };
        }
        let Ok(has_next_round) = waited else { continue };
        if !has_next_round {
            // A host without a route, or a process that was stalled, has observed nothing.
            let conclusive = sent_every_round && schedule.is_on_time();
            return HostCheckAnswer { conclusive, ..HostCheckAnswer::default() };
        }
        sequence += 1;
        if !send_round(&mut sockets, addresses, sequence) {
            sent_every_round = false;
        }
    }
}

/// Sends an echo request to each address. Returns whether any of them could be sent.
fn send_round(sockets: &mut EchoSockets, addresses: &[IpAddr], sequence: u16) -> bool {
    let mut has_sent = false;
    for &address in addresses {
        if sockets.send(Echo { address, sequence }).is_ok() {
            has_sent = true;
        }
    }
    has_sent
}
