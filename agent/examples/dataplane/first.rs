//! Measures TCP connect latency through a ClusterIP against a single DNAT rule. All network namespaces exist at once
//! and are measured in alternating batches, because the speed of a shared machine can double within a minute.

use crate::services::{all, vip};
use crate::{enter_host, facts, one_rule};
use fairlead_agent::kernel::Kernel as _;
use fairlead_agent::kernel::linux::Nftables;
use fairlead_agent::plan::{Desired, NftablesPlane, Plane as _, Style, compile};
use fairlead_proto::view::NodeView;
use std::net::{SocketAddr, TcpStream};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

/// Connections per batch.
const TURN: usize = 50;
/// Batches per host.
const TURNS: usize = 60;

/// Returns the time to open one connection to the first Service's ClusterIP.
pub fn connect() -> Duration {
    let vip = SocketAddr::from((vip(0), 80));
    let begun = Instant::now();
    let stream =
        TcpStream::connect_timeout(&vip, Duration::from_secs(3)).expect("the ClusterIP should accept connections");
    let took = begun.elapsed();
    drop(stream);
    took
}

/// Returns the median of `times`.
pub fn median(mut times: Vec<Duration>) -> Duration {
    times.sort_unstable();
    times[times.len() / 2]
}

/// Spawns a thread in a new network namespace with `services` Services, or with the single DNAT rule if that is 0.
///
/// The thread sends an empty batch once it is ready, and then one batch of connect times per request.
fn host(services: u32) -> (Sender<()>, Receiver<Vec<Duration>>) {
    let ((ask, asked), (answer, answers)) = (channel(), channel());
    std::thread::spawn(move || {
        enter_host();
        if services == 0 {
            one_rule();
        } else {
            let mut view = NodeView::default();
            view.fold(&all(services)).unwrap();
            let desired: Desired<NftablesPlane> = compile(&view, &facts());
            let kernel = Nftables::new(None);
            kernel.execute(&NftablesPlane::diff(&kernel.observe().unwrap(), &desired, Style::Edit)).unwrap();
        }
        let _ = answer.send(Vec::new());
        while asked.recv().is_ok() {
            let _ = answer.send((0..TURN).map(|_| connect()).collect());
        }
    });
    (ask, answers)
}

/// Prints the median connect time for each Service count, and its overhead over the single rule.
pub fn measure(sizes: &[u32]) {
    let hosts: Vec<_> = std::iter::once(0).chain(sizes.iter().copied()).map(|size| (size, host(size))).collect();
    // Wait until every host is programmed before measuring any.
    hosts.iter().for_each(|(_, (_, answers))| drop(answers.recv().expect("a host")));
    let mut times = vec![Vec::new(); hosts.len()];
    for _ in 0..TURNS {
        for (place, (_, (ask, answers))) in hosts.iter().enumerate() {
            ask.send(()).expect("a host");
            times[place].extend(answers.recv().expect("connections"));
        }
    }
    let micros: Vec<f64> = times.into_iter().map(|times| median(times).as_secs_f64() * 1e6).collect();
    println!("\nconnect latency, {} connections each, interleaved: single DNAT rule {:.1} µs", TURN * TURNS, micros[0]);
    for ((size, _), took) in hosts.iter().zip(&micros).skip(1) {
        let (more, times) = (took - micros[0], took / micros[1]);
        println!("  {size:>6} services {took:.1} µs: {more:+.1} µs, {times:.2} times that of {} services", sizes[0]);
    }
}
