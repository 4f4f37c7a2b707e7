//! Benchmarks the IPVS data plane against `ipvsadm --restore` of the same virtual servers. It is meant for the
//! user-mode kernel of `deploy/vm`, where only the ratios are meaningful. It prints results and enforces no thresholds.
//!
//! Usage:
//! - `ipvs SIZES LIMIT` measures each of the comma-separated Service counts, and `ipvsadm` for counts up to `LIMIT`.
//! - `ipvs changes SIZE FOLDER HOSTS` measures incremental changes. `HOSTS` instances run concurrently, each with its
//!   own size and kernel. They synchronize through files in `FOLDER` and write their results there.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a benchmark may panic on failure")]

#[path = "dataplane/services.rs"]
mod services;

use fairlead_agent::kernel::Kernel;
use fairlead_agent::kernel::linux::Ipvs;
use fairlead_agent::plan::ipvs::Op;
use fairlead_agent::plan::{Desired, DiffStyle, IpvsPlane, NodeFacts, Plane as _, compile};
use fairlead_agent::reconcile::Reconciler;
use fairlead_agent::reconcile::status::Progress;
use fairlead_agent::view::shared::SharedView;
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use services::{add_service, address, full_view, replace_endpoint, vip};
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
const DRIFT_ROUNDS: u32 = 5;

fn main() {
    let args: Vec<String> = std::env::args().skip(1).collect();
    // Load the kernel modules before measuring.
    run("ipvsadm -A -t 192.0.2.1:1 -s rr", "");
    run("ipvsadm -C", "");
    if let ["changes", size, folder, hosts] = args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        return measure_changes(size.parse().unwrap(), Path::new(folder), hosts.parse().unwrap());
    }
    let sizes: Vec<u32> =
        args.first().map_or("1000", String::as_str).split(',').map(|size| size.parse().unwrap()).collect();
    // `ipvsadm` takes minutes for larger sizes.
    let max_ipvsadm_size: u32 = args.get(1).map_or(10_000, |size| size.parse().unwrap());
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
        measure(size, size <= max_ipvsadm_size);
    }
}

/// Moves this thread to a new network namespace. Every measurement needs its own, because the kernel retains deleted
/// real servers for two minutes and scans them whenever one is added.
fn enter_new_namespace() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace needs root");
    run("ip link set lo up", "");
}

fn node_facts() -> NodeFacts {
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
        enter_new_namespace();
        let kernel = Ipvs::new(None);
        kernel.prepare().unwrap();
        let mut view = NodeView::default();
        view.fold(&without_first(full_view(size + 1))).unwrap();
        let started = Instant::now();
        let desired: Desired<IpvsPlane> = compile(&view, &node_facts());
        kernel.execute(&IpvsPlane::diff(&kernel.observe().unwrap(), &desired, DiffStyle::Edit)).unwrap();
        (Self { kernel, view, desired }, started.elapsed())
    }

    /// Applies `delta` to the view and the kernel, and returns the time that took.
    fn apply_delta(&mut self, delta: &NodeDelta) -> Duration {
        std::thread::sleep(PAUSE);
        let started = Instant::now();
        let touched = self.view.fold(delta).unwrap();
        let step = self.desired.update(&self.view, &touched.services);
        assert!(step.complete);
        self.kernel.execute(&step.ops).unwrap();
        started.elapsed()
    }
}

/// Measures incremental changes and writes one line to `folder`: the size, then p50 and p99 in milliseconds for adding
/// a Service and for replacing an endpoint.
fn measure_changes(size: u32, folder: &Path, hosts: usize) {
    let (mut host, _) = Host::new(size);
    let barrier = |phase: &str| {
        std::fs::write(folder.join(format!("{phase}-{size}")), "").unwrap();
        let arrived = || {
            let names = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().file_name());
            names.filter(|name| name.to_string_lossy().starts_with(phase)).count()
        };
        while arrived() < hosts {
            std::thread::sleep(Duration::from_millis(100));
        }
    };
    barrier("ready");
    let (mut replaced, mut added) = (Vec::new(), Vec::new());
    for round in 0..ROUNDS {
        replaced.push(host.apply_delta(&replace_endpoint(&host.view, size, round)));
        added.push(host.apply_delta(&add_service(size + 1 + round, host.view.revision)));
    }
    // Wait for the other hosts: exiting early would give them more CPU for their remaining rounds.
    barrier("done");
    let (replaced, added) = (format_percentiles(replaced), format_percentiles(added));
    std::fs::write(folder.join(format!("{size}.txt")), format!("{size} {added} {replaced}\n")).unwrap();
}

