//! Evaluates whether a host is suitable for a server or an agent, from the [`HostFacts`] collected on it. Pure.

mod resources;

use crate::client::diagnosis::check::{Section, topic};
use crate::client::diagnosis::findings::Finding;
use fairlead_agent::Mode;
use fairlead_agent::kernel::capabilities::has_capability;
pub use resources::check_skew;
use resources::{check_clock, check_disk, check_open_files};
use std::collections::BTreeMap;

const MIB: u64 = 1024 * 1024;
/// The kernel version below which the check warns, as (major, minor).
const MIN_TESTED_KERNEL: (u32, u32) = (5, 10);
/// Recommended conntrack entries per CPU, as kube-proxy sets it.
const CONNTRACK_ENTRIES_PER_CPU: u64 = 32_768;
/// Recommended minimum size of the conntrack table, as kube-proxy sets it.
const MIN_CONNTRACK_ENTRIES: u64 = 131_072;
/// Conntrack table usage at which the check fails, in percent.
const CONNTRACK_FULL_PERCENT: u64 = 80;
/// The first and last port of the default NodePort range.
const DEFAULT_NODE_PORT_RANGE: (u32, u32) = (30_000, 32_767);

/// The roles that the host is checked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Roles {
    /// The host will run a server.
    pub server: bool,
    /// The host will run an agent.
    pub agent: bool,
}

/// The result of testing a host feature. `Err` holds the reason it is unavailable.
pub type CheckResult = Result<(), String>;

/// The availability of a kernel module.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ModuleState {
    /// Loaded or built in.
    Present,
    /// Not loaded, but `modprobe` can load it.
    Loadable,
    /// Neither present nor loadable.
    Missing,
}

/// A port that a server needs, and whether it can be bound.
#[derive(Clone, Debug)]
pub struct ListenPort {
    /// The server flag that configures the port.
    pub flag: &'static str,
    /// The port and protocol, such as `53/udp`.
    pub port: String,
    /// The result of binding the port, or `None` if this user may not try.
    pub bind_result: Option<CheckResult>,
}

/// Bounds on how far the local clock is ahead of a server's. Negative values mean that it is behind.
#[derive(Clone, Debug)]
pub struct ClockSkew {
    /// The server's name.
    pub server: String,
    /// The lower bound, in milliseconds.
    pub low_ms: i64,
    /// The upper bound, in milliseconds.
    pub high_ms: i64,
}

impl ClockSkew {
    /// Returns the skew that network delay cannot explain, in milliseconds: the value within the bounds that is closest
    /// to zero.
    pub fn certain_ms(&self) -> i64 {
        if self.low_ms > 0 { self.low_ms } else { self.high_ms.min(0) }
    }
}

/// Facts about the file system that would hold a server's data directory.
#[derive(Clone, Debug, Default)]
pub struct DiskFacts {
    /// The directory that was tested.
    pub directory: String,
    /// The file system type if it is unsuitable (`tmpfs`, `nfs` or `overlay`), otherwise empty.
    pub filesystem: &'static str,
    /// The available and total bytes.
    pub bytes: (u64, u64),
    /// The latency of each synced write, in microseconds.
    pub fsyncs_us: Vec<u64>,
    /// The error from the write test. Empty if it succeeded.
    pub error: String,
}

