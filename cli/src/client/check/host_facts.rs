//! Collects facts about this host for `check --pre`.
//!
//! The only change to the host is a temporary file for the fsync test. Facts that cannot be determined are left empty,
//! and evaluating them is up to the caller.

use crate::client::check::host::{Disk, Host, MODULES, Module, Port, Roles, Skew, Trial};
use fairlead_agent::kernel::Kernel as _;
use fairlead_agent::kernel::capabilities::{capabilities, may_program};
use fairlead_agent::kernel::linux::{Iptables, Ipvs, Nftables, preflight};
use fairlead_agent::plan::Names;
use nix::sys::resource::{Resource, getrlimit};
use nix::sys::statfs::{FsType, NFS_SUPER_MAGIC, OVERLAYFS_SUPER_MAGIC, TMPFS_MAGIC, statfs};
use std::fs::OpenOptions;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener, UdpSocket};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// Number of synced writes to measure.
const FSYNC_SAMPLES: usize = 50;
/// Size of each synced write.
const FSYNC_WRITE_BYTES: usize = 4_096;
/// Time after which the fsync test stops early, because the disk is clearly slow.
const FSYNC_WITHIN: Duration = Duration::from_secs(20);
/// Timeout for an external command.
const PROGRAM_WITHIN: Duration = Duration::from_secs(5);
const SETTINGS: [&str; 12] = [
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
];
/// A server's default ports, as (flag, port, is TCP).
const PORTS: [(&str, u16, bool); 6] = [
    ("--listen-grpc", 7400, true),
    ("--listen-peer", 7401, true),
    ("--listen-https", 7443, true),
    ("--listen-metrics", 7490, true),
    ("--listen-dns", 53, true),
    ("--listen-dns", 53, false),
];
/// The nftables features that Fairlead's rules use, each with an `nft` snippet that tests it.
const NFT_PARTS: [(&str, &str); 4] = [
    ("sets", "set s { type ipv4_addr . inet_proto . inet_service; elements = { 192.0.2.1 . tcp . 80 }; }"),
    ("maps", "map m { type inet_proto . ipv4_addr . inet_service : ipv4_addr . inet_service; }"),
    ("numgen", "chain c { meta priority set numgen random mod 7; }"),
    (
        "dnat by map",
        "map m { type mark : ipv4_addr . inet_service; }\n chain c { type nat hook prerouting priority -100; meta l4proto tcp dnat ip to meta mark map @m; }",
    ),
];

/// Collects all facts about this host. Blocks on disk IO and external commands.
pub fn look(roles: Roles, data_dir: &Path, skews: Result<Vec<Skew>, String>) -> Host {
    let root = nix::unistd::geteuid().is_root();
    let may = may_program();
    let unable = || Err("cannot be tested without CAP_NET_ADMIN".to_owned());
    let tried = |trial: &dyn Fn() -> Trial| if may { trial() } else { unable() };
    let nftables = tried(&|| Nftables::new(None).check().map_err(|error| error.to_string()));
    let ipvs = tried(&|| Ipvs::new(None).check().map_err(|error| error.to_string()));
    let parts = |_: &String| NFT_PARTS.iter().map(|(part, text)| (*part, nft(text))).collect();
    let nft_parts = nftables.as_ref().err().filter(|_| may).map(parts).unwrap_or_default();
    Host {
        roles,
        release: read("/proc/sys/kernel/osrelease").unwrap_or_default(),
        root,
        capabilities: capabilities(),
        nft_parts,
        nftables,
        ipvs_settings: preflight(None).map(wanting).unwrap_or_default(),
        ipvs,
        iptables: tried(&iptables),
        flavor: flavor(),
        mixed: may && mixed(),
        modules: MODULES.iter().flat_map(|(_, names)| names.iter()).map(|name| (*name, module(name))).collect(),
        settings: SETTINGS.iter().filter_map(|name| Some((*name, setting(name)?))).collect(),
        bridges: bridges(),
        processors: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
        ports: if roles.server { PORTS.iter().map(port).collect() } else { Vec::new() },
        synchronized: synchronized(),
        skews,
        disk: if roles.server { disk(data_dir) } else { Disk::default() },
        files: getrlimit(Resource::RLIMIT_NOFILE).unwrap_or_default(),
    }
}

