//! Evaluates whether a host is suitable for a server or an agent, from the [`HostFacts`] collected on it. Pure.

use crate::client::check::{Section, topic};
use crate::client::findings::Finding;
use fairlead_agent::kernel::capabilities::has;
use std::collections::BTreeMap;

const MIB: u64 = 1024 * 1024;
/// The kernel version below which the check warns, as (major, minor).
const TRIED_KERNEL: (u32, u32) = (5, 10);
/// Fsync latency above which every cluster write becomes slow, in microseconds.
const FSYNC_SLOW_US: u64 = 10_000;
/// Fsync latency at which leader elections become likely, in microseconds.
const FSYNC_BAD_US: u64 = 500_000;
/// Free space below which a server rejects writes: the default of `--min-free-mib`.
const MIN_FREE_BYTES: u64 = 256 * MIB;
/// Free space below which the check warns.
const RECOMMENDED_FREE_BYTES: u64 = 2_048 * MIB;
/// The lowest open file limit that suffices for RocksDB and a few agents.
const MIN_OPEN_FILES: u64 = 1_024;
/// The open file limit that covers the connections on all of a server's ports.
const RECOMMENDED_OPEN_FILES: u64 = 16_384;
/// Recommended conntrack entries per CPU, as kube-proxy sets it.
const CONNTRACK_ENTRIES_PER_CPU: u64 = 32_768;
/// Recommended minimum size of the conntrack table, as kube-proxy sets it.
const MIN_CONNTRACK_ENTRIES: u64 = 131_072;
/// Conntrack table usage at which the check fails, in percent.
const FLOWS_FULL: u64 = 80;
/// The first and last port of the default NodePort range.
const NODE_PORTS: (u32, u32) = (30_000, 32_767);

/// The roles that the host is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    /// The host will run a server.
    pub server: bool,
    /// The host will run an agent.
    pub agent: bool,
}

/// The result of testing a host feature. `Err` holds the reason it is unavailable.
pub type Trial = Result<(), String>;

/// The availability of a kernel module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Module {
    /// Loaded or built in.
    Here,
    /// Not loaded, but `modprobe` can load it.
    Loadable,
    /// Neither present nor loadable.
    Missing,
}

/// A port that a server needs, and whether it can be bound.
#[derive(Clone, Debug)]
pub struct Port {
    /// The server flag that configures the port.
    pub flag: &'static str,
    /// The port and protocol, such as `53/udp`.
    pub port: String,
    /// The result of binding the port.
    pub free: Trial,
}

/// Bounds on how far the local clock is ahead of a server's. Negative values mean that it is behind.
#[derive(Clone, Debug)]
pub struct Skew {
    /// The server's name.
    pub of: String,
    /// The lower bound, in milliseconds.
    pub low_ms: i64,
    /// The upper bound, in milliseconds.
    pub high_ms: i64,
}

impl Skew {
    /// Returns the skew that network delay cannot explain, in milliseconds: the value within the bounds that is closest
    /// to zero.
    pub fn certain_ms(&self) -> i64 {
        if self.low_ms > 0 { self.low_ms } else { self.high_ms.min(0) }
    }
}

/// Facts about the file system that would hold a server's data directory.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The directory that was tested.
    pub folder: String,
    /// The file system type if it is unsuitable (`tmpfs`, `nfs` or `overlay`), otherwise empty.
    pub kind: &'static str,
    /// The available and total bytes.
    pub bytes: (u64, u64),
    /// The latency of each synced write, in microseconds.
    pub fsyncs_us: Vec<u64>,
    /// The error from the write test. Empty if it succeeded.
    pub error: String,
}

