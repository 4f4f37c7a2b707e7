//! Collects the facts for `check` from the cluster as a whole and from each server directly.

use crate::client::check::cluster::{Certificate, Cluster, Server, differ};
use crate::client::check::host::Skew;
use crate::client::connect::{Link, Servers};
use crate::client::failure::Failure;
use crate::options::Global;
use fairlead_agent::diagnostics::connectivity::dial::resolve;
use fairlead_agent::diagnostics::connectivity::dns::{Kind, Record};
use fairlead_proto::model::Key;
use fairlead_proto::tls;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{
    CertificateStatus, CertificatesRequest, HistoryEvent, HistoryRequest, Kind as ObjectKind, ListTokensRequest,
    MemberStatus, StatusResponse,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Timeout for a request to one server.
const SERVER_WITHIN: Duration = Duration::from_secs(5);
/// Timeout for a DNS query to one server.
const DNS_WITHIN: Duration = Duration::from_secs(2);
/// How often to fetch the status again while the members' digests differ.
const DIGEST_RECHECKS: usize = 3;
/// Delay before each of those rechecks.
const DIGEST_RECHECK_DELAY: Duration = Duration::from_millis(300);
/// Maximum age of the `Warning` events to report, in seconds.
const LATELY_S: i64 = 900;
/// Maximum number of recent events to search for warnings.
const EVENTS: u32 = 1_000;

type Client = AccessClient<Link>;

/// Returns the current time in milliseconds since the Unix epoch.
fn now_ms() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_millis()).unwrap_or(i64::MAX)
}

/// Collects the facts about the servers. `status` is the cluster status fetched at the start of the check.
///
/// # Errors
/// Fails if the client configuration is unusable or the status cannot be fetched again to recheck the digests. Errors
/// from individual servers are recorded in the result.
pub async fn cluster(global: &Global, servers: &Servers, status: StatusResponse) -> Result<Cluster, Failure> {
    let mut again = Vec::new();
    while differ(&status).is_some() && again.len() < DIGEST_RECHECKS {
        tokio::time::sleep(DIGEST_RECHECK_DELAY).await;
        again.push(servers.status().await?);
    }
    let reached = status.members.iter().filter(|member| !member.grpc_address.is_empty());
    let asked = reached.map(|member| server(servers, member, &status.cluster_domain));
    let each = futures::future::join_all(asked).await;
    let own = global.target()?.credentials.and_then(|credentials| {
        let to_s = tls::not_after(&credentials.certificate)?;
        Some(Certificate { of: "this client".to_owned(), authority: false, from_s: 0, to_s })
    });
    let now_s = now_ms() / 1_000;
    let list = async |mut client: Client, request| client.list_tokens(request).await;
    let recent = HistoryRequest { limit: EVENTS, ..HistoryRequest::default() };
    let (tokens, history) =
        tokio::join!(briefly(servers.access(ListTokensRequest {}, list)), briefly(servers.history(recent)));
    let history = history.map(|history| history.events).unwrap_or_default();
    Ok(Cluster {
        again,
        servers: each,
        tokens: tokens.map(|answer| answer.tokens),
        own,
        warnings: without_startups(history).into_iter().filter(|event| is_warning(event, now_s)).collect(),
        now_s,
        status,
    })
}

/// Limits a request to [`SERVER_TIMEOUT`]. Without a quorum, some requests would otherwise wait for the full request
/// timeout.
async fn briefly<T>(request: impl Future<Output = Result<T, Failure>>) -> Result<T, String> {
    match tokio::time::timeout(SERVER_WITHIN, request).await {
        Ok(answer) => answer.map_err(|failure| failure.text()),
        Err(_) => Err(format!("no response within {} s", SERVER_WITHIN.as_secs())),
    }
}

/// Removes the first `NotReady` event of each new pod that became ready afterwards: every probed pod starts that way.
fn without_startups(events: Vec<HistoryEvent>) -> Vec<HistoryEvent> {
    let mut starting: BTreeMap<Key, Option<usize>> = BTreeMap::new();
    let mut resolved = BTreeSet::new();
    for (index, event) in events.iter().enumerate() {
        let Some(key) = event.key.as_ref().map(Key::from_wire).filter(|key| key.kind == ObjectKind::Pod) else {
            continue;
        };
        match event.reason.as_str() {
            "Created" => drop(starting.insert(key, None)),
            "NotReady" => drop(starting.entry(key).and_modify(|first| *first = first.or(Some(index)))),
            "Ready" => resolved.extend(starting.remove(&key).flatten()),
            _ => {}
        }
    }
    events.into_iter().enumerate().filter(|(index, _)| !resolved.contains(index)).map(|(_, event)| event).collect()
}

fn is_warning(event: &HistoryEvent, now_s: i64) -> bool {
    let at = event.time.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_second);
    event.r#type == "Warning" && now_s.saturating_sub(at) < LATELY_S
}

/// Returns the cluster status and this host's clock skew against each server that responds. The host need not have
/// joined.
pub async fn status_and_skews(servers: &Servers) -> Result<(StatusResponse, Vec<Skew>), String> {
    let before = now_ms();
    let status = servers.status().await.map_err(|failure| failure.text())?;
    let first = skew((before, now_ms()), &status);
    let others = status.members.iter().filter(|member| member.name != status.server && !member.grpc_address.is_empty());
    let asked = others.map(|member| async move {
        let one = servers.only(&member.grpc_address, SERVER_WITHIN);
        let before = now_ms();
        let status = one.status().await.ok()?;
        skew((before, now_ms()), &status)
    });
    let others = futures::future::join_all(asked).await;
    Ok((status, first.into_iter().chain(others.into_iter().flatten()).collect()))
}

