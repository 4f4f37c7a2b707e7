//! The benchmark behind `make bench-dataplane`: the cost of programming the kernel, by data plane and Service count,
//! compared with kube-proxy's rule layout in the same run. It prints results and enforces no thresholds.
//!
//! Needs root. It runs in its own network namespace, which disappears on exit.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "a benchmark may panic on failure")]

mod agent;
mod connect_latency;
mod services;

use fairlead_agent::kernel::Kernel;
use fairlead_agent::kernel::linux::{Flavor, Iptables, Nftables};
use fairlead_agent::plan::{ChainNames, Desired, DiffStyle, NodeFacts, Plane, compile};
use fairlead_proto::v1::NodeDelta;
use fairlead_proto::view::NodeView;
use nix::sys::resource::{UsageWho, getrusage};
use services::{add_service, address, full_view, replace_endpoint, vip};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Maximum number of changes measured for each kind of change.
const ROUNDS: u32 = 100;
/// Time after which no further round is started.
const TIME_LIMIT: Duration = Duration::from_secs(15);
/// Largest size for kube-proxy's nftables layout, which takes 5 s to load 5,000 Services and 22 s for 10,000.
const MAX_KUBE_PROXY_SIZE: u32 = 10_000;
/// Smallest size for which the agent process is benchmarked. Smaller sizes are a baseline for connect latency.
const MIN_AGENT_SIZE: u32 = 1_000;
/// Number of connections timed. With many more, source ports are reused and some SYNs hit a socket in `TIME_WAIT`,
/// regardless of the rules.
const CONNECTIONS: usize = 500;
/// Bytes sent to measure the throughput of an established connection.
const THROUGHPUT_BYTES: usize = 2 << 30;
/// Address of the listener in this namespace that acts as both endpoints of the first Service.
const POD_ADDRESS: &str = "10.244.0.2:8080";

fn main() {
    let mut sizes: Vec<u32> = std::env::args()
        .nth(1)
        .unwrap_or("10,1000,5000,10000,45000".into())
        .split(',')
        .map(|size| size.parse().unwrap())
        .collect();
    let max_comparison_size: u32 = std::env::args().nth(2).unwrap_or("45000".into()).parse().unwrap();
    // Path of the `fairlead` binary, for benchmarking the real agent process.
    let fairlead = std::env::args().nth(3);
    enter_host();
    println!(
        "{:22} {:>8}  {:>12} {:>12} {:>20} {:>20} {:>14} {:>12}",
        "",
        "services",
        "from empty",
        "restart",
        "one added (p50/p99)",
        "endpoint (p50/p99)",
        "first connect",
        "established"
    );
    install_single_rule();
    let (connect_micros, rate) = (median_connect_time().as_secs_f64() * 1e6, throughput());
    println!("{:22} {:>8}  {:>67} {connect_micros:>11.1} µs {rate:>7.1} Gb/s", "single DNAT rule", 1, "");
    run("nft delete table ip one", "");
    for size in &sizes {
        measure("nftables", Nftables::new(None), *size, None);
        run("nft delete table ip fairlead", "");
    }
    for size in sizes.iter().filter(|size| **size <= max_comparison_size) {
        for (name, flavor, program) in
            [("iptables-legacy", Flavor::Legacy, "iptables-legacy"), ("iptables-nft", Flavor::Nft, "iptables-nft")]
        {
            measure(name, Iptables::new(ChainNames::default()).flavor(flavor), *size, Some(program));
            for table in ["nat", "filter"] {
                run(&format!("{program} -t {table} -F"), "");
                run(&format!("{program} -t {table} -X"), "");
            }
        }
        if *size <= MAX_KUBE_PROXY_SIZE {
            measure_kube_proxy_layout(*size);
        }
    }
    connect_latency::measure(&sizes);
    if let Some(fairlead) = fairlead {
        sizes.retain(|size| *size >= MIN_AGENT_SIZE);
        agent::measure(&fairlead, &sizes);
    }
}

/// Moves this thread to a new network namespace and starts the first Service's pod there.
fn enter_host() {
    nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).expect("a network namespace needs root");
    for line in [
        "ip link set lo up",
        "ip addr add 10.244.0.1/32 dev lo",
        "ip addr add 10.244.0.2/32 dev lo",
        "ip route add 10.96.0.0/12 dev lo src 10.244.0.1",
    ] {
        run(line, "");
    }
    let listener = TcpListener::bind(POD_ADDRESS).unwrap();
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || std::io::copy(&mut &stream, &mut std::io::sink()));
        }
    });
}