/// The facts that `check --pre` collects about a host.
#[derive(Clone, Debug)]
pub struct Host {
    /// The roles to check.
    pub roles: Roles,
    /// The kernel release, as `uname -r` prints it.
    pub release: String,
    /// True if the process runs as root.
    pub root: bool,
    /// The process's capabilities, as a bit mask indexed by capability number.
    pub capabilities: u64,
    /// Whether the kernel and `nft` accept Fairlead's rules.
    pub nftables: Trial,
    /// The result for each nftables feature. Tested only if the rules were rejected.
    pub nft_parts: Vec<(&'static str, Trial)>,
    /// Whether the kernel and the installed tools support mode `ipvs`.
    pub ipvs: Trial,
    /// The sysctls that mode `ipvs` would change, each with its reason.
    pub ipvs_settings: Vec<String>,
    /// Whether the iptables rules can be read.
    pub iptables: Trial,
    /// The iptables backend, `nf_tables` or `legacy`. Empty if unknown.
    pub flavor: String,
    /// True if both iptables backends have rules.
    pub mixed: bool,
    /// The state of each kernel module in [`MODULES`].
    pub modules: BTreeMap<&'static str, Module>,
    /// Sysctl values by name. Sysctls that do not exist are omitted.
    pub settings: BTreeMap<&'static str, String>,
    /// The names of the bridge interfaces.
    pub bridges: Vec<String>,
    /// The number of CPUs.
    pub processors: u64,
    /// The ports that a server needs.
    pub ports: Vec<Port>,
    /// Whether the clock is synchronized. `None` if no time service was found.
    pub synchronized: Option<bool>,
    /// The clock skew against each server, or the reason it could not be measured.
    pub skews: Result<Vec<Skew>, String>,
    /// The file system of the server's data directory.
    pub disk: Disk,
    /// The soft and hard limits on open files.
    pub files: (u64, u64),
}

/// Runs all host checks that apply to the host's roles.
pub fn judge(host: &Host) -> Vec<Section> {
    let mut sections = vec![Section::new("kernel", vec![kernel(&host.release)])];
    sections.push(Section::new("privileges", privileges(host)));
    if host.roles.agent {
        sections.push(Section::new("data plane", data_plane(host)));
        sections.push(Section::new("network settings", network(host)));
    }
    if host.roles.server {
        sections.push(Section::new("ports", host.ports.iter().map(port).collect()));
        sections.push(Section::new("disk", disk(&host.disk)));
    }
    sections.push(Section::new("limits", vec![files(host.files)]));
    sections.push(Section::new("clock", clock(host)));
    sections
}

fn kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(major), Some(minor)) if (major, minor) < TRIED_KERNEL => {
            let text = format!("Linux {release} is older than {}.{}", TRIED_KERNEL.0, TRIED_KERNEL.1);
            Finding::warn(text, "Fairlead may work but is untested on kernels this old; consider upgrading")
                .see(topic::KERNEL)
        }
        (Some(_), Some(_)) => Finding::fine(format!("Linux {release}")),
        _ => Finding::note(format!("unrecognized kernel version {release:?}")),
    }
}

/// The capabilities that an agent needs, as (number, name, consequence of lacking it).
const CAPABILITIES: [(u32, &str, &str); 2] = [
    (12, "CAP_NET_ADMIN", "the agent cannot write kernel rules"),
    (13, "CAP_NET_RAW", "the agent cannot use iptables"),
];

fn privileges(host: &Host) -> Vec<Finding> {
    let wrong = |text: String, hint: &str| Finding::wrong(text, hint).see(topic::PRIVILEGES);
    if !host.roles.agent {
        return vec![Finding::fine(if host.root {
            "running as root"
        } else {
            "not running as root; a server needs privileges only to bind port 53"
        })];
    }
    let lacks = CAPABILITIES.iter().filter(|(number, ..)| !has(host.capabilities, *number));
    let mut findings: Vec<Finding> = lacks
        .map(|(_, name, what)| {
            wrong(
                format!("{name} is missing: {what}"),
                "run this check as root, and grant the capability to the agent's container or unit",
            )
        })
        .collect();
    if findings.is_empty() {
        let who = if host.root { "running as root" } else { "root is not required" };
        findings.push(Finding::fine(format!("CAP_NET_ADMIN and CAP_NET_RAW are present; {who}")));
    }
    findings
}

