//! Collects the facts for `check` from the cluster as a whole and from each server directly.

use crate::client::connect::{InterceptedChannel, ServerPool};
use crate::client::diagnosis::check::cluster::{CertificateValidity, ClusterFacts, ServerFacts, find_digest_mismatch};
use crate::client::diagnosis::check::host::ClockSkew;
use crate::client::failure::Failure;
use crate::options::GlobalOptions;
use fairlead_agent::diagnostics::connectivity::dial::query_dns;
use fairlead_agent::diagnostics::connectivity::dns::{Kind, Record};
use fairlead_proto::model::Key;
use fairlead_proto::tls;
use fairlead_proto::v1::access_client::AccessClient;
use fairlead_proto::v1::{
    CertificateStatus, CertificatesRequest, HistoryEvent, HistoryRequest, Kind as ObjectKind, ListTokensRequest,
    MemberStatus, StatusResponse, TokenStatus,
};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Timeout for a request to one server.
const SERVER_TIMEOUT: Duration = Duration::from_secs(5);
/// The same for a server that the others cannot reach. If it runs, its status takes a second for the same reason.
const UNREACHABLE_SERVER_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for a DNS query to one server.
const DNS_TIMEOUT: Duration = Duration::from_secs(2);
/// How often to fetch the status again while the members' digests differ.
const DIGEST_RECHECKS: usize = 3;
/// Delay before each of those rechecks.
const DIGEST_RECHECK_DELAY: Duration = Duration::from_millis(300);
/// Maximum age of the `Warning` events to report, in seconds.
const MAX_WARNING_AGE_S: i64 = 900;
/// Maximum number of recent events to search for warnings.
const MAX_EVENTS: u32 = 1_000;

type Client = AccessClient<InterceptedChannel>;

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
pub async fn collect(
    global: &GlobalOptions,
    servers: &ServerPool,
    status: StatusResponse,
) -> Result<ClusterFacts, Failure> {
    let mut rechecks = Vec::new();
    while find_digest_mismatch(&status).is_some() && rechecks.len() < DIGEST_RECHECKS {
        tokio::time::sleep(DIGEST_RECHECK_DELAY).await;
        rechecks.push(servers.status().await?);
    }
    let addressable = status.members.iter().filter(|member| !member.grpc_address.is_empty());
    let queries = addressable.map(|member| query_server(servers, member, &status.cluster_domain));
    let server_facts = futures::future::join_all(queries).await;
    let client_certificate = client_certificate(global)?;
    let now_s = now_ms() / 1_000;
    let history_request = HistoryRequest { limit: MAX_EVENTS, ..HistoryRequest::default() };
    let (tokens, history) =
        tokio::join!(with_server_timeout(list_tokens(servers)), with_server_timeout(servers.history(history_request)));
    let history = history.map(|history| history.events).unwrap_or_default();
    Ok(ClusterFacts {
        rechecks,
        servers: server_facts,
        tokens,
        client_certificate,
        warnings: without_startups(history).into_iter().filter(|event| is_warning(event, now_s)).collect(),
        now_s,
        status,
    })
}

/// Returns the validity of the certificate that this command uses, if any.
///
/// # Errors
/// Fails if the client configuration is unusable.
pub fn client_certificate(global: &GlobalOptions) -> Result<Option<CertificateValidity>, Failure> {
    Ok(global.target()?.credentials.and_then(|credentials| {
        let not_after_s = tls::not_after(&credentials.certificate)?;
        Some(CertificateValidity { subject: "this client".to_owned(), is_ca: false, not_before_s: 0, not_after_s })
    }))
}

/// Lists the certificates of one server, and the CAs.
pub async fn list_certificates(server: &ServerPool) -> Result<Vec<CertificateValidity>, String> {
    let list = async |mut client: Client, request| client.certificates(request).await;
    match server.access(CertificatesRequest {}, list).await {
        Ok(response) => Ok(response.certificates.iter().filter_map(parse_certificate_status).collect()),
        // A server without TLS answers FAILED_PRECONDITION.
        Err(failure) if failure.is_conflict() => Ok(Vec::new()),
        Err(failure) => Err(failure.text()),
    }
}

/// Lists the join tokens. Asks for the permission first, because a denied request is written to the audit log.
async fn list_tokens(servers: &ServerPool) -> Result<Vec<TokenStatus>, Failure> {
    if !servers.can_i("admin", "").await?.allowed {
        return Err(Failure::Plain("that needs the cluster-wide admin role".to_owned()));
    }
    let list = async |mut client: Client, request| client.list_tokens(request).await;
    Ok(servers.access(ListTokensRequest {}, list).await?.tokens)
}

