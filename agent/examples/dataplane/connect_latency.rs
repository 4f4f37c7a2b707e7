//! Measures TCP connect latency through a ClusterIP against a single DNAT rule. All network namespaces exist at once
//! and are measured in alternating batches, because the speed of a shared machine can double within a minute.

use crate::services::{full_view, vip};
use crate::{enter_host, install_single_rule, node_facts};
use fairlead_agent::kernel::Kernel as _;
use fairlead_agent::kernel::linux::Nftables;
use fairlead_agent::plan::{Desired, DiffStyle, NftablesPlane, Plane as _, compile};
use fairlead_proto::view::NodeView;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Connections per batch.
const BATCH_SIZE: usize = 50;
/// Batches per host.
const BATCHES: usize = 60;

/// Returns the time to open one connection to the first Service's ClusterIP.
pub fn connect() -> Duration {
    let vip = SocketAddr::from((vip(0), 80));
    let started = Instant::now();
    let stream =
        TcpStream::connect_timeout(&vip, Duration::from_secs(3)).expect("the ClusterIP should accept connections");
    let elapsed = started.elapsed();
    drop(stream);
    elapsed
}

/// Returns the median of `times`.
pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Spawns a thread in a new network namespace with `services` Services, or with the single DNAT rule if that is 0.
///
/// The thread sends an empty batch once it is ready, and then one batch of connect times per request.
fn spawn_host(services: u32) -> (Sender<()>, Receiver<Vec<Duration>>) {
    let ((request_tx, request_rx), (batch_tx, batch_rx)) = (channel(), channel());
    std::thread::spawn(move || {
        enter_host();
        if services == 0 {
            install_single_rule();
        } else {
            let mut view = NodeView::default();
            view.fold(&full_view(services)).unwrap();
            let desired: Desired<NftablesPlane> = compile(&view, &node_facts());
            let kernel = Nftables::new(None);
            kernel.execute(&NftablesPlane::diff(&kernel.observe().unwrap(), &desired, DiffStyle::Edit)).unwrap();
        }
        let _ = batch_tx.send(Vec::new());
        while request_rx.recv().is_ok() {
            let _ = batch_tx.send((0..BATCH_SIZE).map(|_| connect()).collect());
        }
    });
    (request_tx, batch_rx)
}

/// Prints the median connect time for each Service count, and its overhead over the single rule.
pub fn measure(sizes: &[u32]) {
    let hosts: Vec<_> = std::iter::once(0).chain(sizes.iter().copied()).map(|size| (size, spawn_host(size))).collect();
    // Wait until every host is programmed before measuring any.
    hosts.iter().for_each(|(_, (_, batch_rx))| drop(batch_rx.recv().expect("a host")));
    let mut times = vec![Vec::new(); hosts.len()];
    for _ in 0..BATCHES {
        for (index, (_, (request_tx, batch_rx))) in hosts.iter().enumerate() {
            request_tx.send(()).expect("a host");
            times[index].extend(batch_rx.recv().expect("connections"));
        }
    }
    let micros: Vec<f64> = times.into_iter().map(|times| median(times).as_secs_f64() * 1e6).collect();
    println!(
        "\nconnect latency, {} connections each, interleaved: single DNAT rule {:.1} µs",
        BATCH_SIZE * BATCHES,
        micros[0]
    );
    for ((size, _), latency) in hosts.iter().zip(&micros).skip(1) {
        let (overhead, ratio) = (latency - micros[0], latency / micros[1]);
        println!(
            "  {size:>6} services {latency:.1} µs: {overhead:+.1} µs, {ratio:.2} times that of {} services",
            sizes[0]
        );
    }
}