/// The kernel modules that each data plane needs.
pub const MODULES: [(&str, &[&str]); 3] = [
    ("nftables", &["nf_tables", "nf_conntrack", "nft_numgen", "nft_nat", "nft_masq", "nft_reject"]),
    (
        "ipvs",
        &[
            "ip_vs",
            "ip_vs_rr",
            "ip_vs_wrr",
            "ip_set",
            "ip_set_hash_ipport",
            "xt_set",
            "xt_ipvs",
            "xt_connmark",
            "dummy",
        ],
    ),
    ("iptables", &["ip_tables", "nf_conntrack", "xt_statistic", "xt_recent", "xt_comment", "xt_connmark"]),
];

fn data_plane(host: &Host) -> Vec<Finding> {
    let trials = [("nftables", &host.nftables), ("ipvs", &host.ipvs), ("iptables", &host.iptables)];
    let mut findings = Vec::new();
    for (mode, trial) in trials {
        let Err(why) = trial else {
            let chosen = trials.iter().find(|(_, trial)| trial.is_ok()).is_some_and(|(first, _)| *first == mode);
            let chosen = if chosen { " (selected by --mode auto)" } else { "" };
            findings.push(Finding::fine(format!("mode {mode} is available{chosen}")));
            continue;
        };
        let parts = host.nft_parts.iter().filter(|_| mode == "nftables");
        let lacks = parts.filter_map(|(part, trial)| trial.as_ref().err().map(|why| format!("{part}: {why}")));
        let needed = MODULES.iter().find(|(of, _)| *of == mode).map(|(_, modules)| *modules).unwrap_or_default();
        let missing = needed.iter().filter(|module| host.modules.get(**module) == Some(&Module::Missing));
        let details =
            lacks.chain(missing.map(|module| format!("kernel module {module} is neither built in nor loadable")));
        findings.push(Finding::note(format!("mode {mode} is unavailable: {why}")).with(details.collect()));
    }
    // Without CAP_NET_ADMIN no mode could be tested, which the privileges section already reports.
    if has(host.capabilities, CAPABILITIES[0].0) && trials.iter().all(|(_, trial)| trial.is_err()) {
        let hint = "install nftables or iptables, or load the kernel modules listed above";
        findings.push(Finding::wrong("no data plane is available on this host", hint));
    }
    if !host.flavor.is_empty() {
        findings.push(Finding::fine(format!("iptables uses the {} backend", host.flavor)));
    }
    if host.mixed {
        let hint = "make all programs use the same backend; select it with `update-alternatives --config iptables`";
        findings.push(Finding::warn("both iptables-legacy and iptables-nft have rules", hint));
    }
    if host.ipvs.is_ok() && !host.ipvs_settings.is_empty() {
        let note = Finding::note("mode ipvs would change these sysctls:");
        findings.push(note.with(host.ipvs_settings.clone()));
    }
    findings.into_iter().map(|finding| finding.see(topic::DATA_PLANE)).collect()
}

fn network(host: &Host) -> Vec<Finding> {
    let mut findings = vec![forwarding(host), agent_changes(host)];
    findings.extend(reverse_path(host));
    findings.extend(bridges(host));
    findings.extend(conntrack(host));
    let is_on = |name: &str| host.settings.get(name).is_some_and(|value| value != "0");
    if is_on("net.ipv4.conf.all.route_localnet") {
        let hint = "turn it off unless another program needs it: it lets neighbouring hosts reach services on 127.0.0.1 \
             (CVE-2020-8558)";
        findings.push(Finding::warn("net.ipv4.conf.all.route_localnet is on", hint).see(topic::FORWARDING));
    }
    findings.extend(local_ports(host));
    findings
}

fn forwarding(host: &Host) -> Finding {
    let (v4, v6) = ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding");
    let value = |name: &str| host.settings.get(name).map(String::as_str);
    match (value(v4), value(v6)) {
        (Some("1"), Some("1")) => Finding::fine("IPv4 and IPv6 forwarding are enabled"),
        (Some("1"), _) => {
            Finding::fine("IPv4 forwarding is enabled; IPv6 forwarding is not (net.ipv6.conf.all.forwarding = 0)")
        }
        _ => {
            let pods = "direct traffic to pods that have their own addresses needs: sysctl -w net.ipv4.ip_forward=1";
            let text = "net.ipv4.ip_forward is off: the agent enables forwarding for Service traffic itself";
            Finding::note(text).with(vec![pods.to_owned()]).see(topic::FORWARDING)
        }
    }
}