fn measure(size: u32, with_ipvsadm: bool) {
    let (Host { kernel, view, .. }, from_empty) = Host::new(size);
    let started = Instant::now();
    let observed = kernel.observe().unwrap();
    let read_time = started.elapsed();
    let started = Instant::now();
    kernel.audit().unwrap();
    let audit = started.elapsed();
    let started = Instant::now();
    let mut recompiled: Desired<IpvsPlane> = compile(&view, &node_facts());
    IpvsPlane::adopt(&mut recompiled, &kernel.observe().unwrap());
    assert!(IpvsPlane::diff(&observed, &recompiled, DiffStyle::Edit).is_empty(), "a restart must not change any rule");
    let restart = started.elapsed();
    drop(recompiled);
    let repair_time = measure_drift_repair(view);
    enter_new_namespace();
    let kernel = Ipvs::new(None);
    kernel.prepare().unwrap();
    let ops = server_ops(size);
    let started = Instant::now();
    kernel.execute(&ops).unwrap();
    let servers_only = started.elapsed();
    let ipvsadm_time = with_ipvsadm.then(|| {
        enter_new_namespace();
        let text = render_ipvsadm_input(size);
        let started = Instant::now();
        run("ipvsadm --restore", &text);
        started.elapsed()
    });
    let (restored, ratio) = match ipvsadm_time {
        Some(ipvsadm_time) => (
            format!("{:.1} ms", ms(ipvsadm_time)),
            format!("{:.2}", servers_only.as_secs_f64() / ipvsadm_time.as_secs_f64()),
        ),
        None => Default::default(),
    };
    println!(
        "{size:>8} {:>13.1} ms {:>13.1} ms {restored:>16} {ratio:>7} {:>9.1} ms {:>9.1} ms {:>9.1} ms {:>12.0} ms",
        ms(from_empty),
        ms(servers_only),
        ms(read_time),
        ms(audit),
        ms(restart),
        ms(repair_time),
    );
}

/// Deletes virtual servers behind the reconciler's back and returns the longest time until one is restored.
fn measure_drift_repair(view: NodeView) -> Duration {
    let shared = Arc::new(SharedView::new(view, (&node_facts()).into()));
    let (progress, progress_rx) = watch::channel(Progress::default());
    let cancel = CancellationToken::new();
    let reconcile =
        Reconciler::new(shared.clone(), Arc::new(Ipvs::new(None)), node_facts(), progress).run(cancel.clone());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
    let thread = std::thread::spawn(move || runtime.block_on(reconcile));
    shared.publish();
    while progress_rx.borrow().applied == 0 {
        std::thread::sleep(Duration::from_millis(10));
    }
    let delete_and_wait = |round: u32| {
        // Hit a different phase of the drift check cycle in each round.
        std::thread::sleep(Duration::from_millis(2_000 + 370 * u64::from(round)));
        let server = format!("{}:80", vip(1 + round));
        run(&format!("ipvsadm -D -t {server}"), "");
        let started = Instant::now();
        let exists = || {
            let output = Command::new("ipvsadm").args(["-Ln", "-t", &server]).output().expect("ipvsadm");
            output.status.success()
        };
        while !exists() {
            // Poll slowly: each poll takes about 30 ms of the single CPU away from the agent.
            std::thread::sleep(Duration::from_millis(250));
        }
        started.elapsed()
    };
    let slowest = (0..DRIFT_ROUNDS).map(delete_and_wait).max().unwrap_or_default();
    cancel.cancel();
    thread.join().unwrap();
    slowest
}

/// Returns only the operations that create the virtual and real servers.
fn server_ops(size: u32) -> Vec<Op> {
    let mut view = NodeView::default();
    view.fold(&without_first(full_view(size + 1))).unwrap();
    let desired: Desired<IpvsPlane> = compile(&view, &node_facts());
    let mut ops = IpvsPlane::diff(&Default::default(), &desired, DiffStyle::Edit);
    ops.retain(|op| matches!(op, Op::Add { .. } | Op::Real { .. }));
    ops
}

/// Renders the same servers as input for `ipvsadm --restore`.
fn render_ipvsadm_input(size: u32) -> String {
    let mut text = String::new();
    for index in 1..=size {
        let vip = vip(index);
        let _ = writeln!(text, "-A -t {vip}:80 -s rr");
        for replica in 0..2 {
            let _ = writeln!(text, "-a -t {vip}:80 -r {}:8080 -m -w 1", address(index, replica));
        }
    }
    text
}

fn ms(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}

fn format_percentiles(mut times: Vec<Duration>) -> String {
    times.sort();
    let percentile = |percent: usize| ms(times[(times.len() * percent / 100).min(times.len() - 1)]);
    format!("{:.3} {:.3}", percentile(50), percentile(99))
}

fn run(command_line: &str, input: &str) {
    let args: Vec<&str> = command_line.split(' ').collect();
    let mut child = Command::new(args[0]).args(&args[1..]).stdin(Stdio::piped()).spawn().expect(command_line);
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    assert!(child.wait().unwrap().success(), "{command_line}");
}
