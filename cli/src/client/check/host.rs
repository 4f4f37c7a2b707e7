//! Whether a host is fit for a server or an agent, by what was seen of it. Pure.

use crate::client::check::{Section, topic};
use crate::client::findings::Finding;
use fairlead_agent::privilege::has;
use std::collections::BTreeMap;

const MIB: u64 = 1024 * 1024;
/// Older kernels are not what tests run on.
const TRIED_KERNEL: (u32, u32) = (5, 10);
/// A synced write that takes longer makes every write of the cluster slow, microseconds.
const FSYNC_SLOW_US: u64 = 10_000;
/// And with this elections come close.
const FSYNC_BAD_US: u64 = 500_000;
/// What a server keeps free (`--min-free-mib`), and what is comfortable, bytes.
const DISK: (u64, u64) = (256 * MIB, 2_048 * MIB);
/// Open files: less is too few for RocksDB and some agents; and what all ports together may need.
const FILES: (u64, u64) = (1_024, 16_384);
/// Flows that the kernel should be able to remember, by processor, as kube-proxy sets it, and in all.
const FLOWS: (u64, u64) = (32_768, 131_072);
/// Percent of the table in use that is too much.
const FLOWS_FULL: u64 = 80;
/// NodePorts, if nobody says.
const NODE_PORTS: (u32, u32) = (30_000, 32_767);

/// What the host is to be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    /// A member of the cluster.
    pub server: bool,
    /// A node.
    pub agent: bool,
}

/// What a trial came to; `Err` says why not.
pub type Trial = Result<(), String>;

/// Whether a module of the kernel is there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Module {
    /// In use, or built in.
    Here,
    /// It would be loaded when needed.
    Loadable,
    /// Neither.
    Missing,
}

/// A port that a server listens on, and why it can't.
#[derive(Clone, Debug)]
pub struct Port {
    /// Its flag.
    pub flag: &'static str,
    /// Port and protocol, as `53/udp`.
    pub port: String,
    /// Whether one may listen there.
    pub free: Trial,
}

/// A clock somewhere else: how far this one may be before (negative: behind) it, at least and at most, milliseconds.
#[derive(Clone, Debug)]
pub struct Skew {
    /// Whose.
    pub of: String,
    /// At least.
    pub low_ms: i64,
    /// At most.
    pub high_ms: i64,
}

impl Skew {
    /// What it is for certain, milliseconds: the rest may be the way.
    pub fn certain_ms(&self) -> i64 {
        if self.low_ms > 0 { self.low_ms } else { self.high_ms.min(0) }
    }
}

/// Where a server would store.
#[derive(Clone, Debug, Default)]
pub struct Disk {
    /// The folder.
    pub folder: String,
    /// Kind of its file system, where that matters: `tmpfs`, `nfs`, `overlay`.
    pub kind: &'static str,
    /// Bytes left, and in all.
    pub bytes: (u64, u64),
    /// Times of synced writes, microseconds.
    pub fsyncs_us: Vec<u64>,
    /// Why they could not be made.
    pub error: String,
}

/// What was seen.
#[derive(Clone, Debug)]
pub struct Host {
    /// What it is to be.
    pub roles: Roles,
    /// `uname -r`.
    pub release: String,
    /// Whether the process may do everything.
    pub root: bool,
    /// Its capabilities, by their numbers' bits.
    pub capabilities: u64,
    /// Whether kernel and `nft` take our rules.
    pub nftables: Trial,
    /// The same for parts of them.
    pub nft_parts: Vec<(&'static str, Trial)>,
    /// Whether kernel and programs do what mode ipvs needs.
    pub ipvs: Trial,
    /// Settings that mode ipvs would change, each with its reason.
    pub ipvs_settings: Vec<String>,
    /// Whether iptables can be read.
    pub iptables: Trial,
    /// `nf_tables` or `legacy`; empty = not known.
    pub flavor: String,
    /// The other flavour has rules of its own.
    pub mixed: bool,
    /// Modules that planes need.
    pub modules: BTreeMap<&'static str, Module>,
    /// Settings by their names; those that aren't there are absent.
    pub settings: BTreeMap<&'static str, String>,
    /// Names of bridges.
    pub bridges: Vec<String>,
    /// Processors.
    pub processors: u64,
    /// Ports of a server.
    pub ports: Vec<Port>,
    /// Whether something keeps the clock; `None` = nobody says.
    pub synchronized: Option<bool>,
    /// Servers' clocks, or why there are none.
    pub skews: Result<Vec<Skew>, String>,
    /// Where a server would store.
    pub disk: Disk,
    /// Open files, as it is and at most.
    pub files: (u64, u64),
}

/// Everything about a host.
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
            Finding::warn(text, "it may do; nothing that old is tested").see(topic::KERNEL)
        }
        (Some(_), Some(_)) => Finding::fine(format!("Linux {release}")),
        _ => Finding::note(format!("the kernel calls itself {release:?}")),
    }
}