fn read(path: impl AsRef<Path>) -> Option<String> {
    Some(std::fs::read_to_string(path).ok()?.trim().to_owned())
}

fn setting(name: &str) -> Option<String> {
    read(Path::new("/proc/sys").join(name.replace('.', "/")))
}

fn wanting(findings: Vec<fairlead_agent::kernel::linux::Finding>) -> Vec<String> {
    findings.iter().filter(|finding| !finding.is_good()).map(ToString::to_string).collect()
}

fn nft(body: &str) -> Trial {
    run("nft", &["--check", "--file", "-"], &format!("table ip fairlead-check {{\n {body}\n}}\n")).map(drop)
}

fn iptables() -> Trial {
    let names = Names::new("KUBE").map_err(|error| error.to_string())?;
    Iptables::new(names).observe().map(drop).map_err(|error| error.to_string())
}

fn flavor() -> String {
    let said = run("iptables", &["--version"], "").unwrap_or_default();
    said.split(['(', ')']).nth(1).unwrap_or_default().to_owned()
}

/// Returns true if both iptables-legacy and iptables-nft have rules.
fn mixed() -> bool {
    let has = |program: &str| {
        let saved = run(program, &[], "").unwrap_or_default();
        saved.lines().any(|line| line.starts_with("-A "))
    };
    has("iptables-legacy-save") && has("iptables-nft-save")
}

fn module(name: &str) -> Module {
    let release = read("/proc/sys/kernel/osrelease").unwrap_or_default();
    let file = format!("/{name}.ko");
    let built_in = read(format!("/lib/modules/{release}/modules.builtin")).unwrap_or_default();
    if Path::new("/sys/module").join(name).exists() || built_in.lines().any(|line| line.ends_with(&file)) {
        return Module::Here;
    }
    if run("modprobe", &["--dry-run", "--quiet", name], "").is_ok() { Module::Loadable } else { Module::Missing }
}

fn bridges() -> Vec<String> {
    let devices = std::fs::read_dir("/sys/class/net").into_iter().flatten().flatten();
    let bridges = devices.filter(|device| device.path().join("bridge").exists());
    bridges.map(|device| device.file_name().to_string_lossy().into_owned()).collect()
}