/// Lists what an agent with default flags changes on this host besides its own rules.
fn agent_changes(host: &Host) -> Finding {
    let is_on = |name: &str| host.settings.get(name).is_some_and(|value| value == "1");
    let forwarding = "enable forwarding per interface for Service traffic (mode ipvs sets ip_forward=1 if a pod or cluster CIDR is given)";
    let changes = [
        (!is_on("net.ipv4.ip_forward")).then_some(forwarding),
        (!is_on("net.netfilter.nf_conntrack_tcp_be_liberal")).then_some("set nf_conntrack_tcp_be_liberal=1"),
        Some("add a route for the Service range if there is none"),
        Some("accept translated flows in iptables' INPUT and FORWARD through the chain FAIRLEAD-ACCEPT"),
    ];
    let text = "unless it runs with --host-network off or --host-firewall off, the agent will:";
    Finding::note(text).with(changes.into_iter().flatten().map(str::to_owned).collect()).see(topic::HOST_CHANGES)
}

/// Notes strict reverse path filtering. For each interface, the kernel uses the higher of `all` and the interface's own
/// value, which starts as `default`.
fn reverse_path(host: &Host) -> Option<Finding> {
    let names = ["net.ipv4.conf.all.rp_filter", "net.ipv4.conf.default.rp_filter"];
    let strict = names.iter().find(|name| host.settings.get(**name).is_some_and(|value| value == "1"))?;
    let hint = "packets are dropped if the reply would leave through another interface; with asymmetric routing, set it \
         to 2 (loose) or 0";
    Some(
        Finding::note(format!("{strict} = 1: strict reverse path filtering is on"))
            .with(vec![hint.to_owned()])
            .see(topic::REVERSE_PATH),
    )
}

fn bridges(host: &Host) -> Option<Finding> {
    let first = host.bridges.first()?;
    let hint = "if pods share a bridge, run `modprobe br_netfilter; sysctl -w net.bridge.bridge-nf-call-iptables=1`";
    match host.settings.get("net.bridge.bridge-nf-call-iptables").map(String::as_str) {
        Some("1") => Some(Finding::fine("bridged traffic passes through netfilter")),
        _ => {
            let text =
                format!("traffic on bridge {first} bypasses netfilter, so Service connections between its pods fail");
            Some(Finding::warn(text, hint).see(topic::BRIDGES))
        }
    }
}

fn conntrack(host: &Host) -> Vec<Finding> {
    let number = |name: &str| host.settings.get(name).and_then(|value| value.parse::<u64>().ok());
    let mut findings = Vec::new();
    if let Some(most) = number("net.netfilter.nf_conntrack_max") {
        let now = number("net.netfilter.nf_conntrack_count").unwrap_or(0);
        let wanted = (host.processors * CONNTRACK_ENTRIES_PER_CPU).max(MIN_CONNTRACK_ENTRIES);
        findings.push(if now.saturating_mul(100) >= most.saturating_mul(FLOWS_FULL) && most > 0 {
            let text = format!(
                "the conntrack table is nearly full ({now} of {most} entries); new connections are dropped when \
                 it fills up"
            );
            Finding::wrong(text, format!("sysctl -w net.netfilter.nf_conntrack_max={}", most.max(wanted / 2) * 2))
        } else if most < wanted {
            let text = format!("the conntrack table is limited to {most} entries");
            Finding::warn(
                text,
                format!("run `sysctl -w net.netfilter.nf_conntrack_max={wanted}` to match kube-proxy's default"),
            )
        } else {
            Finding::fine(format!("the conntrack table has {now} of {most} entries in use"))
        });
    } else {
        findings.push(Finding::note("the conntrack table was not checked: module nf_conntrack is not loaded yet"));
    }
    if number("net.netfilter.nf_conntrack_tcp_loose") == Some(0) {
        let hint = "set it to 1, the kernel default, so that clients of a dead pod are reset immediately instead of \
             timing out";
        findings.push(Finding::warn("net.netfilter.nf_conntrack_tcp_loose = 0", hint));
    }
    findings.into_iter().map(|finding| finding.see(topic::CONNTRACK)).collect()
}