/// Installs the baseline: a single DNAT rule to the first Service's pod.
fn install_single_rule() {
    run(
        "nft -f -",
        "add table ip one\nadd chain ip one o { type nat hook output priority -100 ; }\nadd rule ip one o ip daddr 10.96.1.0 tcp dport 80 dnat to 10.244.0.2:8080\n",
    );
}

fn node_facts() -> NodeFacts {
    NodeFacts {
        node_name: "n".into(),
        node_ips: vec![Ipv4Addr::new(10, 244, 0, 1).into()],
        local_cidrs: vec!["10.244.0.0/16".parse().unwrap()],
        service_cidrs: vec!["10.96.0.0/12".parse().unwrap()],
        servers: Vec::new(),
        ..NodeFacts::default()
    }
}

/// Benchmarks one data plane with `size` Services and prints its row.
///
/// If `baseline_program` names an iptables variant, each endpoint change alternates with a minimal restore by that
/// program, for comparison.
fn measure<P: Plane>(name: &str, kernel: impl Kernel<P>, size: u32, baseline_program: Option<&str>) {
    let mut view = NodeView::default();
    view.fold(&full_view(size)).unwrap();
    let started = Instant::now();
    let mut desired: Desired<P> = compile(&view, &node_facts());
    kernel.execute(&P::diff(&kernel.observe().unwrap(), &desired, DiffStyle::Edit)).unwrap();
    let from_empty = started.elapsed();
    let started = Instant::now();
    let mut recompiled: Desired<P> = compile(&view, &node_facts());
    let observed = kernel.observe().unwrap();
    P::adopt(&mut recompiled, &observed);
    let ops = P::diff(&observed, &recompiled, DiffStyle::Edit);
    let restart = started.elapsed();
    assert!(ops.is_empty(), "a restart must not change any rule");
    drop((recompiled, observed));
    let mut step = |view: &mut NodeView, delta: &NodeDelta| {
        let started = Instant::now();
        let touched = view.fold(delta).unwrap();
        let step = desired.update(view, &touched.services);
        assert!(step.complete);
        kernel.execute(&step.ops).unwrap();
        started.elapsed()
    };
    let mut cpu = Duration::ZERO;
    let mut baseline = Vec::new();
    let replaced = repeat(|round| {
        baseline.extend(baseline_program.map(|program| time_minimal_restore(program, round)));
        let delta = replace_endpoint(&view, size, round);
        let before = cpu_time();
        let elapsed = step(&mut view, &delta);
        cpu += cpu_time() - before;
        elapsed
    });
    let cpu = cpu.div_f64(replaced.len() as f64);
    let ours = median(&replaced);
    let added = repeat(|round| {
        let delta = add_service(size + round, view.revision);
        step(&mut view, &delta)
    });
    println!(
        "{name:22} {size:>8}  {:>9.1} ms {:>9.1} ms {:>17} ms {:>17} ms {:>11.1} µs {:>7.1} Gb/s   {:.2} ms \
             CPU per change",
        from_empty.as_secs_f64() * 1e3,
        restart.as_secs_f64() * 1e3,
        format_percentiles(added),
        format_percentiles(replaced),
        median_connect_time().as_secs_f64() * 1e6,
        throughput(),
        cpu.as_secs_f64() * 1e3,
    );
    if baseline_program.is_some() {
        let ratio = ours.div_duration_f64(median(&baseline));
        let baseline = format_percentiles(baseline);
        println!("{:22} {size:>8}  {:>51} {baseline:>17} ms  ours: {ratio:.2} times that", "  minimal restore", "");
    }
}

/// Times the minimal endpoint change with the existing rules in place: a restore of only one Service chain and its
/// endpoint chains.
fn time_minimal_restore(program: &str, round: u32) -> Duration {
    let mut text = String::from("*nat\n:HAND-SVC - [0:0]\n:HAND-SEP-0 - [0:0]\n:HAND-SEP-1 - [0:0]\n");
    text.push_str(
        "-A HAND-SVC -m statistic --mode random --probability 0.5 -j HAND-SEP-0\n-A HAND-SVC -j HAND-SEP-1\n",
    );
    for replica in 0..2 {
        let _ = writeln!(text, "-A HAND-SEP-{replica} -p tcp -j DNAT --to-destination 10.245.{replica}.{round}:8080");
    }
    text.push_str("COMMIT\n");
    let started = Instant::now();
    run(&format!("{program}-restore --noflush -w 5"), &text);
    started.elapsed()
}