fn port((flag, port, tcp): &(&'static str, u16, bool)) -> Port {
    let at = (Ipv4Addr::UNSPECIFIED, *port);
    let (name, tried) = match tcp {
        true => ("tcp", TcpListener::bind(at).map(drop)),
        false => ("udp", UdpSocket::bind(at).map(drop)),
    };
    let why = |error: io::Error| match error.kind() {
        io::ErrorKind::AddrInUse => "another process is using it".to_owned(),
        io::ErrorKind::PermissionDenied => "binding it requires root or CAP_NET_BIND_SERVICE".to_owned(),
        _ => error.to_string(),
    };
    Port { flag, port: format!("{port}/{name}"), free: tried.map_err(why) }
}

/// Returns whether systemd-timesyncd, chrony or `timedatectl` reports a synchronized clock, or `None` if none of them
/// responds.
fn synchronized() -> Option<bool> {
    if Path::new("/run/systemd/timesync/synchronized").exists() {
        return Some(true);
    }
    if let Ok(said) = run("chronyc", &["-c", "tracking"], "") {
        return Some(said.trim().ends_with("Normal"));
    }
    match run("timedatectl", &["show", "--property=NTPSynchronized", "--value"], "").ok()?.trim() {
        "yes" => Some(true),
        "no" => Some(false),
        _ => None,
    }
}

/// Runs a command with [`COMMAND_TIMEOUT`] and returns its standard output. On failure, returns the first non-empty
/// line of its standard error or a description of what went wrong.
fn run(program: &str, arguments: &[&str], input: &str) -> Result<String, String> {
    let mut command = Command::new(program);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().map_err(|error| format!("{program}: {error}"))?;
    if let Some(mut pipe) = child.stdin.take() {
        let _ = pipe.write_all(input.as_bytes());
    }
    let id = nix::unistd::Pid::from_raw(i32::try_from(child.id()).map_err(|error| error.to_string())?);
    let (done, ended) = std::sync::mpsc::channel();
    let waiting = std::thread::spawn(move || drop(done.send(child.wait_with_output())));
    let Ok(output) = ended.recv_timeout(PROGRAM_WITHIN) else {
        let _ = nix::sys::signal::kill(id, nix::sys::signal::Signal::SIGKILL);
        let _ = waiting.join();
        return Err(format!("{program} timed out after {} s", PROGRAM_WITHIN.as_secs()));
    };
    let output = output.map_err(|error| format!("{program}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    let said = String::from_utf8_lossy(&output.stderr);
    Err(said
        .lines()
        .find(|line| !line.trim().is_empty())
        .unwrap_or("the command failed without an error message")
        .trim()
        .to_owned())
}

fn disk(folder: &Path) -> Disk {
    // The data directory may not exist yet, so test its nearest existing ancestor.
    let there = folder.ancestors().find(|folder| folder.is_dir()).unwrap_or(Path::new("/"));
    let mut disk = Disk { folder: there.display().to_string(), ..Disk::default() };
    if let Ok(stat) = nix::sys::statvfs::statvfs(there) {
        let bytes = |blocks: u64| blocks.saturating_mul(stat.fragment_size());
        disk.bytes = (bytes(stat.blocks_available()), bytes(stat.blocks()));
    }
    disk.kind = statfs(there).map_or("", |stat| kind(stat.filesystem_type()));
    match fsyncs(there) {
        Ok(times) => disk.fsyncs_us = times,
        Err(error) => disk.error = error.to_string(),
    }
    disk
}

fn kind(of: FsType) -> &'static str {
    let kinds = [(TMPFS_MAGIC, "tmpfs"), (NFS_SUPER_MAGIC, "nfs"), (OVERLAYFS_SUPER_MAGIC, "overlay")];
    kinds.into_iter().find(|(magic, _)| *magic == of).map_or("", |(_, name)| name)
}

/// A file that is deleted on drop.
struct Aside(PathBuf);

impl Drop for Aside {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// Measures the latency of synced appends, like those of a write-ahead log, in microseconds.
fn fsyncs(folder: &Path) -> io::Result<Vec<u64>> {
    let path = folder.join(format!(".fairlead-check-{}", std::process::id()));
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
    let _cleanup = Aside(path);
    let block = vec![0x5a; FSYNC_WRITE_BYTES];
    let mut times = Vec::with_capacity(FSYNC_SAMPLES);
    let begun = Instant::now();
    while times.len() < FSYNC_SAMPLES && (begun.elapsed() < FSYNC_WITHIN || times.is_empty()) {
        let at = Instant::now();
        file.write_all(&block)?;
        file.sync_data()?;
        times.push(u64::try_from(at.elapsed().as_micros()).unwrap_or(u64::MAX));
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
        let host = look(roles, &dir.path().join("not/there/yet"), Err("no server was queried".into()));
        assert_eq!((host.disk.fsyncs_us.len(), host.disk.error.as_str()), (FSYNC_SAMPLES, ""));
        assert!(host.disk.bytes.1 >= host.disk.bytes.0 && host.disk.bytes.0 > 0, "{:?}", host.disk);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        assert!(!host.release.is_empty() && host.processors > 0 && host.files.1 > 0, "{host:?}");
        assert!(host.settings.contains_key("net.ipv4.ip_forward"), "{:?}", host.settings);
        assert_eq!(host.ports.len(), PORTS.len());
    }

    #[test]
    fn bound_port_is_not_free() {
        let held = TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).unwrap();
        let number = held.local_addr().unwrap().port();
        let seen = port(&("--listen-grpc", number, true));
        assert_eq!((seen.port, seen.free), (format!("{number}/tcp"), Err("another process is using it".into())));
        drop(held);
        assert_eq!(port(&("--listen-grpc", number, true)).free, Ok(()));
    }

    #[test]
    fn run_command_reports_spawn_and_exit_errors() {
        assert!(run("true", &[], "").is_ok());
        assert!(run("no-such-program-here", &[], "").unwrap_err().contains("no-such-program-here"));
        let failed = run("sh", &["-c", "echo; echo 'it is broken' >&2; exit 3"], "");
        assert_eq!(failed, Err("it is broken".into()));
    }
}