/// Warns if the ephemeral port range overlaps the NodePort range. A port in use by an outgoing connection cannot also
/// be a NodePort.
fn local_ports(host: &Host) -> Option<Finding> {
    let range = host.settings.get("net.ipv4.ip_local_port_range")?;
    let mut ends = range.split_whitespace().filter_map(|part| part.parse::<u32>().ok());
    let (first, last) = (ends.next()?, ends.next()?);
    let reserved = host.settings.get("net.ipv4.ip_local_reserved_ports").is_some_and(|ports| !ports.is_empty());
    if first > NODE_PORTS.1 || last < NODE_PORTS.0 || reserved {
        return None;
    }
    let text = format!("the ephemeral port range {first}-{last} overlaps the NodePort range");
    let hint = format!("sysctl -w net.ipv4.ip_local_reserved_ports={}-{}", NODE_PORTS.0, NODE_PORTS.1);
    Some(Finding::warn(text, hint).see(topic::PORTS))
}

fn port(port: &Port) -> Finding {
    let Port { flag, port, free } = port;
    match free {
        Ok(()) => Finding::fine(format!("{port} is free ({flag})")),
        Err(why) => {
            let number = port.split('/').next().unwrap_or_default();
            let hint = format!(
                "find the process that uses it with `ss -lntup 'sport = :{number}'`, or choose another port with \
                 {flag}"
            );
            Finding::wrong(format!("cannot listen on {port}: {why}"), hint).see(topic::PORTS)
        }
    }
}

/// Returns the 99th percentile of `times`, which is the maximum for fewer than 100 samples.
pub fn p99(times: &[u64]) -> Option<u64> {
    let mut sorted = times.to_vec();
    sorted.sort_unstable();
    let at = (sorted.len() * 99).div_ceil(100).checked_sub(1)?;
    sorted.get(at).copied()
}

fn disk(disk: &Disk) -> Vec<Finding> {
    let Disk { folder, kind, bytes: (left, all), fsyncs_us, error } = disk;
    let mut findings = Vec::new();
    let mib = |bytes: u64| format!("{} MiB", bytes / MIB);
    let room = format!("{folder} has {} free of {}", mib(*left), mib(*all));
    findings.push(if *left < MIN_FREE_BYTES {
        let hint =
            "a server rejects writes below --min-free-mib (default 256); free some space or choose another --data-dir";
        Finding::wrong(room, hint).see(topic::DISK)
    } else if *left < RECOMMENDED_FREE_BYTES {
        Finding::warn(room, "keep at least 2 GiB free for the log, snapshots and backups").see(topic::DISK)
    } else {
        Finding::fine(room)
    });
    match *kind {
        "tmpfs" => {
            let hint = "a member's votes and log must survive a power failure; choose a --data-dir on a disk";
            findings.push(Finding::wrong("the data directory is in memory (tmpfs)", hint).see(topic::DISK));
        }
        "nfs" => {
            let hint = "RocksDB is slow on network file systems, and unsafe if locks or syncs are not honoured; use \
                     a local disk";
            findings.push(Finding::warn("the data directory is on a network file system", hint).see(topic::DISK));
        }
        "overlay" => {
            let hint = "a container's writable layer is deleted with the container; mount a volume";
            findings.push(Finding::warn("the data directory is on an overlay file system", hint).see(topic::DISK));
        }
        _ => {}
    }
    findings.push(fsync(fsyncs_us, error));
    findings
}

fn fsync(times: &[u64], error: &str) -> Finding {
    let Some(p99) = p99(times).filter(|_| error.is_empty()) else {
        let hint = "run this check as the user that will run the server, or choose another --data-dir";
        return Finding::wrong(format!("failed to write and sync a test file in the data directory: {error}"), hint)
            .see(topic::FSYNC);
    };
    let text = format!("a synced write takes {}.{} ms (p99 of {} writes)", p99 / 1_000, p99 % 1_000 / 100, times.len());
    let hint = "every write waits for an fsync on a majority of the servers; use a dedicated local SSD with \
             power-loss protection";
    match p99 {
        FSYNC_BAD_US.. => Finding::wrong(text, hint).see(topic::FSYNC),
        0..=FSYNC_SLOW_US => Finding::fine(text),
        _ => Finding::warn(text, hint).see(topic::FSYNC),
    }
}

