//! Write throughput: closed-loop clients, and the check that every write changed an object.

use crate::raw_grpc::Connection;
use crate::rest::{Api, Request};
use crate::{cpu_seconds, milliseconds};
use anyhow::ensure;
use std::time::{Duration, Instant};

const CLIENTS_PER_CONNECTION: usize = 32;
const PLACEHOLDER: &str = "@UNIQUE@";

/// One successful write.
struct Written {
    resource_version: u64,
    latency: Duration,
}

/// Sends the lines once, or repeatedly for `duration`.
pub async fn measure(
    api: &Api,
    lines: Vec<Vec<Request>>,
    clients: usize,
    after: u64,
    duration: Option<Duration>,
) -> anyhow::Result<serde_json::Value> {
    ensure!(!lines.is_empty() && lines.iter().all(|line| !line.is_empty()), "no requests");
    let clients = clients.min(lines.len());
    let mut connections = Vec::new();
    for index in 0..clients.div_ceil(CLIENTS_PER_CONNECTION).next_multiple_of(api.servers.len()) {
        connections.push(api.connect(index).await?);
    }
    // A line belongs to one client, so two writes to one object never race.
    let mut shares: Vec<Vec<Vec<Request>>> = (0..clients).map(|_| Vec::new()).collect();
    for (index, line) in lines.into_iter().enumerate() {
        shares[index % clients].push(line);
    }
    let (started, cpu_before) = (Instant::now(), cpu_seconds()?);
    let deadline = duration.map(|duration| started + duration);
    let mut tasks = tokio::task::JoinSet::new();
    for (share, connection) in shares.into_iter().zip(connections.iter().cloned().cycle()) {
        tasks.spawn(run_client(connection, share, after, deadline));
    }
    let mut writes = Vec::new();
    while let Some(result) = tasks.join_next().await {
        writes.extend(result??);
    }
    let (seconds, cpu) = (started.elapsed().as_secs_f64(), cpu_seconds()? - cpu_before);
    check_all_changed(&mut writes, after)?;
    writes.sort_unstable_by_key(|write| write.latency);
    let percentile = |percent: usize| milliseconds(writes[writes.len() * percent / 100].latency);
    Ok(serde_json::json!({
        "count": writes.len(), "seconds": seconds, "cpu_seconds": cpu,
        "p50_ms": percentile(50), "p99_ms": percentile(99),
    }))
}

async fn run_client(
    mut connection: Connection,
    lines: Vec<Vec<Request>>,
    after: u64,
    deadline: Option<Instant>,
) -> anyhow::Result<Vec<Written>> {
    let mut writes = Vec::new();
    for line in lines.iter().cycle().take(if deadline.is_some() { usize::MAX } else { lines.len() }) {
        for request in line {
            let body = request.body.replace(PLACEHOLDER, &format!("{after}-{}", writes.len()));
            let started = Instant::now();
            let resource_version = request.write_with(&mut connection, body).await?;
            writes.push(Written { resource_version, latency: started.elapsed() });
        }
        if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
            break;
        }
    }
    Ok(writes)
}

/// A write that changes nothing returns the object's earlier `resourceVersion`: one from before the run, or one that
/// another write of the run has returned.
fn check_all_changed(writes: &mut [Written], after: u64) -> anyhow::Result<()> {
    writes.sort_unstable_by_key(|write| write.resource_version);
    let mut previous = after;
    for write in writes {
        ensure!(write.resource_version > previous, "a write changed nothing, at version {}", write.resource_version);
        previous = write.resource_version;
    }
    Ok(())
}