/// Limits a request to [`SERVER_TIMEOUT`]. Without a quorum, some requests would otherwise wait for the full request
/// timeout.
async fn with_server_timeout<T>(request: impl Future<Output = Result<T, Failure>>) -> Result<T, String> {
    match tokio::time::timeout(SERVER_TIMEOUT, request).await {
        Ok(result) => result.map_err(|failure| failure.text()),
        Err(_) => Err(format!("no response within {} s", SERVER_TIMEOUT.as_secs())),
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
    let time_s = event.time.parse::<jiff::Timestamp>().map_or(0, jiff::Timestamp::as_second);
    event.r#type == "Warning" && now_s.saturating_sub(time_s).saturating_abs() < MAX_WARNING_AGE_S
}

/// Returns the cluster status and this host's clock skew against each server that responds. The host need not have
/// joined.
pub async fn status_and_skews(servers: &ServerPool) -> Result<(StatusResponse, Vec<ClockSkew>), String> {
    let before = now_ms();
    let status = servers.status().await.map_err(|failure| failure.text())?;
    let first = measure_skew(before, now_ms(), &status);
    let others = status.members.iter().filter(|member| member.name != status.server && !member.grpc_address.is_empty());
    let queries = others.map(|member| async move {
        let client = servers.for_server(&member.grpc_address, SERVER_TIMEOUT);
        let before = now_ms();
        let status = client.status().await.ok()?;
        measure_skew(before, now_ms(), &status)
    });
    let others = futures::future::join_all(queries).await;
    Ok((status, first.into_iter().chain(others.into_iter().flatten()).collect()))
}

/// Returns the bounds on how far the local clock is ahead of the responding server's. `before` and `after` are the
/// local times around the request. Returns `None` if the server did not report its time.
fn measure_skew(before: i64, after: i64, status: &StatusResponse) -> Option<ClockSkew> {
    let responder = status.members.iter().find(|member| member.name == status.server)?;
    let server_ms = i64::try_from(responder.clock_ms).ok().filter(|ms| *ms > 0)?;
    Some(ClockSkew {
        server: responder.name.clone(),
        low_ms: before.saturating_sub(server_ms),
        high_ms: after.saturating_sub(server_ms),
    })
}

/// Queries one member directly for its clock, certificates and DNS serial.
async fn query_server(servers: &ServerPool, member: &MemberStatus, domain: &str) -> ServerFacts {
    let timeout = if member.error.is_empty() { SERVER_TIMEOUT } else { UNREACHABLE_SERVER_TIMEOUT };
    let direct = servers.for_server(&member.grpc_address, timeout);
    let clock = async {
        let before = now_ms();
        let status = direct.status().await.map_err(|failure| failure.text())?;
        measure_skew(before, now_ms(), &status).ok_or_else(|| "the server did not report its time".to_owned())
    };
    let dns = async {
        let has_address = !member.dns_address.is_empty();
        if has_address { Some(query_soa_serial(&member.dns_address, domain).await) } else { None }
    };
    let (clock, certificates, dns) = tokio::join!(clock, list_certificates(&direct), dns);
    ServerFacts { name: member.name.clone(), clock, certificates, dns }
}

/// Queries the DNS server at `address` for the serial number in the SOA record of `domain`.
async fn query_soa_serial(address: &str, domain: &str) -> Result<u32, String> {
    let resolved = tokio::net::lookup_host(address).await.map_err(|error| format!("{address}: {error}"))?.next();
    let socket_address = resolved.ok_or_else(|| format!("{address} does not resolve to an IP address"))?;
    let reply = query_dns(socket_address, domain, Kind::Soa, DNS_TIMEOUT).await?;
    let serial = reply.records.iter().find_map(|record| match record {
        Record::Serial(serial) => Some(*serial),
        _ => None,
    });
    serial.ok_or_else(|| format!("the {} response contains no SOA record for the zone", reply.code_name()))
}

fn parse_certificate_status(status: &CertificateStatus) -> Option<CertificateValidity> {
    let parse_seconds = |text: &str| text.parse::<jiff::Timestamp>().ok().map(jiff::Timestamp::as_second);
    let is_ca = status.generation > 0;
    let subject = match (is_ca, status.member.is_empty()) {
        (true, _) => format!("{}, generation {}", status.what, status.generation),
        (false, true) => status.what.clone(),
        (false, false) => format!("{} of {}", status.what, status.member),
    };
    Some(CertificateValidity {
        subject,
        is_ca,
        not_before_s: parse_seconds(&status.not_before)?,
        not_after_s: parse_seconds(&status.not_after)?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn skew_is_bounded_by_request_times() {
        let member = MemberStatus { name: "n1".into(), clock_ms: 10_000, ..MemberStatus::default() };
        let status = StatusResponse { members: vec![member], server: "n1".into(), ..StatusResponse::default() };
        let measured = measure_skew(9_990, 10_040, &status).unwrap();
        assert_eq!((measured.low_ms, measured.high_ms, measured.certain_ms()), (-10, 40, 0));
        assert_eq!(measure_skew(12_000, 12_010, &status).unwrap().certain_ms(), 2_000);
        let older =
            StatusResponse { members: vec![MemberStatus { name: "n1".into(), ..MemberStatus::default() }], ..status };
        assert!(measure_skew(1, 2, &older).is_none());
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
        assert!(!is_warning(&event("Warning", "2026-01-10T10:00:00Z"), now), "recorded by a clock that was ahead");
    }
}