fn files((now, most): (u64, u64)) -> Finding {
    let text = format!("the open file limit is {now} (hard limit {most})");
    let hint = "raise the limit with `ulimit -n 65536`, or set LimitNOFILE=65536 in the systemd unit";
    if most < MIN_OPEN_FILES {
        Finding::wrong(text, hint).see(topic::FILES)
    } else if now < RECOMMENDED_OPEN_FILES {
        // Only a note: under a service manager, the unit's limit applies instead of this shell's.
        Finding::note(text).with(vec![format!("for a server with many clients, {hint}")])
    } else {
        Finding::fine(text)
    }
}

fn clock(host: &Host) -> Vec<Finding> {
    let mut findings = vec![match host.synchronized {
        Some(true) => Finding::fine("the clock is synchronized (NTP)"),
        Some(false) => {
            let hint = "start chrony or systemd-timesyncd, and wait until `timedatectl` reports a synchronized clock";
            Finding::warn("the clock is not synchronized", hint).see(topic::CLOCKS)
        }
        None => {
            let hint = "run chrony or systemd-timesyncd; certificate and token expiry depend on the clock";
            Finding::warn("no time synchronization service was found", hint).see(topic::CLOCKS)
        }
    }];
    match &host.skews {
        Ok(skews) => findings.extend(skews.iter().map(|skew| self::skew("this host's clock", skew))),
        Err(why) => findings.push(Finding::note(format!("the clock was not compared with any server: {why}"))),
    }
    findings
}

