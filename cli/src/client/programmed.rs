//! Waits until every live node has programmed a revision, and reports the nodes that have not.
//!
//! Invariant: a node that may still be using older rules is always named, in a warning or an error.

use crate::client::Session;
use crate::client::failure::Failure;
use fairlead_proto::v1::{NodeProgress, WaitProgrammedResponse};
use std::time::Duration;

/// Waits until all live nodes have programmed `revision`, and returns their number. Prints a warning for each lagging
/// node whose lease has expired.
///
/// # Errors
/// Fails if the request fails or the wait times out. A timeout names the lagging nodes.
pub async fn wait(session: &Session, revision: u64, limit: Duration) -> Result<u32, Failure> {
    let answer = session.servers.wait_programmed(revision, limit).await?;
    verdict(&answer).map_err(Failure::Local)?;
    for node in &answer.laggards {
        eprintln!("Warning: {}", laggard(node));
    }
    if answer.nodes == 0 {
        eprintln!("Warning: there is no live node to program revision {}", answer.revision);
    }
    Ok(answer.nodes)
}

/// Like [`wait`], but also fails if a node whose lease has expired may still be using older rules.
///
/// # Errors
/// Fails if the request fails or any node, live or not, has not programmed `revision`. The error names those nodes.
pub async fn prove(session: &Session, revision: u64, limit: Duration) -> Result<u32, Failure> {
    let answer = session.servers.wait_programmed(revision, limit).await?;
    proof(&answer).map_err(Failure::Local)?;
    Ok(answer.nodes)
}

fn proof(answer: &WaitProgrammedResponse) -> Result<(), String> {
    verdict(answer)?;
    if answer.laggards.is_empty() {
        return Ok(());
    }
    let who: Vec<String> = answer.laggards.iter().map(laggard).collect();
    Err(format!("revision {} is programmed on the live nodes, but {}", answer.revision, who.join("; ")))
}

fn verdict(answer: &WaitProgrammedResponse) -> Result<(), String> {
    if answer.programmed {
        return Ok(());
    }
    let behind = answer.laggards.iter().filter(|node| node.live).count();
    let who: Vec<String> = answer.laggards.iter().map(laggard).collect();
    let who = if who.is_empty() { "node status is not known yet".to_owned() } else { who.join("; ") };
    Err(format!(
        "timed out waiting for revision {} to be programmed ({behind} of {} live nodes behind): {who}",
        answer.revision, answer.nodes
    ))
}

/// Describes a node that has not programmed the revision.
pub fn laggard(node: &NodeProgress) -> String {
    let mode = if node.mode.is_empty() { String::new() } else { format!(" ({})", node.mode) };
    let error = if node.error.is_empty() { String::new() } else { format!(": {}", node.error) };
    if node.live {
        format!("node {}{mode} is at revision {}, {} behind{error}", node.name, node.acknowledged, node.lag)
    } else {
        let silent = crate::options::duration::format_millis(i64::try_from(node.silent_ms).unwrap_or(i64::MAX));
        format!(
            "node {}{mode} has sent no heartbeat for {silent} and may still be using the rules of revision \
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
        let answer = WaitProgrammedResponse {
            programmed: false,
            revision: 12,
            nodes: 3,
            laggards: vec![node("a", true), node("b", false)],
        };
        assert_eq!(
            verdict(&answer).unwrap_err(),
            "timed out waiting for revision 12 to be programmed (1 of 3 live nodes behind): node a (iptables) \
                 is at revision 10, 2 behind; node b (iptables) has sent no heartbeat for 65s and may still be \
                 using the rules of revision 10"
        );
        let programmed = WaitProgrammedResponse { programmed: true, laggards: vec![node("b", false)], ..answer };
        assert_eq!(verdict(&programmed), Ok(()));
        assert_eq!(
            proof(&programmed).unwrap_err(),
            "revision 12 is programmed on the live nodes, but node b (iptables) has sent no heartbeat for 65s \
                 and may still be using the rules of revision 10"
        );
        assert_eq!(proof(&WaitProgrammedResponse { laggards: vec![], ..programmed }), Ok(()));
        assert!(verdict(&WaitProgrammedResponse::default()).unwrap_err().contains("not known yet"));
    }
}