/// Linux' numbers, and what they are for.
const CAPABILITIES: [(u32, &str, &str); 2] =
    [(12, "CAP_NET_ADMIN", "rules can't be written"), (13, "CAP_NET_RAW", "iptables can't be used")];

fn privileges(host: &Host) -> Vec<Finding> {
    let wrong = |text: String, hint: &str| Finding::wrong(text, hint).see(topic::PRIVILEGES);
    if !host.roles.agent {
        return vec![Finding::fine(if host.root { "root" } else { "a server needs no root, but for port 53" })];
    }
    let lacks = CAPABILITIES.iter().filter(|(number, ..)| !has(host.capabilities, *number));
    let mut findings: Vec<Finding> = lacks
        .map(|(_, name, what)| {
            wrong(format!("{name} is missing: {what}"), "run this as root; give it to the agent's container or unit")
        })
        .collect();
    if findings.is_empty() {
        let who = if host.root { "root" } else { "not root, which is enough" };
        findings.push(Finding::fine(format!("CAP_NET_ADMIN and CAP_NET_RAW; {who}")));
    }
    findings
}

/// Modules by the plane that needs them.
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
            let chosen = if chosen { ": what --mode auto takes" } else { "" };
            findings.push(Finding::fine(format!("mode {mode} can be used{chosen}")));
            continue;
        };
        let parts = host.nft_parts.iter().filter(|_| mode == "nftables");
        let lacks = parts.filter_map(|(part, trial)| trial.as_ref().err().map(|why| format!("{part}: {why}")));
        let needed = MODULES.iter().find(|(of, _)| *of == mode).map(|(_, modules)| *modules).unwrap_or_default();
        let missing = needed.iter().filter(|module| host.modules.get(**module) == Some(&Module::Missing));
        let details =
            lacks.chain(missing.map(|module| format!("module {module} is neither built in nor to be loaded")));
        findings.push(Finding::note(format!("mode {mode} can't be used: {why}")).with(details.collect()));
    }
    // Without the capability none could be tried, which is said above.
    if has(host.capabilities, CAPABILITIES[0].0) && trials.iter().all(|(_, trial)| trial.is_err()) {
        let hint = "install nftables, or iptables, or load the modules that are named";
        findings.push(Finding::wrong("no data plane can be used here", hint));
    }
    if !host.flavor.is_empty() {
        findings.push(Finding::fine(format!("iptables is the one on {}", host.flavor)));
    }
    if host.mixed {
        let hint = "let all that writes rules use one: update-alternatives --config iptables";
        findings.push(Finding::warn("rules of iptables-legacy and of iptables-nft are there together", hint));
    }
    if host.ipvs.is_ok() && !host.ipvs_settings.is_empty() {
        let note = Finding::note("mode ipvs would change settings of this host");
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
        let hint = "nothing of ours needs it; with it, neighbours may reach what listens on 127.0.0.1 (CVE-2020-8558)";
        findings.push(Finding::warn("net.ipv4.conf.all.route_localnet is on", hint).see(topic::FORWARDING));
    }
    findings.extend(local_ports(host));
    findings
}

