//! Checks another host on behalf of the leader, with echo requests and TCP connections.

use super::icmp::EchoSockets;
use super::ring::Echo;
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
    let mut pings = pin!(ping(&addresses, window));
    let mut connections = pin!(connect_to_endpoints(&endpoints, window, query.until_accepted));
    let needs_accept = query.until_accepted && !endpoints.is_empty();
    let (icmp, tcp) = tokio::select! {
        icmp = &mut pings => {
            if icmp.host_responded && !needs_accept {
                return icmp;
            }
            (icmp, connections.await)
        }
        tcp = &mut connections => {
            if tcp.host_responded {
                return tcp;
            }
            (pings.await, tcp)
        }
    };
    // An echo reply says nothing about the endpoints, so it does not spoil a check that waits for one to accept.
    let is_icmp_complete = query.addresses.is_empty() || icmp.conclusive || icmp.host_responded;
    HostCheckAnswer {
        host_responded: icmp.host_responded || tcp.host_responded,
        endpoint_accepted: tcp.endpoint_accepted,
        conclusive: if query.endpoints.is_empty() { icmp.conclusive } else { tcp.conclusive && is_icmp_complete },
    }
}

fn parse_targets<T: std::str::FromStr>(texts: &[String], limit: usize) -> Vec<T> {
    texts.iter().take(limit).filter_map(|text| text.parse().ok()).collect()
}

/// Sends rounds of echo requests until one is answered or `window` ends.
async fn ping(addresses: &[IpAddr], window: Duration) -> HostCheckAnswer {
    if addresses.is_empty() {
        return HostCheckAnswer::default();
    }
    let (mut sockets, mut schedule) = (EchoSockets::new(), Schedule::start(window));
    let (mut sequence, mut sent_every_round) = (0, true);
    loop {
        let is_due = tokio::time::timeout(READ_INTERVAL, schedule.next_round()).await.ok();
        if sockets.receive().iter().any(|reply| addresses.contains(&reply.address)) {
            return HostCheckAnswer { host_responded: true, ..HostCheckAnswer::default() };
        }
        match is_due {
            Some(true) => {
                sequence += 1;
                let sent = addresses.iter().filter(|&&address| sockets.send(Echo { address, sequence }).is_ok());
                sent_every_round &= sent.count() > 0;
            }
            Some(false) => {
                let conclusive = sent_every_round && schedule.is_on_time();
                return HostCheckAnswer { conclusive, ..HostCheckAnswer::default() };
            }
            None => {}
        }
    }
}
