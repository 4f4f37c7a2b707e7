//! Tests a member whose peer port is closed to inbound traffic, while it can still dial out.

use super::*;
use std::net::SocketAddr;
use tokio::net::{TcpListener, TcpStream};

/// Returns an address that leads to `target` while `is_open`. Otherwise it drops all connections.
async fn firewall(target: SocketAddr, is_open: watch::Receiver<bool>) -> String {
    let listener = TcpListener::bind(free_address()).await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async move {
        while let Ok((mut client, _)) = listener.accept().await {
            let mut is_open = is_open.clone();
            tokio::spawn(async move {
                let forward = async {
                    let mut server = TcpStream::connect(target).await?;
                    client.set_nodelay(true).and(server.set_nodelay(true))?;
                    tokio::io::copy_bidirectional(&mut client, &mut server).await
                };
                tokio::select! {
                    biased;
                    _ = is_open.wait_for(|is_open| !is_open) => {}
                    _ = forward => {}
                }
            });
        }
    });
    address
}

pub(super) async fn eventually(description: &str, condition: impl Fn() -> bool) {
    let deadline = std::time::Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(std::time::Instant::now() < deadline, "timed out waiting for: {description}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn leader_with_a_closed_port_steps_down_and_the_links_are_named() {
    let dirs: Vec<_> = (0..3).map(|_| tempfile::tempdir().unwrap()).collect();
    let addresses: Vec<_> = (0..3).map(|_| free_address()).collect();
    let ports: Vec<_> = (0..3).map(|_| watch::Sender::new(true)).collect();
    let mut list = Vec::new();
    for (index, (address, port)) in addresses.iter().zip(&ports).enumerate() {
        list.push((format!("n{index}"), firewall(*address, port.subscribe()).await));
    }
    let starting = (0..3).map(|index| {
        let config = ConsensusConfig {
            name: format!("n{index}"),
            data_dir: dirs[index].path().to_owned(),
            listen_peer: addresses[index],
            initial_cluster: list.clone(),
            ..ConsensusConfig::default()
        };
        Consensus::start(config, Arc::new(StubPeerApi))
    });
    let members: Vec<_> = futures::future::join_all(starting).await.into_iter().map(Result::unwrap).collect();
    eventually("all members have registered", || members[0].local_snapshot().state.members().count() == 3).await;
    let leader = || members.iter().position(|member| member.is_leader_with_quorum(Duration::from_secs(1)));
    eventually("a leader", || leader().is_some()).await;
    let closed = leader().unwrap();
    ports[closed].send_replace(false);
    eventually("another leader", || leader().is_some_and(|leader| leader != closed)).await;
    for index in (0..3).filter(|index| *index != closed) {
        let link = format!("n{index} cannot reach the running member n{closed} at {}", list[closed].1);
        eventually(&link, || members[index].alarms().list().iter().any(|alarm| alarm.starts_with(&link))).await;
        members[index].propose(stamp(set_member_command(&format!("through-{index}")), None)).await.unwrap();
    }
    assert_ne!(leader(), Some(closed));
    ports[closed].send_replace(true);
    eventually("the alarms clear", || members.iter().all(|member| member.alarms().list().is_empty())).await;
    eventually("the member catches up", || members[closed].local_snapshot().state.members().count() == 5).await;
    for member in &members {
        member.shutdown().await;
    }
}
