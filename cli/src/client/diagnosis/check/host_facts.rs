//! Collects facts about this host for `check --pre`.
//!
//! The only change to the host is a temporary file for the fsync test. Facts that cannot be determined are left empty,
//! and evaluating them is up to the caller.

use crate::client::diagnosis::check::host::{
    CheckResult, ClockSkew, DiskFacts, HostFacts, ListenPort, MODULES, ModuleState, Roles,
};
use fairlead_agent::kernel::Kernel as _;
use fairlead_agent::kernel::capabilities::{capabilities, has_net_admin};
use fairlead_agent::kernel::linux::{Iptables, Ipvs, Nftables, preflight};
use fairlead_agent::plan::ChainNames;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::statfs::{FsType, NFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Number of synced writes to measure.
const FSYNC_SAMPLES: usize = 50;
/// Size of each synced write.
const FSYNC_WRITE_BYTES: usize = 4_096;
/// Time after which the fsync test stops early, because the disk is clearly slow.
const FSYNC_TEST_TIME_LIMIT: Duration = Duration::from_secs(20);
/// Timeout for an external command.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(5);
const SYSCTLS: [&str; 13] = [
    "net.ipv4.ip_forward",
    "net.ipv6.conf.all.forwarding",
    "net.ipv4.conf.all.rp_filter",
    "net.ipv4.conf.default.rp_filter",
    "net.ipv4.conf.all.route_localnet",
    "net.ipv4.ip_local_port_range",
    "net.ipv4.ip_local_reserved_ports",
    "net.bridge.bridge-nf-call-iptables",
    "net.netfilter.nf_conntrack_max",
    "net.netfilter.nf_conntrack_count",
    "net.netfilter.nf_conntrack_tcp_loose",
    "net.netfilter.nf_conntrack_tcp_be_liberal",
    "net.netfilter.nf_conntrack_tcp_timeout_close_wait",
];
/// A server's default ports, as (flag, port, is TCP).
const DEFAULT_SERVER_PORTS: [(&str, u16, bool); 6] = [
    ("--listen-grpc", 7400, true),
    ("--listen-peer", 7401, true),
    ("--listen-https", 7443, true),
    ("--listen-metrics", 7490, true),
    ("--listen-dns", 53, true),
    ("--listen-dns", 53, false),
];
/// The nftables features that Fairlead's rules use, each with an `nft` snippet that tests it.
const NFT_FEATURES: [(&str, &str); 4] = [
    ("sets", "set s { type ipv4_addr . inet_proto . inet_service; elements = { 192.0.2.1 . tcp . 80 }; }"),
    ("maps", "map m { type inet_proto . ipv4_addr . inet_service : ipv4_addr . inet_service; }"),
    ("numgen", "chain c { meta priority set numgen random mod 7; }"),
    (
        "dnat by map",
        "map m { type mark : ipv4_addr . inet_service; }\n chain c { type nat hook prerouting priority -100; meta l4proto tcp dnat ip to meta mark map @m; }",
    ),
];

/// Collects all facts about this host. Blocks on disk IO and external commands.
pub fn collect(roles: Roles, data_dir: &Path, skews: Result<Vec<ClockSkew>, String>) -> HostFacts {
    let is_root = nix::unistd::geteuid().is_root();
    let privileged = has_net_admin();
    let unprivileged_error = || Err("cannot be tested without CAP_NET_ADMIN".to_owned());
    let if_privileged = |test: &dyn Fn() -> CheckResult| if privileged { test() } else { unprivileged_error() };
    let nftables = if_privileged(&|| Nftables::new(None).check().map_err(|error| error.to_string()));
    let ipvs = if_privileged(&|| Ipvs::new(None).check().map_err(|error| error.to_string()));
    let test_features =
        |_: &String| NFT_FEATURES.iter().map(|(feature, rules)| (*feature, try_nft_rules(rules))).collect();
    let nft_features = nftables.as_ref().err().filter(|_| privileged).map(test_features).unwrap_or_default();
    HostFacts {
        roles,
        kernel_release: read_trimmed("/proc/sys/kernel/osrelease").unwrap_or_default(),
        is_root,
        capabilities: capabilities(),
        nft_features,
        unsupported_features: if privileged && roles.agent {
            fairlead_agent::unsupported_features()
        } else {
            Vec::new()
        },
        nftables,
        ipvs_sysctl_changes: preflight(None).map(required_sysctl_changes).unwrap_or_default(),
        ipvs,
        iptables: if_privileged(&try_iptables),
        iptables_backend: iptables_backend(),
        has_mixed_iptables: privileged && has_mixed_iptables(),
        modules: MODULES.iter().flat_map(|(_, names)| names.iter()).map(|name| (*name, module_state(name))).collect(),
        sysctls: SYSCTLS.iter().filter_map(|name| Some((*name, read_sysctl(name)?))).collect(),
        bridges: list_bridges(),
        cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
        ports: if roles.server { DEFAULT_SERVER_PORTS.iter().map(try_bind).collect() } else { Vec::new() },
        clock_synchronized: is_clock_synchronized(),
        skews,
        disk: if roles.server { inspect_disk(data_dir) } else { DiskFacts::default() },
        open_file_limits: getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default(),
    }
}

fn read_trimmed(path: impl AsRef<Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn read_sysctl(name: &str) -> Option<String> {
    read_trimmed(Path::new("/proc/sys").join(name.replace('.', "/")))
}

fn required_sysctl_changes(sysctls: Vec<fairlead_agent::kernel::linux::SysctlStatus>) -> Vec<String> {
    sysctls.iter().filter(|sysctl| !sysctl.is_good()).map(ToString::to_string).collect()
}

fn try_nft_rules(body: &str) -> CheckResult {
    run_command("nft", &["--check", "--file", "-"], &format!("table ip fairlead-check {{\n {body}\n}}\n")).map(drop)
}

fn try_iptables() -> CheckResult {
    let names = ChainNames::new("KUBE").map_err(|error| error.to_string())?;
    Iptables::new(names).observe().map(drop).map_err(|error| error.to_string())
}

fn iptables_backend() -> String {
    let output = run_command("iptables", &["--version"], "").unwrap_or_default();
    output.split(['(', ')']).nth(1).unwrap_or_default().to_owned()
}

/// Returns true if both iptables-legacy and iptables-nft have rules.
fn has_mixed_iptables() -> bool {
    let has_rules = |program: &str| {
        let saved = run_command(program, &[], "").unwrap_or_default();
        saved.lines().any(|line| line.starts_with("-A "))
    };
    has_rules("iptables-legacy-save") && has_rules("iptables-nft-save")
}

fn module_state(name: &str) -> ModuleState {
    let release = read_trimmed("/proc/sys/kernel/osrelease").unwrap_or_default();
    let file = format!("/{name}.ko");
    let built_in = read_trimmed(format!("/lib/modules/{release}/modules.builtin")).unwrap_or_default();
    if Path::new("/sys/module").join(name).exists() || built_in.lines().any(|line| line.ends_with(&file)) {
        return ModuleState::Present;
    }
    if run_command("modprobe", &["--dry-run", "--quiet", name], "").is_ok() {
        ModuleState::Loadable
    } else {
        ModuleState::Missing
    }
}

fn list_bridges() -> Vec<String> {
    let devices = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let bridges = devices.filter(|device| device.path().join("bridge").exists());
    bridges.map(|device| device.file_name().to_string_lossy().into_owned()).collect()
}

fn try_bind((flag, port, is_tcp): &(&'static str, u16, bool)) -> ListenPort {
    let address = (Ipv4Addr::UNSPECIFIED, *port);
    let (protocol, result) = match is_tcp {
        true => ("tcp", TcpListener::bind(address).map(drop)),
        false => ("udp", UdpSocket::bind(address).map(drop)),
    };
    let bind_result = match result {
        Ok(()) => Some(Ok(())),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => None,
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Some(Err("another process is using it".to_owned())),
        Err(error) => Some(Err(error.to_string())),
    };
    ListenPort { flag, port: format!("{port}/{protocol}"), bind_result }
}

/// Returns whether systemd-timesyncd, chrony or `timedatectl` reports a synchronized clock, or `None` if none of them
/// responds.
fn is_clock_synchronized() -> Option<bool> {
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return Some(true);
    }
    if let Ok(output) = run_command("chronyc", &["-c", "tracking"], "") {
        return Some(output.trim().ends_with("Normal"));
    }
    match run_command("timedatectl", &["show", "--property=NTPSynchronized", "--value"], "").ok()?.trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

/// Runs a command with [`COMMAND_TIMEOUT`] and returns its standard output. On failure, returns the first non-empty
/// line of its standard error or a description of what went wrong.
fn run_command(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let result = crate::system::command::run(program, arguments, input, COMMAND_TIMEOUT);
    result.map_err(|error| error.lines().next().unwrap_or_default().to_owned())
}

fn inspect_disk(directory: &Path) -> DiskFacts {
    // The data directory may not exist yet, so test its nearest existing ancestor.
    let existing = directory.ancestors().find(|directory| directory.is_dir()).unwrap_or(Path::new("/"));
    let mut disk = DiskFacts { directory: existing.display().to_string(), ..DiskFacts::default() };
    if let Ok(stat) = nix::sys::statvfs::statvfs(existing) {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        disk.bytes = (bytes(stat.blocks_available()), bytes(stat.blocks()));
    }
    disk.filesystem = statfs(existing).map_or("", |stat| filesystem_name(stat.filesystem_type()));
    match measure_fsyncs(existing) {
        Ok(times) => disk.fsyncs_us = times,
        Err(error) => disk.error = error.to_string(),
    }
    disk
}

fn filesystem_name(fs_type: FsType) -> &'static str {
    let kinds = [(TMPFS_MAGIC, "tmpfs"), (NFS_SUPER_MAGIC, "nfs"), (OVERLAYFS_SUPER_MAGIC, "overlay")];
    kinds.into_iter().find(|(magic, _)| *magic == fs_type).map_or("", |(_, name)| name)
}

/// A file that is deleted on drop.
struct TempFile(PathBuf);

impl Drop for TempFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Measures the latency of synced appends, like those of a write-ahead log, in microseconds.
fn measure_fsyncs(directory: &Path) -> io::Result<Vec<u64>> {
    let path = directory.join(format!(".fairlead-check-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let _cleanup = TempFile(path);
    let block = vec![0x5a; FSYNC_WRITE_BYTES];
    let mut times = Vec::with_capacity(FSYNC_SAMPLES);
    let started = Instant::now();
    while times.len() < FSYNC_SAMPLES && (started.elapsed() < FSYNC_TEST_TIME_LIMIT || times.is_empty()) {
        let write_started = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(u64::try_from(write_started.elapsed().as_micros()).unwrap_or(u64::MAX));
    }
    Ok(times)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn collects_host_facts_and_leaves_no_files() {
        let dir = tempfile::tempdir().unwrap();
        let roles = Roles { server: true, agent: true };
        let host = collect(roles, &dir.path().join("not/there/yet"), Err("no server was queried".into()));
        assert_eq!((host.disk.fsyncs_us.len(), host.disk.error.as_str()), (FSYNC_SAMPLES, ""));
        assert!(host.disk.bytes.1 >= host.disk.bytes.0 && host.disk.bytes.0 > 0, "{:?}", host.disk);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(!host.kernel_release.is_empty() && host.cpus > 0 && host.open_file_limits.1 > 0, "{host:?}");
        assert!(host.sysctls.contains_key("net.ipv4.ip_forward"), "{:?}", host.sysctls);
        assert_eq!(host.ports.len(), DEFAULT_SERVER_PORTS.len());
    }

    #[test]
    fn bound_port_is_not_free() {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = listener.local_addr().unwrap().port();
        let result = try_bind(&("--listen-grpc", number, true));
        assert_eq!(
            (result.port, result.bind_result),
            (format!("{number}/tcp"), Some(Err("another process is using it".into())))
        );
        drop(listener);
        assert_eq!(try_bind(&("--listen-grpc", number, true)).bind_result, Some(Ok(())));
    }

    #[test]
    fn run_command_reports_spawn_and_exit_errors() {
        assert!(run_command("true", &[], "").is_ok());
        assert!(run_command("no-such-program-here", &[], "").unwrap_err().contains("no-such-program-here"));
        let failed = run_command("sh", &["-c", "echo; echo 'it is broken' >&2; exit 3"], "");
        assert_eq!(failed, Err("it is broken".into()));
    }
}