/// Benchmarks kube-proxy's nftables layout: one chain per Service and per endpoint, a verdict map, and a listing of the
/// table before every change.
fn measure_kube_proxy_layout(size: u32) {
    let mut text = String::from(
        "add table ip kube\nadd map ip kube service-ips { type ipv4_addr . inet_proto . inet_service : verdict ; }\nadd chain ip kube nat-output { type nat hook output priority -100 ; }\nadd rule ip kube nat-output ip daddr . meta l4proto . th dport vmap @service-ips\n",
    );
    for index in 0..size {
        let _ = writeln!(text, "add chain ip kube service-{index}");
        for replica in 0..2 {
            let _ = writeln!(
                text,
                "add chain ip kube endpoint-{index}-{replica}\nadd rule ip kube endpoint-{index}-{replica} meta l4proto tcp dnat to {}:8080",
                address(index, replica)
            );
        }
        let _ = writeln!(
            text,
            "add rule ip kube service-{index} numgen random mod 2 vmap {{ 0 : goto endpoint-{index}-0 , 1 : goto endpoint-{index}-1 }}"
        );
        let _ =
            writeln!(text, "add element ip kube service-ips {{ {} . tcp . 80 : goto service-{index} }}", vip(index));
    }
    let started = Instant::now();
    run("nft -f -", &text);
    let from_empty = started.elapsed();
    let replaced = repeat(|round| {
        let started = Instant::now();
        run("nft --json --terse list table ip kube", "");
        let index = round * 97 % (size - 1) + 1;
        run(
            "nft -f -",
            &format!(
                "add chain ip kube endpoint-{index}-new{round}\nadd rule ip kube endpoint-{index}-new{round} meta l4proto tcp dnat to 10.245.0.{round}:8080\nflush chain ip kube service-{index}\nadd rule ip kube service-{index} numgen random mod 2 vmap {{ 0 : goto endpoint-{index}-0 , 1 : goto endpoint-{index}-new{round} }}\n"
            ),
        );
        started.elapsed()
    });
    println!(
        "{:22} {size:>8}  {:>9.1} ms {:>12} {:>20} {:>17} ms {:>11.1} µs {:>7.1} Gb/s",
        "kube-proxy nft layout",
        from_empty.as_secs_f64() * 1e3,
        "",
        "",
        format_percentiles(replaced),
        median_connect_time().as_secs_f64() * 1e6,
        throughput()
    );
    run("nft delete table ip kube", "");
}

/// Runs `run_round` up to [`ROUNDS`] times within [`TIME_LIMIT`] and collects the durations that it returns.
fn repeat(mut run_round: impl FnMut(u32) -> Duration) -> Vec<Duration> {
    let started = Instant::now();
    (0..ROUNDS).map_while(|round| (started.elapsed() < TIME_LIMIT).then(|| run_round(round))).collect()
}

fn median(times: &[Duration]) -> Duration {
    connect_latency::median(times.to_vec())
}

fn format_percentiles(mut times: Vec<Duration>) -> String {
    times.sort_unstable();
    let percentile = |percent: usize| times[(times.len() * percent / 100).min(times.len() - 1)].as_secs_f64() * 1e3;
    format!("{:.2} / {:.2}", percentile(50), percentile(99))
}

/// Returns the median time to connect to the first Service's ClusterIP.
fn median_connect_time() -> Duration {
    connect_latency::median((0..CONNECTIONS).map(|_| connect_latency::connect()).collect())
}

/// Returns the throughput of one connection to the first Service's ClusterIP, in Gb/s.
fn throughput() -> f64 {
    let mut stream = TcpStream::connect((vip(0), 80)).expect("the ClusterIP should accept connections");
    let block = vec![0; 1 << 20];
    let started = Instant::now();
    for _ in 0..THROUGHPUT_BYTES / block.len() {
        stream.write_all(&block).expect("an open connection");
    }
    THROUGHPUT_BYTES as f64 * 8.0 / started.elapsed().as_secs_f64() / 1e9
}

fn cpu_time() -> Duration {
    let cpu_used_by = |target| {
        let usage = getrusage(target).unwrap();
        let micros = |time: nix::sys::time::TimeVal| u64::try_from(time.tv_sec() * 1_000_000 + time.tv_usec()).unwrap();
        Duration::from_micros(micros(usage.user_time()) + micros(usage.system_time()))
    };
    cpu_used_by(UsageWho::RUSAGE_SELF) + cpu_used_by(UsageWho::RUSAGE_CHILDREN)
}

fn run(command_line: &str, input: &str) {
    let mut args = command_line.split(' ');
    let mut child = Command::new(args.next().unwrap())
        .args(args)
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .spawn()
        .expect(command_line);
    let mut stdin = child.stdin.take().unwrap();
    stdin.write_all(input.as_bytes()).expect(command_line);
    drop(stdin);
    assert!(child.wait().unwrap().success(), "{command_line}");
}
