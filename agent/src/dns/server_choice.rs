//! Finds a server that confirms reads sooner than the one that the zone stream uses.
//!
//! A follower of three members takes a third as long as their leader, and a server in another site adds its round trip. The
//! comparison uses streams of its own, so a slow or dead server delays no query.

use super::followed_zone::{FollowedZone, NO_BARRIER};
use super::stream::connect;
use crate::sync::certificate::NodeCertificate;
use fairlead_proto::v1::ZoneRequest;
use fairlead_server_dns::COSTLY_READS_HEADER;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;

/// Servers are compared only by an agent that makes this many reads within [`BUSY_WINDOW`].
pub(super) const BUSY_READS: u64 = 100;
const BUSY_WINDOW: Duration = Duration::from_secs(10);
/// The minimum time between two comparisons.
pub(super) const COMPARISON_INTERVAL: Duration = Duration::from_secs(60);
/// The shortest of this many reads counts.
const SAMPLES: u64 = 16;
/// Added to the leader's time. Consecutive reads hide its cost, which is that of waking more processes.
const COSTLY_PENALTY: Duration = Duration::from_millis(1);
/// Time limit for measuring one server.
const SAMPLING_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns a server that is clearly faster than `current`, once there is one.
pub(super) async fn find_faster(certificate: &NodeCertificate, zone: &FollowedZone, current: &str) -> String {
    loop {
        // Wait for a busy period.
        while timeout(BUSY_WINDOW, zone.until_requested(BUSY_READS)).await.is_err() {}
        let mut times = Vec::new();
        for server in certificate.servers() {
            // A server that fails or hangs is simply no candidate.
            if let Ok(Some(time)) = timeout(SAMPLING_TIMEOUT, read_time(certificate, zone, &server)).await {
                times.push((time, server));
            }
        }
        if let Some(server) = clearly_faster(&times, current) {
            return server.to_owned();
        }
        sleep(COMPARISON_INTERVAL).await;
    }
}

/// Returns the fastest server if it saves a quarter of the time. Less may be noise.
fn clearly_faster<'a>(times: &'a [(Duration, String)], current: &str) -> Option<&'a str> {
    let (current_time, _) = times.iter().find(|(_, server)| server == current)?;
    let (best_time, best_server) = times.iter().min()?;
    if *best_time < *current_time * 3 / 4 { Some(best_server) } else { None }
}

/// Measures how long `server` takes to confirm a read, which is to echo the number of a barrier request. Returns `None`
/// on any failure, which only leaves the server out of this comparison.
async fn read_time(certificate: &NodeCertificate, zone: &FollowedZone, server: &str) -> Option<Duration> {
    let mut client = connect(certificate, server, &fairlead_proto::tls::Traffic::default()).await.ok()?;
    let (requests, queue) = mpsc::channel(1);
    // Starting at the zone's position spares the server from sending all of it.
    requests.send(zone.first_request(NO_BARRIER)).await.ok()?;
    let response = client.follow(ReceiverStream::new(queue)).await.ok()?;
    let is_costly = response.metadata().contains_key(COSTLY_READS_HEADER);
    let penalty = if is_costly { COSTLY_PENALTY } else { Duration::ZERO };

    let mut messages = response.into_inner();
    let mut shortest = SAMPLING_TIMEOUT;
    for barrier in 1..=SAMPLES {
        let started = Instant::now();
        requests.send(ZoneRequest { barrier, ..ZoneRequest::default() }).await.ok()?;
        // Changes to the zone may precede the echo. They are skipped, because the main stream applies them.
        while messages.message().await.ok()??.barrier < barrier {}
        shortest = shortest.min(started.elapsed());
    }
    Some(shortest + penalty)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_only_for_a_clear_gain() {
        let times = [("a", 600), ("b", 300), ("c", 380)].map(|(name, us)| (Duration::from_micros(us), name.to_owned()));
        assert_eq!(clearly_faster(&times, "a"), Some("b"));
        assert_eq!(clearly_faster(&times, "b"), None);
        assert_eq!(clearly_faster(&times, "c"), None);
        assert_eq!(clearly_faster(&times, "not measured"), None);
    }
}