fn forwarding(host: &Host) -> Finding {
    let (v4, v6) = ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding");
    let value = |name: &str| host.settings.get(name).map(String::as_str);
    match (value(v4), value(v6)) {
        (Some("1"), Some("1")) => Finding::fine("packets are forwarded, IPv4 and IPv6"),
        (Some("1"), _) => Finding::fine("packets are forwarded, IPv4 only (net.ipv6.conf.all.forwarding = 0)"),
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

/// The kernel takes the stricter of `all` and the device's own, which begins as `default`.
fn reverse_path(host: &Host) -> Option<Finding> {
    let names = ["net.ipv4.conf.all.rp_filter", "net.ipv4.conf.default.rp_filter"];
    let strict = names.iter().find(|name| host.settings.get(**name).is_some_and(|value| value == "1"))?;
    let hint = "where answers come back by another device, packets are lost: set it to 2 (loose) or 0 there";
    Some(Finding::note(format!("{strict} = 1: strict")).with(vec![hint.to_owned()]).see(topic::REVERSE_PATH))
}

fn bridges(host: &Host) -> Option<Finding> {
    let first = host.bridges.first()?;
    let hint = "modprobe br_netfilter; sysctl -w net.bridge.bridge-nf-call-iptables=1, if pods are on a bridge";
    match host.settings.get("net.bridge.bridge-nf-call-iptables").map(String::as_str) {
        Some("1") => Some(Finding::fine("bridged packets pass the rules")),
        _ => {
            let text =
                format!("packets between pods on one bridge ({first}) don't pass the rules: their services fail");
            Some(Finding::warn(text, hint).see(topic::BRIDGES))
        }
    }
}

fn conntrack(host: &Host) -> Vec<Finding> {
    let number = |name: &str| host.settings.get(name).and_then(|value| value.parse::<u64>().ok());
    let mut findings = Vec::new();
    if let Some(most) = number("net.netfilter.nf_conntrack_max") {
        let now = number("net.netfilter.nf_conntrack_count").unwrap_or(0);
        let wanted = (host.processors * FLOWS.0).max(FLOWS.1);
        findings.push(if now.saturating_mul(100) >= most.saturating_mul(FLOWS_FULL) && most > 0 {
            let text = format!("the conntrack table holds {now} flows of {most}: new connections will be dropped");
            Finding::wrong(text, format!("sysctl -w net.netfilter.nf_conntrack_max={}", most.max(wanted / 2) * 2))
        } else if most < wanted {
            let text = format!("the conntrack table takes {most} flows");
            Finding::warn(text, format!("sysctl -w net.netfilter.nf_conntrack_max={wanted}, as kube-proxy would"))
        } else {
            Finding::fine(format!("the conntrack table holds {now} flows of {most}"))
        });
    } else {
        findings.push(Finding::note("the conntrack table isn't there yet (module nf_conntrack)"));
    }
    if number("net.netfilter.nf_conntrack_tcp_loose") == Some(0) {
        let hint = "with 1, the kernel's default, a client of a pod that died is reset at once instead of waiting";
        findings.push(Finding::warn("net.netfilter.nf_conntrack_tcp_loose = 0", hint));
    }
    findings.into_iter().map(|finding| finding.see(topic::CONNTRACK)).collect()
}

/// A port that the kernel gives to a client can't be a NodePort at the same time.
fn local_ports(host: &Host) -> Option<Finding> {
    let range = host.settings.get("net.ipv4.ip_local_port_range")?;
    let mut ends = range.split_whitespace().filter_map(|part| part.parse::<u32>().ok());
    let (first, last) = (ends.next()?, ends.next()?);
    let reserved = host.settings.get("net.ipv4.ip_local_reserved_ports").is_some_and(|ports| !ports.is_empty());
    if first > NODE_PORTS.1 || last < NODE_PORTS.0 || reserved {
        return None;
    }
    let text = format!("the host's own connections take ports {first}-{last}, NodePorts among them");
    let hint = format!("sysctl -w net.ipv4.ip_local_reserved_ports={}-{}", NODE_PORTS.0, NODE_PORTS.1);
    Some(Finding::warn(text, hint).see(topic::PORTS))
}

fn port(port: &Port) -> Finding {
    let Port { flag, port, free } = port;
    match free {
        Ok(()) => Finding::fine(format!("{port} is free ({flag})")),
        Err(why) => {
            let number = port.split('/').next().unwrap_or_default();
            let hint = format!("who has it: ss -lntup 'sport = :{number}'; or choose another with {flag}");
            Finding::wrong(format!("{port} can't be listened on: {why}"), hint).see(topic::PORTS)
        }
    }
}

/// The p99 of some times; of few the longest.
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
    let room = format!("{folder} has {} left of {}", mib(*left), mib(*all));
    findings.push(if *left < DISK.0 {
        let hint = "a server refuses writes below --min-free-mib (256): free some, or take another --data-dir";
        Finding::wrong(room, hint).see(topic::DISK)
    } else if *left < DISK.1 {
        Finding::warn(room, "the log, snapshots and backups need some: 2 GiB are comfortable").see(topic::DISK)
    } else {
        Finding::fine(room)
    });
    match *kind {
        "tmpfs" => {
            let hint = "what a member voted and promised must survive a power cut: take a disk";
            findings.push(Finding::wrong("it is in memory (tmpfs)", hint).see(topic::DISK));
        }
        "nfs" => {
            let hint =
                "RocksDB on network file systems is slow, and unsafe where locks or syncs aren't kept: take a disk";
            findings.push(Finding::warn("it is on a network file system", hint).see(topic::DISK));
        }
        "overlay" => {
            let hint = "a container's own layer goes with it: mount a volume";
            findings.push(Finding::warn("it is on an overlay file system", hint).see(topic::DISK));
        }
        _ => {}
    }
    findings.push(fsync(fsyncs_us, error));
    findings
}

fn fsync(times: &[u64], error: &str) -> Finding {
    let Some(p99) = p99(times).filter(|_| error.is_empty()) else {
        let hint = "run it as who will run the server, or say another --data-dir";
        return Finding::wrong(format!("nothing can be written and synced there: {error}"), hint).see(topic::FSYNC);
    };
    let text = format!("a synced write takes {}.{} ms (p99 of {})", p99 / 1_000, p99 % 1_000 / 100, times.len());
    let hint =
        "every write waits for one on a majority: a disk of its own, an SSD with a capacitor, no network storage";
    match p99 {
        FSYNC_BAD_US.. => Finding::wrong(text, hint).see(topic::FSYNC),
        0..=FSYNC_SLOW_US => Finding::fine(text),
        _ => Finding::warn(text, hint).see(topic::FSYNC),
    }
}

fn files((now, most): (u64, u64)) -> Finding {
    let text = format!("{now} open files (at most {most})");
    let hint = "ulimit -n 65536, or LimitNOFILE=65536 in the unit";
    if most < FILES.0 {
        Finding::wrong(text, hint).see(topic::FILES)
    } else if now < FILES.1 {
        // A service manager has its own limits.
        Finding::note(text).with(vec![format!("for a server with many clients: {hint}")])
    } else {
        Finding::fine(text)
    }
}

fn clock(host: &Host) -> Vec<Finding> {
    let mut findings = vec![match host.synchronized {
        Some(true) => Finding::fine("it is kept by somebody (NTP)"),
        Some(false) => {
            let hint = "start chrony or systemd-timesyncd, and wait until it says so: timedatectl";
            Finding::warn("it is not synchronized", hint).see(topic::CLOCKS)
        }
        None => {
            let hint = "certificates and tokens go by the clock: run chrony or systemd-timesyncd";
            Finding::warn("nothing that keeps it was found", hint).see(topic::CLOCKS)
        }
    }];
    match &host.skews {
        Ok(skews) => findings.extend(skews.iter().map(|skew| self::skew("this host's clock", skew))),
        Err(why) => findings.push(Finding::note(format!("it was compared with no server's: {why}"))),
    }
    findings
}

/// Judges how far two clocks are apart.
pub fn skew(whose: &str, skew: &Skew) -> Finding {
    let ms = skew.certain_ms();
    let way = if ms > 0 { "ahead of" } else { "behind" };
    let text = format!("{whose} is {}.{} s {way} that of {}", ms.abs() / 1_000, ms.abs() % 1_000 / 100, skew.of);
    let hint = "let chrony or systemd-timesyncd keep both: certificates, tokens and logs go by them";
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
    fn a_good_host_is_well() {
        let found = findings(|_| {});
        let odd: Vec<_> = found.iter().filter(|one| matches!(one.level, Level::Warn | Level::Wrong)).collect();
        assert!(odd.is_empty(), "{odd:?}");
        assert!(found.iter().any(|one| one.text.contains("nftables can be used: what --mode auto takes")), "{found:?}");
        let unprivileged = findings(|host| host.root = false);
        assert!(unprivileged.iter().any(|one| one.text.contains("not root, which is enough")), "{unprivileged:?}");
        let server = findings(|host| host.roles.agent = false);
        assert!(!server.iter().any(|one| one.text.contains("mode nftables")), "{server:?}");
        let agent = findings(|host| host.roles.server = false);
        assert!(!agent.iter().any(|one| one.text.contains("synced write") || one.text.contains("7400")), "{agent:?}");
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table")]
    fn what_is_wrong_with_a_host_has_its_level_its_reason_and_a_hint() {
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
                "no data plane can be used",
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
                "takes 65536 flows",
                "nf_conntrack_max=131072",
            ),
            (
                |host| set(host, "net.netfilter.nf_conntrack_count", "262143"),
                Level::Wrong,
                "262143 flows of 262144",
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
                "7400/tcp can't be listened on: address in use",
                "--listen-grpc",
            ),
            (|host| host.disk.bytes.0 = 255 * MIB, Level::Wrong, "255 MiB left", "--min-free-mib"),
            (|host| host.disk.bytes.0 = 257 * MIB, Level::Warn, "257 MiB left", "2 GiB"),
            (|host| host.disk.kind = "tmpfs", Level::Wrong, "tmpfs", "power cut"),
            (|host| host.disk.kind = "nfs", Level::Warn, "network file system", "take a disk"),
            (|host| host.disk.kind = "overlay", Level::Warn, "overlay", "volume"),
            (|host| host.disk.fsyncs_us[7] = 10_001, Level::Warn, "takes 10.0 ms (p99 of 50)", "majority"),
            (|host| host.disk.fsyncs_us[7] = 600_000, Level::Wrong, "takes 600.0 ms", "majority"),
            (|host| host.disk.error = "denied".into(), Level::Wrong, "synced there: denied", "--data-dir"),
            (|host| host.files = (512, 512), Level::Wrong, "512 open files", "LimitNOFILE"),
            (|host| host.synchronized = Some(false), Level::Warn, "not synchronized", "chrony"),
            (|host| host.synchronized = None, Level::Warn, "nothing that keeps it", "chrony"),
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
    fn settings_that_the_agent_changes_are_notes() {
        let found = findings(|host| drop(host.settings.insert("net.ipv4.ip_forward", "0".into())));
        assert!(found.iter().all(|one| matches!(one.level, Level::Fine | Level::Note)), "{found:?}");
        let changes =
            |found: &[Finding]| found.iter().find(|one| one.see == topic::HOST_CHANGES).unwrap().details.join("\n");
        assert!(changes(&found).contains("enable forwarding") && changes(&found).contains("be_liberal"));
        let prepared =
            findings(|host| drop(host.settings.insert("net.netfilter.nf_conntrack_tcp_be_liberal", "1".into())));
        assert_eq!(changes(&prepared).lines().count(), 2, "the route and the firewall");
    }

    #[test]
    fn notes_say_what_a_mode_lacks() {
        let found = findings(|host| {
            host.nftables = Err("Operation not supported".into());
            host.nft_parts = vec![("sets", Ok(())), ("numgen", Err("no".into()))];
            host.modules = BTreeMap::from([("nft_numgen", Module::Missing), ("nf_tables", Module::Here)]);
        });
        let nftables = found.iter().find(|one| one.text.contains("mode nftables can't be used")).unwrap();
        assert_eq!(nftables.details, ["numgen: no", "module nft_numgen is neither built in nor to be loaded"]);
        assert!(found.iter().any(|one| one.text == "mode iptables can be used: what --mode auto takes"), "{found:?}");
        let strict = findings(|host| drop(host.settings.insert("net.ipv4.conf.all.rp_filter", "1".into())));
        assert!(strict.iter().any(|one| one.level == Level::Note && one.text.contains("strict")), "{strict:?}");
    }

    #[test]
    fn what_the_way_may_explain_is_no_skew() {
        let certain = |low_ms, high_ms| Skew { of: String::new(), low_ms, high_ms }.certain_ms();
        assert_eq!((certain(-5, 2_000), certain(100, 2_000), certain(-900, -7)), (0, 100, -7));
        assert_eq!((p99(&[]), p99(&[7]), p99(&(1..=200).collect::<Vec<_>>())), (None, Some(7), Some(198)));
    }
}
