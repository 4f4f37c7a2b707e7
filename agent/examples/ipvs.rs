//! Benchmarks the IPVS data plane against `ipvsadm --restore` of the same virtual servers. It is meant for the
//! user-mode kernel of `deploy/vm`, where only the ratios are meaningful. It prints results and enforces no thresholds.
//!
//! Usage:
//! - `ipvs SIZES PEERS` measures each of the comma-separated Service counts, and `ipvsadm` up to `PEERS` Services.
//! - `ipvs changes SIZE FOLDER HOSTS` measures incremental changes. `HOSTS` instances run concurrently, each with its
//!   own size and kernel. They synchronize through files in `FOLDER` and write their results there.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a benchmark may panic on failure")]

#[path = "dataplane/services.rs"]
mod services;

use fairlead_agent::kernel::Kernel;
use fairlead_agent::kernel::linux::Ipvs;
use fairlead_agent::plan::ipvs::Op;
use fairlead_agent::plan::{Desired, IpvsPlane, NodeFacts, Plane as _, Style, compile};
use fairlead_agent::reconcile::Reconcile;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::view::shared::Shared;
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use services::{add, address, all, replace, vip};
use std::fmt::Write as _;
use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// Number of changes measured for each kind of change.
const ROUNDS: u32 = 400;
/// Pause between changes, so that deferred work on the single CPU is not attributed to the next change.
const PAUSE: Duration = Duration::from_millis(10);
/// Number of virtual servers deleted to measure drift repair.
const HARMS: u32 = 5;

fn main() {
    let words: Vec<String> = std::env::args().skip(1).collect();
    // Load the kernel modules before measuring.
    run("ipvsadm -A -t 192.0.2.1:1 -s rr", "");
    run("ipvsadm -C", "");
    if let ["changes", size, folder, hosts] = words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        return changes(size.parse().unwrap(), Path::new(folder), hosts.parse().unwrap());
    }
    let sizes: Vec<u32> =
        words.first().map_or("1000", String::as_str).split(',').map(|size| size.parse().unwrap()).collect();
    // `ipvsadm` takes minutes for larger sizes.
    let peers: u32 = words.get(1).map_or(10_000, |size| size.parse().unwrap());
    println!(
        "{:>8} {:>16} {:>16} {:>16} {:>7} {:>12} {:>12} {:>12} {:>15}",
        "services",
        "from empty",
        "servers alone",
        "ipvsadm-restore",
        "ratio",
        "reading",
        "audit",
        "restart",
        "drift repaired"
    );
    for size in sizes {
        measure(size, size <= peers);
    }
}

/// Moves this thread to a new network namespace. Every measurement needs its own, because the kernel retains deleted
/// real servers for two minutes and scans them whenever one is added.
fn afresh() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace needs root");
    run("ip link set lo up", "");
}

fn facts() -> NodeFacts {
    NodeFacts {
        node_name: "n".into(),
        node_ips: Vec::new(),
        local_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
        servers: Vec::new(),
        ..NodeFacts::default()
    }
}

/// Removes the first Service, which has only one distinct endpoint address.
fn without_first(mut delta: NodeDelta) -> NodeDelta {
    delta.upsert_services.remove(0);
    delta.endpoints.remove(0);
    delta
}

/// A host with its Services programmed into IPVS.
struct Host {
    kernel: Ipvs,
    view: NodeView,
    desired: Desired<IpvsPlane>,
}

impl Host {
    /// Programs `size` Services into an empty kernel. Returns the host and the time that took.
    fn new(size: u32) -> (Self, Duration) {
        afresh();
        let kernel = Ipvs::new(None);
        kernel.prepare().unwrap();
        let mut view = NodeView::default();
        view.fold(&without_first(all(size + 1))).unwrap();
        let begun = Instant::now();
        let desired: Desired<IpvsPlane> = compile(&view, &facts());
        kernel.execute(&IpvsPlane::diff(&kernel.observe().unwrap(), &desired, Style::Edit)).unwrap();
        (Self { kernel, view, desired }, begun.elapsed())
    }

    /// Applies `delta` to the view and the kernel, and returns the time that took.
    fn follow(&mut self, delta: &NodeDelta) -> Duration {
        std::thread::sleep(PAUSE);
        let begun = Instant::now();
        let touched = self.view.fold(delta).unwrap();
        let step = self.desired.update(&self.view, &touched.services);
        assert!(step.complete);
        self.kernel.execute(&step.ops).unwrap();
        begun.elapsed()
    }
}