/// The facts that `check --pre` collects about a host.
#[derive(Clone, Debug)]
pub struct HostFacts {
    /// The roles to check.
    pub roles: Roles,
    /// The kernel release, as `uname -r` prints it.
    pub kernel_release: String,
    /// True if the process runs as root.
    pub is_root: bool,
    /// The process's capabilities, as a bit mask indexed by capability number.
    pub capabilities: u64,
    /// Whether the kernel and `nft` accept Fairlead's rules.
    pub nftables: CheckResult,
    /// The result for each nftables feature. Tested only if the rules were rejected.
    pub nft_features: Vec<(&'static str, CheckResult)>,
    /// The features that need nftables in every mode and whose rules were rejected, each with the error.
    pub unsupported_features: Vec<(&'static str, String)>,
    /// Whether the kernel and the installed tools support mode `ipvs`.
    pub ipvs: CheckResult,
    /// The sysctls that mode `ipvs` would change, each with its reason.
    pub ipvs_sysctl_changes: Vec<String>,
    /// Whether the iptables rules can be read.
    pub iptables: CheckResult,
    /// The iptables backend, `nf_tables` or `legacy`. Empty if unknown.
    pub iptables_backend: String,
    /// True if both iptables backends have rules.
    pub has_mixed_iptables: bool,
    /// The state of each kernel module in [`MODULES`].
    pub modules: BTreeMap<&'static str, ModuleState>,
    /// Sysctl values by name. Sysctls that do not exist are omitted.
    pub sysctls: BTreeMap<&'static str, String>,
    /// The names of the bridge interfaces.
    pub bridges: Vec<String>,
    /// The number of CPUs.
    pub cpus: u64,
    /// The ports that a server needs.
    pub ports: Vec<ListenPort>,
    /// Whether the clock is synchronized. `None` if no time service was found.
    pub clock_synchronized: Option<bool>,
    /// The clock skew against each server, or the reason it could not be measured.
    pub skews: Result<Vec<ClockSkew>, String>,
    /// The file system of the server's data directory.
    pub disk: DiskFacts,
    /// The soft and hard limits on open files.
    pub open_file_limits: (u64, u64),
}

/// Runs all host checks that apply to the host's roles.
pub fn evaluate(host: &HostFacts) -> Vec<Section> {
    let mut sections = vec![Section::new("kernel", vec![check_kernel(&host.kernel_release)])];
    sections.push(Section::new("privileges", check_privileges(host)));
    if host.roles.agent {
        sections.push(Section::new("data plane", check_data_planes(host)));
        sections.push(Section::new("network settings", check_network(host)));
    }
    if host.roles.server {
        sections.push(Section::new("ports", host.ports.iter().map(check_port).collect()));
        sections.push(Section::new("disk", check_disk(&host.disk)));
    }
    sections.push(Section::new("limits", vec![check_open_files(host.open_file_limits)]));
    sections.push(Section::new("clock", check_clock(host)));
    sections
}

fn check_kernel(release: &str) -> Finding {
    let mut numbers = release.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse::<u32>().ok());
    match (numbers.next(), numbers.next()) {
        (Some(major), Some(minor)) if (major, minor) < MIN_TESTED_KERNEL => {
            let text = format!("Linux {release} is older than {}.{}", MIN_TESTED_KERNEL.0, MIN_TESTED_KERNEL.1);
            Finding::warn(text, "Fairlead may work but is untested on kernels this old; consider upgrading")
                .with_topic(topic::KERNEL)
        }
        (Some(_), Some(_)) => Finding::ok(format!("Linux {release}")),
        _ => Finding::note(format!("unrecognized kernel version {release:?}")),
    }
}

/// The capabilities that an agent needs, as (number, name, consequence of lacking it).
const CAPABILITIES: [(u32, &str, &str); 2] = [
    (12, "CAP_NET_ADMIN", "the agent cannot write kernel rules"),
    (13, "CAP_NET_RAW", "the agent cannot use iptables"),
];

fn check_privileges(host: &HostFacts) -> Vec<Finding> {
    let failure = |text: String, hint: &str| Finding::wrong(text, hint).with_topic(topic::PRIVILEGES);
    if !host.roles.agent {
        return vec![Finding::ok(if host.is_root {
            "running as root"
        } else {
            "not running as root; a server needs privileges only to bind port 53"
        })];
    }
    let missing = CAPABILITIES.iter().filter(|(number, ..)| !has_capability(host.capabilities, *number));
    let mut findings: Vec<Finding> = missing
        .map(|(_, name, consequence)| {
            failure(
                format!("{name} is missing: {consequence}"),
                "run this check as root, and grant the capability to the agent's container or unit",
            )
        })
        .collect();
    if findings.is_empty() {
        let user = if host.is_root { "running as root" } else { "root is not required" };
        findings.push(Finding::ok(format!("CAP_NET_ADMIN and CAP_NET_RAW are present; {user}")));
    }
    findings
}

/// The kernel modules that each data plane needs.
pub const MODULES: [(Mode, &[&str]); 3] = [
    (Mode::Nftables, &["nf_tables", "nf_conntrack", "nft_numgen", "nft_nat", "nft_masq", "nft_reject"]),
    (
        Mode::Ipvs,
        &[
            "ip_vs",
            "ip_vs_rr",
            "ip_vs_wrr",
            "ip_set",
            "ip_set_hash_ipport",
            "xt_set",
            "xt_ipvs",
            "xt_addrtype",
            "xt_connmark",
            "dummy",
        ],
    ),
    (Mode::Iptables, &["ip_tables", "nf_conntrack", "xt_statistic", "xt_recent", "xt_comment", "xt_connmark"]),
];

fn check_data_planes(host: &HostFacts) -> Vec<Finding> {
    let modes = [(Mode::Nftables, &host.nftables), (Mode::Ipvs, &host.ipvs), (Mode::Iptables, &host.iptables)];
    let mut findings = Vec::new();
    for (mode, result) in modes {
        let Err(error) = result else {
            let chosen = modes.iter().find(|(_, result)| result.is_ok()).is_some_and(|(first, _)| *first == mode);
            let chosen = if chosen { " (selected by --mode auto)" } else { "" };
            findings.push(Finding::ok(format!("mode {mode} is available{chosen}")));
            continue;
        };
        let features = host.nft_features.iter().filter(|_| mode == Mode::Nftables);
        let unsupported =
            features.filter_map(|(feature, result)| result.as_ref().err().map(|error| format!("{feature}: {error}")));
        let needed =
            MODULES.iter().find(|(listed, _)| *listed == mode).map(|(_, modules)| *modules).unwrap_or_default();
        let missing = needed.iter().filter(|module| host.modules.get(**module) == Some(&ModuleState::Missing));
        let details =
            unsupported.chain(missing.map(|module| format!("kernel module {module} is neither built in nor loadable")));
        findings.push(Finding::note(format!("mode {mode} is unavailable: {error}")).with_details(details.collect()));
    }
    for (feature, error) in &host.unsupported_features {
        let text = format!("this host will have no {feature}, because nft cannot load their rules");
        findings.push(Finding::warn(text, "install or upgrade nftables").with_details(vec![error.clone()]));
    }
    // Without CAP_NET_ADMIN no mode could be tested, which the privileges section already reports.
    if has_capability(host.capabilities, CAPABILITIES[0].0) && modes.iter().all(|(_, result)| result.is_err()) {
        let hint = "install nftables or iptables, or load the kernel modules listed above";
        findings.push(Finding::wrong("no data plane is available on this host", hint));
    }
    if !host.iptables_backend.is_empty() {
        findings.push(Finding::ok(format!("iptables uses the {} backend", host.iptables_backend)));
    }
    if host.has_mixed_iptables {
        let hint = "make all programs use the same backend; select it with `update-alternatives --config iptables`";
        findings.push(Finding::warn("both iptables-legacy and iptables-nft have rules", hint));
    }
    if host.ipvs.is_ok() && !host.ipvs_sysctl_changes.is_empty() {
        let note = Finding::note("mode ipvs would change these sysctls:");
        findings.push(note.with_details(host.ipvs_sysctl_changes.clone()));
    }
    findings.into_iter().map(|finding| finding.with_topic(topic::DATA_PLANE)).collect()
}

fn check_network(host: &HostFacts) -> Vec<Finding> {
    let mut findings = vec![check_forwarding(host), describe_agent_changes(host)];
    findings.extend(check_reverse_path_filter(host));
    findings.extend(check_bridges(host));
    findings.extend(check_conntrack(host));
    let is_on = |name: &str| host.sysctls.get(name).is_some_and(|value| value != "0");
    if is_on("net.ipv4.conf.all.route_localnet") {
        let hint = "turn it off unless another program needs it: it lets neighbouring hosts reach services on 127.0.0.1 \
             (CVE-2020-8558)";
        findings.push(Finding::warn("net.ipv4.conf.all.route_localnet is on", hint).with_topic(topic::FORWARDING));
    }
    findings.extend(check_ephemeral_ports(host));
    findings
}

fn check_forwarding(host: &HostFacts) -> Finding {
    let (v4, v6) = ("net.ipv4.ip_forward", "net.ipv6.conf.all.forwarding");
    let value = |name: &str| host.sysctls.get(name).map(String::as_str);
    match (value(v4), value(v6)) {
        (Some("1"), Some("1")) => Finding::ok("IPv4 and IPv6 forwarding are enabled"),
        (Some("1"), _) => {
            Finding::ok("IPv4 forwarding is enabled; IPv6 forwarding is not (net.ipv6.conf.all.forwarding = 0)")
        }
        _ => {
            let detail = "direct traffic to pods that have their own addresses needs: sysctl -w net.ipv4.ip_forward=1";
            let text = "net.ipv4.ip_forward is off: the agent enables forwarding for Service traffic itself";
            Finding::note(text).with_details(vec![detail.to_owned()]).with_topic(topic::FORWARDING)
        }
    }
}

/// Lists what an agent with default flags changes on this host besides its own rules.
fn describe_agent_changes(host: &HostFacts) -> Finding {
    let is_on = |name: &str| host.sysctls.get(name).is_some_and(|value| value == "1");
    let forwarding = "enable forwarding per interface for Service traffic (mode ipvs sets ip_forward=1 if a pod or cluster CIDR is given)";
    let close_wait = host.sysctls.get("net.netfilter.nf_conntrack_tcp_timeout_close_wait");
    let close_wait: Option<u32> = close_wait.and_then(|seconds| seconds.parse().ok());
    let changes = [
        (!is_on("net.ipv4.ip_forward")).then_some(forwarding),
        (!is_on("net.netfilter.nf_conntrack_tcp_be_liberal")).then_some("set nf_conntrack_tcp_be_liberal=1"),
        close_wait.is_none_or(|seconds| seconds < 3_600).then_some("raise nf_conntrack_tcp_timeout_close_wait to 3600"),
        Some("add a route for the Service range if there is none"),
        Some("add the DNS address 169.254.74.53 to lo, with NAT rules for its port 53"),
        Some("accept translated flows in iptables' INPUT and FORWARD through the chain FAIRLEAD-ACCEPT"),
    ];
    let text = "unless it runs with --host-network off or --host-firewall off, the agent will:";
    Finding::note(text)
        .with_details(changes.into_iter().flatten().map(str::to_owned).collect())
        .with_topic(topic::HOST_CHANGES)
}

/// Notes strict reverse path filtering. For each interface, the kernel uses the higher of `all` and the interface's own
/// value, which starts as `default`.
fn check_reverse_path_filter(host: &HostFacts) -> Option<Finding> {
    let names = ["net.ipv4.conf.all.rp_filter", "net.ipv4.conf.default.rp_filter"];
    let set_to = |wanted: &str| names.iter().find(|name| host.sysctls.get(**name).is_some_and(|value| value == wanted));
    let strict = set_to("1").filter(|_| set_to("2").is_none())?;
    let hint = "packets are dropped if the reply would leave through another interface; with asymmetric routing, set it \
         to 2 (loose) or 0";
    Some(
        Finding::note(format!("{strict} = 1: strict reverse path filtering is on"))
            .with_details(vec![hint.to_owned()])
            .with_topic(topic::REVERSE_PATH),
    )
}

fn check_bridges(host: &HostFacts) -> Option<Finding> {
    // The pod network does not need `br_netfilter`.
    let first = host.bridges.iter().find(|name| *name != fairlead_proto::model::pod_network::BRIDGE)?;
    let hint = "if pods share a bridge other than the pod network's, run `modprobe br_netfilter; \
                sysctl -w net.bridge.bridge-nf-call-iptables=1`";
    match host.sysctls.get("net.bridge.bridge-nf-call-iptables").map(String::as_str) {
        Some("1") => Some(Finding::ok("bridged traffic passes through netfilter")),
        _ => {
            let text =
                format!("traffic on bridge {first} bypasses netfilter, so Service connections between its pods fail");
            Some(Finding::warn(text, hint).with_topic(topic::BRIDGES))
        }
    }
}

fn check_conntrack(host: &HostFacts) -> Vec<Finding> {
    let numeric_sysctl = |name: &str| host.sysctls.get(name).and_then(|value| value.parse::<u64>().ok());
    let mut findings = Vec::new();
    if let Some(capacity) = numeric_sysctl("net.netfilter.nf_conntrack_max") {
        let used = numeric_sysctl("net.netfilter.nf_conntrack_count").unwrap_or(0);
        let recommended = (host.cpus * CONNTRACK_ENTRIES_PER_CPU).max(MIN_CONNTRACK_ENTRIES);
        findings.push(if used.saturating_mul(100) >= capacity.saturating_mul(CONNTRACK_FULL_PERCENT) && capacity > 0 {
            let text = format!(
                "the conntrack table is nearly full ({used} of {capacity} entries); new connections are dropped when \
                 it fills up"
            );
            Finding::wrong(
                text,
                format!("sysctl -w net.netfilter.nf_conntrack_max={}", capacity.max(recommended / 2) * 2),
            )
        } else if capacity < recommended {
            let text = format!("the conntrack table is limited to {capacity} entries");
            Finding::warn(
                text,
                format!("run `sysctl -w net.netfilter.nf_conntrack_max={recommended}` to match kube-proxy's default"),
            )
        } else {
            Finding::ok(format!("the conntrack table has {used} of {capacity} entries in use"))
        });
    } else {
        findings.push(Finding::note("the conntrack table was not checked: module nf_conntrack is not loaded yet"));
    }
    if numeric_sysctl("net.netfilter.nf_conntrack_tcp_loose") == Some(0) {
        let hint = "set it to 1, the kernel default, so that clients of a dead pod are reset immediately instead of \
             timing out";
        findings.push(Finding::warn("net.netfilter.nf_conntrack_tcp_loose = 0", hint));
    }
    findings.into_iter().map(|finding| finding.with_topic(topic::CONNTRACK)).collect()
}

/// Warns if the ephemeral port range overlaps the NodePort range. A port in use by an outgoing connection cannot also
/// be a NodePort.
fn check_ephemeral_ports(host: &HostFacts) -> Option<Finding> {
    let range = host.sysctls.get("net.ipv4.ip_local_port_range")?;
    let mut bounds = range.split_whitespace().filter_map(|part| part.parse::<u32>().ok());
    let (first, last) = (bounds.next()?, bounds.next()?);
    let reserved = host.sysctls.get("net.ipv4.ip_local_reserved_ports").is_some_and(|ports| !ports.is_empty());
    if first > DEFAULT_NODE_PORT_RANGE.1 || last < DEFAULT_NODE_PORT_RANGE.0 || reserved {
        return None;
    }
    let text = format!("the ephemeral port range {first}-{last} overlaps the NodePort range");
    let hint = format!(
        "sysctl -w net.ipv4.ip_local_reserved_ports={}-{}",
        DEFAULT_NODE_PORT_RANGE.0, DEFAULT_NODE_PORT_RANGE.1
    );
    Some(Finding::warn(text, hint).with_topic(topic::PORTS))
}

fn check_port(port: &ListenPort) -> Finding {
    let ListenPort { flag, port, bind_result } = port;
    match bind_result {
        None => Finding::note(format!("{port} cannot be tested without root or CAP_NET_BIND_SERVICE ({flag})")),
        Some(Ok(())) => Finding::ok(format!("{port} is free ({flag})")),
        Some(Err(error)) => {
            let number = port.split('/').next().unwrap_or_default();
            let hint = format!(
                "find the process that uses it with `ss -lntup 'sport = :{number}'`, or choose another port with \
                 {flag}"
            );
            Finding::wrong(format!("cannot listen on {port}: {error}"), hint).with_topic(topic::PORTS)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::resources::p99;
    use super::*;
    use crate::client::diagnosis::findings::Level;

    fn healthy_host() -> HostFacts {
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
        HostFacts {
            roles: Roles { server: true, agent: true },
            kernel_release: "6.1.0-28-amd64".into(),
            is_root: true,
            capabilities: u64::MAX,
            nftables: Ok(()),
            nft_features: Vec::new(),
            unsupported_features: Vec::new(),
            ipvs: Err("the kernel lacks it".into()),
            ipvs_sysctl_changes: Vec::new(),
            iptables: Ok(()),
            iptables_backend: "nf_tables".into(),
            has_mixed_iptables: false,
            modules: BTreeMap::new(),
            sysctls: settings.into_iter().map(|(name, value)| (name, value.to_owned())).collect(),
            bridges: Vec::new(),
            cpus: 4,
            ports: vec![ListenPort { flag: "--listen-grpc", port: "7400/tcp".into(), bind_result: Some(Ok(())) }],
            clock_synchronized: Some(true),
            skews: Ok(vec![ClockSkew { server: "n1".into(), low_ms: -3, high_ms: 4 }]),
            disk: DiskFacts {
                directory: "/var/lib".into(),
                bytes: (9_000 * MIB, 10_000 * MIB),
                fsyncs_us: vec![900; 50],
                ..DiskFacts::default()
            },
            open_file_limits: (65_536, 65_536),
        }
    }

    fn findings_with(change: impl FnOnce(&mut HostFacts)) -> Vec<Finding> {
        let mut host = healthy_host();
        change(&mut host);
        evaluate(&host).into_iter().flat_map(|section| section.findings).collect()
    }

    #[test]
    fn port_that_needs_privileges_is_only_noted() {
        let results = findings_with(|host| host.ports[0].bind_result = None);
        let finding = results.iter().find(|finding| finding.text.starts_with("7400/tcp")).unwrap();
        assert!(finding.level == Level::Note && finding.text.contains("cannot be tested"), "{finding:?}");
    }

    #[test]
    fn healthy_host_has_no_warnings() {
        let results = findings_with(|_| {});
        let problems: Vec<_> =
            results.iter().filter(|finding| matches!(finding.level, Level::Warn | Level::Wrong)).collect();
        assert!(problems.is_empty(), "{problems:?}");
        assert!(
            results.iter().any(|finding| finding.text.contains("nftables is available (selected by --mode auto)")),
            "{results:?}"
        );
        let unprivileged = findings_with(|host| host.is_root = false);
        assert!(unprivileged.iter().any(|finding| finding.text.contains("root is not required")), "{unprivileged:?}");
        let server = findings_with(|host| host.roles.agent = false);
        assert!(!server.iter().any(|finding| finding.text.contains("mode nftables")), "{server:?}");
        let agent = findings_with(|host| host.roles.server = false);
        assert!(
            !agent.iter().any(|finding| finding.text.contains("synced write") || finding.text.contains("7400")),
            "{agent:?}"
        );
    }

    #[test]
    #[allow(clippy::too_many_lines, reason = "a table")]
    fn each_host_problem_has_level_message_and_hint() {
        type Change = fn(&mut HostFacts);
        fn set(host: &mut HostFacts, name: &'static str, value: &str) {
            host.sysctls.insert(name, value.to_owned());
        }
        let table: [(Change, Level, &str, &str); 26] = [
            (|host| host.kernel_release = "4.19.0-27".into(), Level::Warn, "older than 5.10", "tested"),
            (|host| host.capabilities = !(1 << 13), Level::Wrong, "CAP_NET_RAW is missing", "as root"),
            (|host| host.capabilities = !(1 << 12), Level::Wrong, "CAP_NET_ADMIN is missing", "container or unit"),
            (
                |host| (host.nftables, host.iptables) = (Err("a".into()), Err("b".into())),
                Level::Wrong,
                "no data plane is available",
                "install nftables",
            ),
            (|host| host.has_mixed_iptables = true, Level::Warn, "legacy", "update-alternatives"),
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
                    host.bridges = vec!["fairlead0".into(), "virbr0".into()];
                    host.sysctls.remove("net.bridge.bridge-nf-call-iptables");
                },
                Level::Warn,
                "virbr0",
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
                |host| host.ports[0].bind_result = Some(Err("address in use".into())),
                Level::Wrong,
                "cannot listen on 7400/tcp: address in use",
                "--listen-grpc",
            ),
            (|host| host.disk.bytes.0 = 255 * MIB, Level::Wrong, "255 MiB free", "min-free-mib"),
            (|host| host.disk.bytes.0 = 257 * MIB, Level::Warn, "257 MiB free", "2 GiB"),
            (|host| host.disk.filesystem = "tmpfs", Level::Wrong, "tmpfs", "power failure"),
            (|host| host.disk.filesystem = "nfs", Level::Warn, "network file system", "use a local disk"),
            (|host| host.disk.filesystem = "overlay", Level::Warn, "overlay", "volume"),
            (|host| host.disk.fsyncs_us[7] = 10_001, Level::Warn, "takes 10.0 ms (p99 of 50 writes)", "majority"),
            (|host| host.disk.fsyncs_us[7] = 600_000, Level::Wrong, "takes 600.0 ms", "majority"),
            (|host| host.disk.error = "denied".into(), Level::Wrong, "in the data directory: denied", "--data-dir"),
            (|host| host.open_file_limits = (512, 512), Level::Wrong, "open file limit is 512", "LimitNOFILE"),
            (|host| host.clock_synchronized = Some(false), Level::Warn, "not synchronized", "chrony"),
            (|host| host.clock_synchronized = None, Level::Warn, "no time synchronization service", "chrony"),
            (
                |host| host.skews = Ok(vec![ClockSkew { server: "n1".into(), low_ms: 1_200, high_ms: 1_300 }]),
                Level::Warn,
                "1.2 s ahead of that of n1",
                "chrony",
            ),
            (
                |host| host.skews = Ok(vec![ClockSkew { server: "n1".into(), low_ms: -61_000, high_ms: -60_500 }]),
                Level::Wrong,
                "60.5 s behind that of n1",
                "chrony",
            ),
        ];
        for (change, level, expected, hint) in table {
            let results = findings_with(change);
            let problems: Vec<_> =
                results.iter().filter(|finding| matches!(finding.level, Level::Warn | Level::Wrong)).collect();
            let [finding] = problems[..] else { panic!("{expected}: {problems:?}") };
            assert!(
                finding.level == level && finding.text.contains(expected) && finding.hint.contains(hint),
                "{expected}: {finding:?}"
            );
            assert!(topic::ALL.contains(&finding.topic), "{finding:?}");
        }
    }

    #[test]
    fn sysctls_that_agent_changes_are_notes() {
        let results = findings_with(|host| drop(host.sysctls.insert("net.ipv4.ip_forward", "0".into())));
        assert!(results.iter().all(|finding| matches!(finding.level, Level::Ok | Level::Note)), "{results:?}");
        let changes = |results: &[Finding]| {
            results.iter().find(|finding| finding.topic == topic::HOST_CHANGES).unwrap().details.join("\n")
        };
        assert!(changes(&results).contains("enable forwarding") && changes(&results).contains("be_liberal"));
        assert!(changes(&results).contains("close_wait"));
        let prepared = findings_with(|host| {
            host.sysctls.insert("net.netfilter.nf_conntrack_tcp_be_liberal", "1".into());
            host.sysctls.insert("net.netfilter.nf_conntrack_tcp_timeout_close_wait", "7200".into());
        });
        assert_eq!(changes(&prepared).lines().count(), 3, "only the route, DNS and firewall changes remain");
    }

    #[test]
    fn notes_list_missing_features_and_strict_rp_filter() {
        let results = findings_with(|host| {
            host.nftables = Err("Operation not supported".into());
            host.nft_features = vec![("sets", Ok(())), ("numgen", Err("no".into()))];
            host.modules = BTreeMap::from([("nft_numgen", ModuleState::Missing), ("nf_tables", ModuleState::Present)]);
        });
        let nftables = results.iter().find(|finding| finding.text.contains("mode nftables is unavailable")).unwrap();
        assert_eq!(nftables.details, ["numgen: no", "kernel module nft_numgen is neither built in nor loadable"]);
        assert!(
            results.iter().any(|finding| finding.text == "mode iptables is available (selected by --mode auto)"),
            "{results:?}"
        );
        let strict = findings_with(|host| drop(host.sysctls.insert("net.ipv4.conf.all.rp_filter", "1".into())));
        assert!(
            strict.iter().any(|finding| finding.level == Level::Note && finding.text.contains("strict")),
            "{strict:?}"
        );
        let loose = findings_with(|host| drop(host.sysctls.insert("net.ipv4.conf.default.rp_filter", "1".into())));
        assert!(!loose.iter().any(|finding| finding.text.contains("strict")), "all = 2 overrides it: {loose:?}");
    }

    #[test]
    fn computes_certain_skew_and_p99() {
        let certain = |low_ms, high_ms| ClockSkew { server: String::new(), low_ms, high_ms }.certain_ms();
        assert_eq!((certain(-5, 2_000), certain(100, 2_000), certain(-900, -7)), (0, 100, -7));
        assert_eq!((p99(&[]), p99(&[7]), p99(&(1..=200).collect::<Vec<_>>())), (None, Some(7), Some(198)));
    }
}