/// Returns the finding for a clock skew: a warning from 1 s and a failure from 30 s. `clock_name` describes the local
/// clock.
pub fn skew(whose: &str, skew: &Skew) -> Finding {
    let ms = skew.certain_ms();
    let way = if ms > 0 { "ahead of" } else { "behind" };
    let text = format!("{whose} is {}.{} s {way} that of {}", ms.abs() / 1_000, ms.abs() % 1_000 / 100, skew.of);
    let hint =
        "run chrony or systemd-timesyncd on both hosts; certificates, tokens and log timestamps depend on the clock";
    match ms.unsigned_abs() {
        30_000.. => Finding::wrong(text, hint).see(topic::CLOCKS),
        1_000.. => Finding::warn(text, hint).see(topic::CLOCKS),
        _ => Finding::fine(format!("{whose} agrees with that of {}", skew.of)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::findings::Level;

    fn host() -> Host {
        let settings = [
            ("net.ipv4.ip_forward", "1"),
            ("net.ipv6.conf.all.forwarding", "1"),
            ("net.ipv4.conf.all.rp_filter", "2"),
            ("net.ipv4.conf.all.route_localnet", "0"),
            ("net.bridge.bridge-nf-call-iptables", "1"),
            ("net.netfilter.nf_conntrack_max", "262144"),
            ("net.netfilter.nf_conntrack_count", "20"),
            ("net.netfilter.nf_conntrack_tcp_loose", "1"),
            ("net.ipv4.ip_local_port_range", "32768\t60999"),
        ];
        Host {
            roles: Roles { server: true, agent: true },
            release: "6.1.0-28-amd64".into(),
            root: true,
            capabilities: u64::MAX,
            nftables: Ok(()),
            nft_parts: Vec::new(),
            ipvs: Err("the kernel lacks it".into()),
            ipvs_settings: Vec::new(),
            iptables: Ok(()),
            flavor: "nf_tables".into(),
            mixed: false,
            modules: BTreeMap::new(),
            settings: settings.into_iter().map(|(name, value)| (name, value.to_owned())).collect(),
            bridges: Vec::new(),
            processors: 4,
            ports: vec![Port { flag: "--listen-grpc", port: "7400/tcp".into(), free: Ok(()) }],
            synchronized: Some(true),
            skews: Ok(vec![Skew { of: "n1".into(), low_ms: -3, high_ms: 4 }]),
            disk: Disk {
                folder: "/var/lib".into(),
                bytes: (9_000 * MIB, 10_000 * MIB),
                fsyncs_us: vec![900; 50],
                ..Disk::default()
            },
            files: (65_536, 65_536),
        }
    }

    fn findings(change: impl FnOnce(&mut Host)) -> Vec<Finding> {
        let mut host = host();
        change(&mut host);
        judge(&host).into_iter().flat_map(|section| section.findings).collect()
    }

    #[test]
    fn healthy_host_has_no_warnings() {
        let found = findings(|_| {});
        let odd: Vec<_> = found.iter().filter(|one| matches!(one.level, Level::Warn | Level::Wrong)).collect();
        assert!(odd.is_empty(), "{odd:?}");
        assert!(
            found.iter().any(|one| one.text.contains("nftables is available (selected by --mode auto)")),
            "{found:?}"
        );
        let unprivileged = findings(|host| host.root = false);
        assert!(unprivileged.iter().any(|one| one.text.contains("root is not required")), "{unprivileged:?}");
        let server = findings(|host| host.roles.agent = false);
        assert!(!server.iter().any(|one| one.text.contains("mode nftables")), "{server:?}");
        let agent = findings(|host| host.roles.server = false);
        assert!(!agent.iter().any(|one| one.text.contains("synced write") || one.text.contains("7400")), "{agent:?}");
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table")]
    fn each_host_problem_has_level_message_and_hint() {
        type Change = fn(&mut Host);
        fn set(host: &mut Host, name: &'static str, value: &str) {
            host.settings.insert(name, value.to_owned());
        }
        let table: [(Change, Level, &str, &str); 26] = [
            (|host| host.release = "4.19.0-27".into(), Level::Warn, "older than 5.10", "tested"),
            (|host| host.capabilities = !(1 << 13), Level::Wrong, "CAP_NET_RAW is missing", "as root"),
            (|host| host.capabilities = !(1 << 12), Level::Wrong, "CAP_NET_ADMIN is missing", "container or unit"),
            (
                |host| (host.nftables, host.iptables) = (Err("a".into()), Err("b".into())),
                Level::Wrong,
                "no data plane is available",
                "install nftables",
            ),
            (|host| host.mixed = true, Level::Warn, "legacy", "update-alternatives"),
            (
                |host| {
                    host.bridges = vec!["cni0".into()];
                    set(host, "net.bridge.bridge-nf-call-iptables", "0");
                },
                Level::Warn,
                "cni0",
                "br_netfilter",
            ),
            (
                |host| {
                    host.bridges = vec!["cni0".into()];
                    host.settings.remove("net.bridge.bridge-nf-call-iptables");
                },
                Level::Warn,
                "cni0",
                "br_netfilter",
            ),
            (|host| set(host, "net.ipv4.conf.all.route_localnet", "1"), Level::Warn, "route_localnet", "CVE-2020-8558"),
            (
                |host| set(host, "net.netfilter.nf_conntrack_max", "65536"),
                Level::Warn,
                "limited to 65536 entries",
                "nf_conntrack_max=131072",
            ),
            (
                |host| set(host, "net.netfilter.nf_conntrack_count", "262143"),
                Level::Wrong,
                "262143 of 262144 entries",
                "nf_conntrack_max=524288",
            ),
            (|host| set(host, "net.netfilter.nf_conntrack_tcp_loose", "0"), Level::Warn, "tcp_loose", "default"),
            (
                |host| set(host, "net.ipv4.ip_local_port_range", "10000 65000"),
                Level::Warn,
                "10000-65000",
                "ip_local_reserved_ports=30000-32767",
            ),
            (
                |host| host.ports[0].free = Err("address in use".into()),
                Level::Wrong,
                "cannot listen on 7400/tcp: address in use",
                "--listen-grpc",
            ),
            (|host| host.disk.bytes.0 = 255 * MIB, Level::Wrong, "255 MiB free", "--min-free-mib"),
            (|host| host.disk.bytes.0 = 257 * MIB, Level::Warn, "257 MiB free", "2 GiB"),
            (|host| host.disk.kind = "tmpfs", Level::Wrong, "tmpfs", "power failure"),
            (|host| host.disk.kind = "nfs", Level::Warn, "network file system", "use a local disk"),
            (|host| host.disk.kind = "overlay", Level::Warn, "overlay", "volume"),
            (|host| host.disk.fsyncs_us[7] = 10_001, Level::Warn, "takes 10.0 ms (p99 of 50 writes)", "majority"),
            (|host| host.disk.fsyncs_us[7] = 600_000, Level::Wrong, "takes 600.0 ms", "majority"),
            (|host| host.disk.error = "denied".into(), Level::Wrong, "in the data directory: denied", "--data-dir"),
            (|host| host.files = (512, 512), Level::Wrong, "open file limit is 512", "LimitNOFILE"),
            (|host| host.synchronized = Some(false), Level::Warn, "not synchronized", "chrony"),
            (|host| host.synchronized = None, Level::Warn, "no time synchronization service", "chrony"),
            (
                |host| host.skews = Ok(vec![Skew { of: "n1".into(), low_ms: 1_200, high_ms: 1_300 }]),
                Level::Warn,
                "1.2 s ahead of that of n1",
                "chrony",
            ),
            (
                |host| host.skews = Ok(vec![Skew { of: "n1".into(), low_ms: -61_000, high_ms: -60_500 }]),
                Level::Wrong,
                "60.5 s behind that of n1",
                "chrony",
            ),
        ];
        for (change, level, says, hint) in table {
            let found = findings(change);
            let odd: Vec<_> = found.iter().filter(|one| matches!(one.level, Level::Warn | Level::Wrong)).collect();
            let [one] = odd[..] else { panic!("{says}: {odd:?}") };
            assert!(one.level == level && one.text.contains(says) && one.hint.contains(hint), "{says}: {one:?}");
            assert!(topic::ALL.contains(&one.see), "{one:?}");
        }
    }

    #[test]
    fn sysctls_that_agent_changes_are_notes() {
        let found = findings(|host| drop(host.settings.insert("net.ipv4.ip_forward", "0".into())));
        assert!(found.iter().all(|one| matches!(one.level, Level::Fine | Level::Note)), "{found:?}");
        let changes =
            |found: &[Finding]| found.iter().find(|one| one.see == topic::HOST_CHANGES).unwrap().details.join("\n");
        assert!(changes(&found).contains("enable forwarding") && changes(&found).contains("be_liberal"));
        let prepared =
            findings(|host| drop(host.settings.insert("net.netfilter.nf_conntrack_tcp_be_liberal", "1".into())));
        assert_eq!(changes(&prepared).lines().count(), 2, "only the route and the firewall changes remain");
    }

    #[test]
    fn notes_list_missing_features_and_strict_rp_filter() {
        let found = findings(|host| {
            host.nftables = Err("Operation not supported".into());
            host.nft_parts = vec![("sets", Ok(())), ("numgen", Err("no".into()))];
            host.modules = BTreeMap::from([("nft_numgen", Module::Missing), ("nf_tables", Module::Here)]);
        });
        let nftables = found.iter().find(|one| one.text.contains("mode nftables is unavailable")).unwrap();
        assert_eq!(nftables.details, ["numgen: no", "kernel module nft_numgen is neither built in nor loadable"]);
        assert!(
            found.iter().any(|one| one.text == "mode iptables is available (selected by --mode auto)"),
            "{found:?}"
        );
        let strict = findings(|host| drop(host.settings.insert("net.ipv4.conf.all.rp_filter", "1".into())));
        assert!(strict.iter().any(|one| one.level == Level::Note && one.text.contains("strict")), "{strict:?}");
    }

    #[test]
    fn computes_certain_skew_and_p99() {
        let certain = |low_ms, high_ms| Skew { of: String::new(), low_ms, high_ms }.certain_ms();
        assert_eq!((certain(-5, 2_000), certain(100, 2_000), certain(-900, -7)), (0, 100, -7));
        assert_eq!((p99(&[]), p99(&[7]), p99(&(1..=200).collect::<Vec<_>>())), (None, Some(7), Some(198)));
    }
}
