//! Waits until every live node has programmed a revision, and reports the nodes that have not.
//!
//! Invariant: a node that may still be using older rules is always named, in a warning or an error.

use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::progress::Progress;
use fairlead_proto::v1::{NodeProgress, WaitProgrammedResponse};
use std::time::Duration;
use tokio::time::Instant;

/// How often the progress line learns which nodes are behind.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of nodes that the progress line names.
const MAX_PROGRESS_NODES: usize = 3;
/// The time in which an address's new owner starts to announce it, once it has programmed the move.
const FIRST_ANNOUNCEMENT_TIME: Duration = Duration::from_secs(1);
/// Nodes pace their announcements, by default at 40 a second.
const ANNOUNCEMENT_INTERVAL: Duration = Duration::from_millis(25);

/// Waits for the announcements of LoadBalancer addresses that have moved. Until then, clients still send new connections to
/// the former owner.
pub async fn wait_for_announcements(addresses: usize) {
    let addresses = u32::try_from(addresses).unwrap_or(u32::MAX);
    tokio::time::sleep(FIRST_ANNOUNCEMENT_TIME + ANNOUNCEMENT_INTERVAL * addresses).await;
}

/// Waits until all live nodes have programmed `revision`, and returns their number. Prints a warning for each lagging
/// node whose lease has expired.
///
/// # Errors
/// Fails if the request fails or the wait times out. A timeout names the lagging nodes.
pub async fn wait(session: &Session, revision: u64, timeout: Duration) -> Result<u32, Failure> {
    let response = wait_with_progress(session, revision, timeout).await?;
    check_live_nodes(&response).map_err(Failure::Local)?;
    for node in &response.laggards {
        eprintln!("Warning: {}", describe_laggard(node));
    }
    if response.nodes == 0 {
        eprintln!("Warning: there is no live node to program revision {}", response.revision);
    }
    Ok(response.nodes)
}

/// Like [`wait`], but also fails if a node whose lease has expired may still be using older rules.
///
/// # Errors
/// Fails if the request fails or any node, live or not, has not programmed `revision`. The error names those nodes.
pub async fn wait_strict(session: &Session, revision: u64, timeout: Duration) -> Result<u32, Failure> {
    let response = wait_with_progress(session, revision, timeout).await?;
    check_all_nodes(&response).map_err(Failure::Local)?;
    Ok(response.nodes)
}

async fn wait_with_progress(
    session: &Session,
    revision: u64,
    timeout: Duration,
) -> Result<WaitProgrammedResponse, Failure> {
    let progress = Progress::start(&format!("waiting for nodes to program revision {revision}"));
    let deadline = Instant::now() + timeout;
    let step = if progress.is_visible() { PROGRESS_INTERVAL } else { timeout };
    loop {
        let remaining = deadline.saturating_duration_since(Instant::now());
        let response = session.servers.wait_programmed(revision, remaining.min(step)).await?;
        if response.programmed || Instant::now() >= deadline {
            return Ok(response);
        }
        let behind: Vec<&str> = response.laggards.iter().filter(|node| node.live).map(|node| &*node.name).collect();
        if !behind.is_empty() {
            let names = behind[..behind.len().min(MAX_PROGRESS_NODES)].join(", ");
            let more = if behind.len() > MAX_PROGRESS_NODES { ", …" } else { "" };
            let (count, nodes) = (behind.len(), response.nodes);
            progress.set(format!("waiting for {count} of {nodes} nodes to program revision {revision}: {names}{more}"));
        }
    }
}

fn check_all_nodes(response: &WaitProgrammedResponse) -> Result<(), String> {
    check_live_nodes(response)?;
    if response.laggards.is_empty() {
        return Ok(());
    }
    let laggards: Vec<String> = response.laggards.iter().map(describe_laggard).collect();
    Err(format!("revision {} is programmed on the live nodes, but {}", response.revision, laggards.join("; ")))
}

fn check_live_nodes(response: &WaitProgrammedResponse) -> Result<(), String> {
    if response.programmed {
        return Ok(());
    }
    let behind = response.laggards.iter().filter(|node| node.live).count();
    let laggards: Vec<String> = response.laggards.iter().map(describe_laggard).collect();
    let laggards = if laggards.is_empty() { "node status is not known yet".to_owned() } else { laggards.join("; ") };
    Err(format!(
        "timed out waiting for revision {} to be programmed ({behind} of {} live nodes behind): {laggards}",
        response.revision, response.nodes
    ))
}

/// Describes a node that has not programmed the revision.
pub fn describe_laggard(node: &NodeProgress) -> String {
    let mode = if node.mode.is_empty() { String::new() } else { format!(" ({})", node.mode) };
    let error = if node.error.is_empty() { String::new() } else { format!(": {}", node.error) };
    if node.live {
        format!("node {}{mode} is at revision {}, {} behind{error}", node.name, node.acknowledged, node.lag)
    } else {
        let silent_for = crate::options::duration::format_millis(i64::try_from(node.silent_ms).unwrap_or(i64::MAX));
        format!(
            "node {}{mode} has sent no heartbeat for {silent_for} and may still be using the rules of revision \
                 {}{error}",
            node.name, node.acknowledged
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_lagging_and_expired_nodes() {
        let node = |name: &str, live| NodeProgress {
            name: name.into(),
            live,
            acknowledged: 10,
            lag: 2,
            mode: "iptables".into(),
            silent_ms: 65_000,
            ..NodeProgress::default()
        };
        let response = WaitProgrammedResponse {
            programmed: false,
            revision: 12,
            nodes: 3,
            laggards: vec![node("a", true), node("b", false)],
        };
        assert_eq!(
            check_live_nodes(&response).unwrap_err(),
            "timed out waiting for revision 12 to be programmed (1 of 3 live nodes behind): node a (iptables) \
                 is at revision 10, 2 behind; node b (iptables) has sent no heartbeat for 65s and may still be \
                 using the rules of revision 10"
        );
        let programmed = WaitProgrammedResponse { programmed: true, laggards: vec![node("b", false)], ..response };
        assert_eq!(check_live_nodes(&programmed), Ok(()));
        assert_eq!(
            check_all_nodes(&programmed).unwrap_err(),
            "revision 12 is programmed on the live nodes, but node b (iptables) has sent no heartbeat for 65s \
                 and may still be using the rules of revision 10"
        );
        assert_eq!(check_all_nodes(&WaitProgrammedResponse { laggards: vec![], ..programmed }), Ok(()));
        assert!(check_live_nodes(&WaitProgrammedResponse::default()).unwrap_err().contains("not known yet"));
    }
}