/// Returns the bounds on how far the local clock is ahead of the responding server's. `before` and `after` are the
/// local times around the request. Returns `None` if the server did not report its time.
fn skew((before, after): (i64, i64), status: &StatusResponse) -> Option<Skew> {
    let own = status.members.iter().find(|member| member.name == status.server)?;
    let theirs = i64::try_from(own.clock_ms).ok().filter(|ms| *ms > 0)?;
    Some(Skew { of: own.name.clone(), low_ms: before.saturating_sub(theirs), high_ms: after.saturating_sub(theirs) })
}

/// Queries one member directly for its clock, certificates and DNS serial.
async fn server(servers: &Servers, member: &MemberStatus, domain: &str) -> Server {
    let one = servers.only(&member.grpc_address, SERVER_WITHIN);
    let clock = async {
        let before = now_ms();
        let status = one.status().await.map_err(|failure| failure.text())?;
        skew((before, now_ms()), &status).ok_or_else(|| "the server did not report its time".to_owned())
    };
    let certificates = async {
        let list = async |mut client: Client, request| client.certificates(request).await;
        match one.access(CertificatesRequest {}, list).await {
            Ok(answer) => Ok(answer.certificates.iter().filter_map(certificate).collect()),
            // A server without TLS answers FAILED_PRECONDITION.
            Err(failure) if failure.is_conflict() => Ok(Vec::new()),
            Err(failure) => Err(failure.text()),
        }
    };
    let dns = async {
        let is_known = !member.dns_address.is_empty();
        if is_known { Some(serial(&member.dns_address, domain).await) } else { None }
    };
    let (clock, certificates, dns) = tokio::join!(clock, certificates, dns);
    Server { name: member.name.clone(), clock, certificates, dns }
}

/// Queries the DNS server at `address` for the serial number in the SOA record of `domain`.
async fn serial(address: &str, domain: &str) -> Result<u32, String> {
    let found = tokio::net::lookup_host(address).await.map_err(|error| format!("{address}: {error}"))?.next();
    let at = found.ok_or_else(|| format!("{address} does not resolve to an IP address"))?;
    let reply = resolve(at, (domain, Kind::Soa), DNS_WITHIN).await?;
    let serial = reply.records.iter().find_map(|record| match record {
        Record::Serial(serial) => Some(*serial),
        _ => None,
    });
    serial.ok_or_else(|| format!("the {} response contains no SOA record for the zone", reply.code_name()))
}

fn certificate(one: &CertificateStatus) -> Option<Certificate> {
    let second = |text: &str| text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second);
    let authority = one.generation > 0;
    let of = match (authority, one.member.is_empty()) {
        (true, _) => format!("{}, generation {}", one.what, one.generation),
        (false, true) => one.what.clone(),
        (false, false) => format!("{} of {}", one.what, one.member),
    };
    Some(Certificate { of, authority, from_s: second(&one.not_before)?, to_s: second(&one.not_after)? })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_is_bounded_by_request_times() {
        let own = MemberStatus { name: "n1".into(), clock_ms: 10_000, ..MemberStatus::default() };
        let status = StatusResponse { members: vec![own], server: "n1".into(), ..StatusResponse::default() };
        let seen = skew((9_990, 10_040), &status).unwrap();
        assert_eq!((seen.low_ms, seen.high_ms, seen.certain_ms()), (-10, 40, 0));
        assert_eq!(skew((12_000, 12_010), &status).unwrap().certain_ms(), 2_000);
        let older =
            StatusResponse { members: vec![MemberStatus { name: "n1".into(), ..MemberStatus::default() }], ..status };
        assert!(skew((1, 2), &older).is_none());
    }

    #[test]
    fn completed_pod_startup_is_not_a_warning() {
        let event = |line: &str| {
            let (pod, reason) = line.split_once(' ').unwrap();
            let key = Some(Key::new(ObjectKind::Pod, "default", pod).to_wire());
            HistoryEvent { key, reason: reason.into(), ..HistoryEvent::default() }
        };
        let all = ["a Created", "a NotReady", "b Created", "b NotReady", "a Ready", "a NotReady", "a Ready"];
        let kept = ["a Created", "b Created", "b NotReady", "a Ready", "a NotReady", "a Ready"];
        assert_eq!(without_startups(all.map(event).into()), kept.map(event));
    }

    #[test]
    fn only_recent_warnings_count() {
        let event =
            |kind: &str, time: &str| HistoryEvent { r#type: kind.into(), time: time.into(), ..HistoryEvent::default() };
        let now = "2026-01-01T10:00:00Z".parse::<jiff::Timestamp>().unwrap().as_second();
        assert!(is_warning(&event("Warning", "2026-01-01T09:50:00Z"), now));
        assert!(!is_warning(&event("Normal", "2026-01-01T09:50:00Z"), now));
        assert!(!is_warning(&event("Warning", "2026-01-01T09:40:00Z"), now));
    }
}
