//! Client faults: floods of idle connections, malformed input, and watchers that never read.

use super::{HealAction, InstalledFault, Kind, find_leader};
use crate::cluster::{Cluster, GRPC_PORT};
use crate::hosts::Host;
use anyhow::bail;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{Kind as Object, WatchRequest};
use std::sync::Arc;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

const CONNECTIONS: usize = 500;
const WATCHERS: usize = 50;

/// Starts a client fault against the leader. It ends on its own after `for_ms`.
pub(super) async fn install(cluster: &Arc<Cluster>, kind: Kind, for_ms: u64) -> anyhow::Result<InstalledFault> {
    let host = find_leader(cluster).await?;
    let duration = Duration::from_millis(for_ms);
    match kind {
        Kind::ConnectionStorm => drop(tokio::spawn(tokio::time::timeout(duration, flood_connections(host)))),
        Kind::Garbage => drop(tokio::spawn(tokio::time::timeout(duration, send_garbage(host)))),
        Kind::SlowWatchers => {
            drop(tokio::spawn(tokio::time::timeout(duration, open_unread_watches(cluster.clone(), host))))
        }
        _ => bail!("not a client fault"),
    }
    Ok(InstalledFault { hosts: vec![host], cure: HealAction::Nothing })
}

/// Repeatedly opens many connections, holds them briefly and drops them.
async fn flood_connections(host: Host) {
    loop {
        let mut connections = Vec::with_capacity(CONNECTIONS);
        for _ in 0..CONNECTIONS {
            connections.extend(TcpStream::connect((host.address(), GRPC_PORT)).await.ok());
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// Repeatedly sends malformed data, every other time after a valid HTTP/2 preface.
async fn send_garbage(host: Host) {
    for round in (0..=u8::MAX).cycle() {
        if let Ok(mut stream) = TcpStream::connect((host.address(), GRPC_PORT)).await {
            let preface: &[u8] = if round.is_multiple_of(2) { b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" } else { b"" };
            let bytes: Vec<u8> = (0..4096_u16).map(|index| (index % 251) as u8 ^ round).collect();
            let _ = stream.write_all(preface).await;
            let _ = stream.write_all(&bytes).await;
        }
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// Opens watches on all Services and never reads from them.
async fn open_unread_watches(cluster: Arc<Cluster>, host: Host) {
    let Ok(channel) = cluster.dial(host).await else { return };
    let mut streams = Vec::with_capacity(WATCHERS);
    for _ in 0..WATCHERS {
        let mut client = ObjectsClient::new(channel.clone());
        let request = WatchRequest { kind: Object::Service as i32, ..WatchRequest::default() };
        streams.extend(client.watch(request).await.ok());
    }
    std::future::pending::<()>().await;
}