/// Measures incremental changes and writes one line to `folder`: the size, then p50 and p99 in milliseconds for adding
/// a Service and for replacing an endpoint.
fn changes(size: u32, folder: &Path, hosts: usize) {
    let (mut host, _) = Host::new(size);
    let meet = |what: &str| {
        std::fs::write(folder.join(format!("{what}-{size}")), "").unwrap();
        let came = || {
            let names = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
            names.filter(|name| name.to_string_lossy().starts_with(what)).count()
        };
        while came() < hosts {
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    meet("ready");
    let (mut replaced, mut added) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        replaced.push(host.follow(&replace(&host.view, size, round)));
        added.push(host.follow(&add(size + 1 + round, host.view.revision)));
    }
    // Wait for the other hosts: exiting early would give them more CPU for their remaining rounds.
    meet("done");
    let (replaced, added) = (spread(replaced), spread(added));
    std::fs::write(folder.join(format!("{size}.txt")), format!("{size} {added} {replaced}\n")).unwrap();
}

fn measure(size: u32, with_peer: bool) {
    let (Host { kernel, view, .. }, empty) = Host::new(size);
    let begun = Instant::now();
    let observed = kernel.observe().unwrap();
    let reading = begun.elapsed();
    let begun = Instant::now();
    kernel.audit().unwrap();
    let audit = begun.elapsed();
    let begun = Instant::now();
    let mut again: Desired<IpvsPlane> = compile(&view, &facts());
    IpvsPlane::adopt(&mut again, &kernel.observe().unwrap());
    assert!(IpvsPlane::diff(&observed, &again, Style::Edit).is_empty(), "a restart must not change any rule");
    let restart = begun.elapsed();
    drop(again);
    let repaired = repaired(view);
    afresh();
    let kernel = Ipvs::new(None);
    kernel.prepare().unwrap();
    let ops = servers(size);
    let begun = Instant::now();
    kernel.execute(&ops).unwrap();
    let alone = begun.elapsed();
    let peer = with_peer.then(|| {
        afresh();
        let text = restore(size);
        let begun = Instant::now();
        run("ipvsadm --restore", &text);
        begun.elapsed()
    });
    let (restored, ratio) = match peer {
        Some(peer) => (format!("{:.1} ms", ms(peer)), format!("{:.2}", alone.as_secs_f64() / peer.as_secs_f64())),
        None => Default::default(),
    };
    println!(
        "{size:>8} {:>13.1} ms {:>13.1} ms {restored:>16} {ratio:>7} {:>9.1} ms {:>9.1} ms {:>9.1} ms {:>12.0} ms",
        ms(empty),
        ms(alone),
        ms(reading),
        ms(audit),
        ms(restart),
        ms(repaired),
    );
}

/// Deletes virtual servers behind the reconciler's back and returns the longest time until one is restored.
fn repaired(view: NodeView) -> Duration {
    let shared = Arc::new(Shared::new(view, (&facts()).into()));
    let (progress, served) = watch::channel(Progress::default());
    let cancel = CancellationToken::new();
    let reconcile = Reconcile::new(shared.clone(), Arc::new(Ipvs::new(None)), facts(), progress).run(cancel.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let thread = std::thread::spawn(move || runtime.block_on(reconcile));
    shared.announce();
    while served.borrow().applied == 0 {
        std::thread::sleep(Duration::from_millis(10));
    }
    let harm = |round: u32| {
        // Hit a different phase of the drift check cycle in each round.
        std::thread::sleep(Duration::from_millis(2_000 + 370 * u64::from(round)));
        let server = format!("{}:80", vip(1 + round));
        run(&format!("ipvsadm -D -t {server}"), "");
        let begun = Instant::now();
        let is_there = || {
            let listed = Command::new("ipvsadm").args(["-Ln", "-t", &server]).output().expect("ipvsadm");
            listed.status.success()
        };
        while !is_there() {
            // Poll slowly: each poll takes about 30 ms of the single CPU away from the agent.
            std::thread::sleep(Duration::from_millis(250));
        }
        begun.elapsed()
    };
    let slowest = (0..HARMS).map(harm).max().unwrap_or_default();
    cancel.cancel();
    thread.join().unwrap();
    slowest
}

/// Returns only the operations that create the virtual and real servers.
fn servers(size: u32) -> Vec<Op> {
    let mut view = NodeView::default();
    view.fold(&without_first(all(size + 1))).unwrap();
    let desired: Desired<IpvsPlane> = compile(&view, &facts());
    let mut ops = IpvsPlane::diff(&Default::default(), &desired, Style::Edit);
    ops.retain(|op| matches!(op, Op::Add { .. } | Op::Real { .. }));
    ops
}

/// Renders the same servers as input for `ipvsadm --restore`.
fn restore(size: u32) -> String {
    let mut text = String::new();
    for index in 1..=size {
        let vip = vip(index);
        let _ = writeln!(text, "-A -t {vip}:80 -s rr");
        for which in 0..2 {
            let _ = writeln!(text, "-a -t {vip}:80 -r {}:8080 -m -w 1", address(index, which));
        }
    }
    text
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn spread(mut times: Vec<Duration>) -> String {
    times.sort();
    let at = |share: usize| ms(times[(times.len() * share / 100).min(times.len() - 1)]);
    format!("{:.3} {:.3}", at(50), at(99))
}

fn run(line: &str, input: &str) {
    let words: Vec<&str> = line.split(' ').collect();
    let mut child = Command::new(words[0]).args(&words[1..]).stdin(Stdio::piped()).spawn().expect(line);
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{line}");
}
