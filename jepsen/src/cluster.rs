//! The processes under test: one server or agent per host, each with its own data directory. Signals are only sent to
//! processes that this module started.

mod arguments;

use crate::detection::Detection;
use crate::disk::Disk;
use crate::hosts::{Host, Hosts};
use anyhow::{Context as _, ensure};
use arguments::Topology;
use fairlead_proto::lock::MutexExt as _;
use fairlead_proto::tls::{SERVER_NAME, Transport};
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::{StatusRequest, StatusResponse};
use fairlead_testkit::process;
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fs::{self};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;
use tonic::transport::Channel;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::cluster::*;

/// gRPC port of every server.
pub const GRPC_PORT: u16 = 7400;
/// Peer port of every server, until it moves.
pub const PEER_PORT: u16 = 7401;
/// Port of every server's Kubernetes API.
pub const HTTPS_PORT: u16 = 7443;
/// Port on which pods listen.
pub const POD_PORT: u16 = 8080;
/// Size of a server's disk in MiB. It is small so that a fault can fill it.
const DISK_MIB: u32 = 768;

/// The process on one host and its state.
#[derive(Default)]
struct Process {
    child: Option<process::Process>,
    paused: bool,
    starts: u32,
}

impl Process {
    fn is_running(&mut self) -> bool {
        self.child.as_mut().is_some_and(process::Process::is_running)
    }

    fn signal(&mut self, signal: Signal) {
        if let Some(child) = &mut self.child {
            child.send(signal);
        }
    }

    /// Kills the process unless it has exited.
    fn reap(&mut self) {
        (self.child, self.paused) = (None, false);
    }
}

/// The server and agent processes of one run.
pub struct Cluster {
    /// The network namespaces that the processes run in.
    pub hosts: Hosts,
    /// Number of servers.
    pub servers: u8,
    /// Number of agents that faults may target. One more agent runs on [`Cluster::lease_test_host`].
    pub agents: u8,
    /// The run's directory, which holds logs and data.
    pub dir: PathBuf,
    /// Path of the admin client configuration. `None` in a plaintext cluster.
    pub admin: Option<PathBuf>,
    /// Transport (TLS or plaintext) that the harness's own clients use.
    pub transport: Transport,
    /// How node failures are detected.
    pub(crate) detection: Detection,
    /// The latency that is added between servers.
    pub(crate) round_trip: Duration,
    program: PathBuf,
    /// The old binary of each host that has not been upgraded yet.
    old_binaries: Mutex<BTreeMap<Host, PathBuf>>,
    processes: BTreeMap<Host, Mutex<Process>>,
    /// Extra environment variables per host, such as libfaketime settings or the mutant to enable.
    environment: Mutex<BTreeMap<Host, Vec<(String, String)>>>,
    mount_points: Mutex<Vec<PathBuf>>,
    topology: Mutex<Topology>,
    /// The servers' FUSE disks. Empty unless the scenario simulates power loss.
    disks: BTreeMap<Host, Disk>,
}

impl Cluster {
    /// Creates the data directories and mounts each server's disk: a [`Disk`] that can lose power if requested,
    /// otherwise a plain tmpfs. Starts no server or agent.
    ///
    /// # Errors
    /// Fails if a directory cannot be created or a disk cannot be mounted.
    pub fn create(
        hosts: Hosts,
        servers: u8,
        agents: u8,
        program: &Path,
        dir: &Path,
        with_fuse_disks: bool,
    ) -> anyhow::Result<Self> {
        let process_hosts = (1..=servers).map(Host::Server).chain((1..=agents + 1).map(Host::Agent));
        let cluster = Self {
            hosts,
            servers,
            agents,
            dir: dir.to_owned(),
            admin: None,
            transport: Transport::plain(),
            detection: Detection::default(),
            round_trip: Duration::ZERO,
            program: program.to_owned(),
            old_binaries: Mutex::default(),
            processes: process_hosts.map(|host| (host, Mutex::default())).collect(),
            environment: Mutex::default(),
            mount_points: Mutex::default(),
            topology: Mutex::default(),
            disks: BTreeMap::new(),
        };
        for host in cluster.processes.keys() {
            let data_dir = cluster.data_dir(*host);
            fs::create_dir_all(&data_dir).with_context(|| data_dir.display().to_string())?;
            if matches!(host, Host::Server(_)) && !with_fuse_disks {
                cluster.mount_tmpfs(&data_dir)?;
            }
        }
        if with_fuse_disks { cluster.with_disks() } else { Ok(cluster) }
    }

    /// Creates a cluster without processes, for servers that run in a simulation.
    #[cfg(test)]
    pub fn simulated(servers: u8) -> Self {
        Self {
            hosts: Hosts::simulated(),
            servers,
            agents: 0,
            dir: PathBuf::new(),
            admin: None,
            transport: Transport::plain(),
            detection: Detection::default(),
            round_trip: Duration::ZERO,
            program: PathBuf::new(),
            old_binaries: Mutex::default(),
            processes: BTreeMap::new(),
            environment: Mutex::default(),
            mount_points: Mutex::default(),
            topology: Mutex::default(),
            disks: BTreeMap::new(),
        }
    }

    /// Mounts a [`Disk`] on every server's data directory. Call this before starting any server.
    fn with_disks(mut self) -> anyhow::Result<Self> {
        for host in self.server_hosts().collect::<Vec<_>>() {
            let backing = self.dir.join(host.name()).join("disk");
            fs::create_dir_all(&backing).with_context(|| backing.display().to_string())?;
            self.mount_tmpfs(&backing)?;
            let socket = self.dir.join(format!("{}.disk", host.name()));
            self.disks.insert(host, Disk::mount(&self.data_dir(host), &backing, &socket)?);
        }
        Ok(self)
    }

    /// Returns a server's [`Disk`], which can simulate power loss.
    ///
    /// # Errors
    /// Fails if the scenario does not use such disks.
    pub fn disk(&self, host: Host) -> anyhow::Result<&Disk> {
        self.disks
            .get(&host)
            .with_context(|| format!("the disk of {} does not support power faults in this scenario", host.name()))
    }

    /// Mounts a small tmpfs, which can be filled without harming the machine.
    fn mount_tmpfs(&self, mount_point: &Path) -> anyhow::Result<()> {
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &format!("size={DISK_MIB}m"), "fairlead-jepsen"]).arg(mount_point);
        ensure!(command.status()?.success(), "failed to mount a tmpfs on {}", mount_point.display());
        self.mount_points.locked().push(mount_point.to_owned());
        Ok(())
    }

    /// Returns the data directory of a host's process.
    #[must_use]
    pub fn data_dir(&self, host: Host) -> PathBuf {
        self.dir.join(host.name()).join("data")
    }

    /// Returns the log file of a host's process.
    #[must_use]
    pub fn log_path(&self, host: Host) -> PathBuf {
        self.dir.join(format!("{}.log", host.name()))
    }

    /// Returns the node reserved for the node failure workload. It has a short lease, and faults never target it.
    #[must_use]
    pub fn lease_test_host(&self) -> Host {
        Host::Agent(self.agents + 1)
    }

    /// Returns the hosts of all servers and agents.
    pub fn all_hosts(&self) -> impl Iterator<Item = Host> + '_ {
        self.processes.keys().copied()
    }

    /// Returns the hosts that faults may target: all except [`Cluster::lease_test_host`].
    pub fn fault_targets(&self) -> impl Iterator<Item = Host> + '_ {
        self.all_hosts().filter(|host| *host != self.lease_test_host())
    }

    /// Returns the hosts of all servers.
    pub fn server_hosts(&self) -> impl Iterator<Item = Host> + '_ {
        (1..=self.servers).map(Host::Server)
    }

    /// Returns the hosts of the agents that serve DNS: those that run the binary under test.
    pub fn dns_agents(&self) -> Vec<Host> {
        let old_binaries = self.old_binaries.locked();
        self.all_hosts().filter(|host| matches!(host, Host::Agent(_)) && !old_binaries.contains_key(host)).collect()
    }

    /// Returns whether latency is added between the servers.
    pub(crate) fn is_distant(&self) -> bool {
        !self.round_trip.is_zero()
    }

    /// Returns how many clients share the creation of the registers, and their final reads. One client would need
    /// minutes if the servers are distant.
    pub(crate) fn bulk_clients(&self) -> usize {
        if self.is_distant() { 30 } else { 1 }
    }

    fn process(&self, host: Host) -> Option<MutexGuard<'_, Process>> {
        self.processes.get(&host).map(|process| process.locked())
    }

    /// Sets the extra environment variables of a host's process, effective from its next start.
    pub fn set_environment(&self, host: Host, variables: Vec<(String, String)>) {
        self.environment.locked().insert(host, variables);
    }

    /// Makes each of the [`Cluster::fault_targets`] run an old binary until it is upgraded.
    pub fn use_old_binary(&self, old_binary: &Path) {
        *self.old_binaries.locked() = self.fault_targets().map(|host| (host, old_binary.to_owned())).collect();
    }

    /// Returns the hosts that still run the old binary.
    pub fn hosts_to_upgrade(&self) -> Vec<Host> {
        self.old_binaries.locked().keys().copied().collect()
    }

    /// Makes `host` run the binary under test from its next start.
    pub fn upgrade(&self, host: Host) {
        self.old_binaries.locked().remove(&host);
    }

    /// Starts a host's process unless it is already running.
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the process cannot be spawned.
    pub fn start(&self, host: Host) -> anyhow::Result<()> {
        self.start_with(host, &[])
    }

    /// Like [`Cluster::start`], with extra environment variables for this start only.
    ///
    /// # Errors
    /// Fails if the log file cannot be opened or the process cannot be spawned.
    pub fn start_with(&self, host: Host, extra_env: &[(&str, String)]) -> anyhow::Result<()> {
        let Some(mut process) = self.process(host) else { return Ok(()) };
        if process.is_running() {
            return Ok(());
        }
        process.reap();
        let old_binary = self.old_binaries.locked().get(&host).cloned();
        let mut command = self.hosts.command(host, &old_binary.as_ref().unwrap_or(&self.program).to_string_lossy());
        match host {
            Host::Server(number) => self.add_server_args(&mut command, number),
            Host::Agent(number) => self.add_agent_args(&mut command, number),
            Host::Client => return Ok(()),
        }
        // Earlier releases neither forward DNS queries nor serve DNS on agents.
        if old_binary.is_none() {
            command.env("FAIRLEAD_DNS_UPSTREAM", "none");
            if matches!(host, Host::Agent(_)) {
                command.args(["--listen-dns", &format!("{}:53", host.address())]);
            }
        }
        let variables = self.environment.locked().get(&host).cloned().unwrap_or_default();
        command.envs(variables).envs(extra_env.iter().map(|(name, value)| (name, value)));
        let child = process::Process::spawn(&mut command, self.log_path(host));
        process.child = Some(child.context("failed to start the fairlead binary")?);
        process.starts += 1;
        Ok(())
    }

    /// Returns the servers' gRPC addresses, comma-separated as `--server` expects.
    #[must_use]
    pub fn server_addresses(&self) -> String {
        let servers: Vec<String> = self.server_hosts().map(|host| format!("{}:{GRPC_PORT}", host.address())).collect();
        servers.join(",")
    }

    /// Returns a `fairlead` CLI command that runs on the harness's host with admin access to all servers.
    #[must_use]
    pub fn cli_command(&self) -> Command {
        self.cli_command_from(Host::Server(1))
    }

    /// Like [`Cluster::cli_command`], with the server that the command tries first.
    pub(crate) fn cli_command_from(&self, first: Host) -> Command {
        let others = self.server_hosts().filter(|host| *host != first);
        let servers: Vec<String> = std::iter::once(first).chain(others).map(arguments::grpc_address).collect();
        let mut command = self.hosts.command(Host::Client, &self.program.to_string_lossy());
        match &self.admin {
            Some(admin) => command.arg("--config").arg(admin),
            None => command.arg("--insecure"),
        };
        command.args(["--server", &servers.join(",")]).env("FAIRLEAD_MEMBER_CACHE", "off");
        command
    }

    /// Sends SIGKILL and waits for the process to exit. Returns whether it was running.
    pub fn kill(&self, host: Host) -> bool {
        let Some(mut process) = self.process(host) else { return false };
        let was_running = process.is_running();
        process.reap();
        was_running
    }

    /// Sends SIGTERM and waits for the process to exit. After ten seconds, kills it and returns `false`.
    pub fn terminate(&self, host: Host) -> bool {
        let Some(mut process) = self.process(host) else { return false };
        process.signal(Signal::SIGTERM);
        let has_exited = process.child.as_mut().is_none_or(|child| child.wait(Duration::from_secs(10)).is_some());
        process.reap();
        has_exited
    }

    /// Sends SIGSTOP. Returns `false` if the host has no process.
    pub fn pause(&self, host: Host) -> bool {
        let Some(mut process) = self.process(host) else { return false };
        process.signal(Signal::SIGSTOP);
        process.paused = process.child.is_some();
        process.paused
    }

    /// Returns whether all threads of a host's process have stopped, which happens some time after [`Self::pause`].
    pub(crate) fn is_stopped(&self, host: Host) -> bool {
        self.process(host).is_some_and(|process| process.child.as_ref().is_some_and(process::Process::is_stopped))
    }

    /// Sends SIGCONT.
    pub fn resume(&self, host: Host) {
        if let Some(mut process) = self.process(host) {
            process.signal(Signal::SIGCONT);
            process.paused = false;
        }
    }

    /// Returns whether a host's process is alive. A paused process counts as running.
    pub fn is_running(&self, host: Host) -> bool {
        self.process(host).is_some_and(|mut process| process.is_running())
    }

    /// Fetches the cluster status from a server. Returns `None` on error or timeout.
    pub async fn status(&self, host: Host, timeout: Duration) -> Option<StatusResponse> {
        let request = async {
            let mut client = ClusterClient::new(self.dial(host).await.ok()?);
            Some(client.status(StatusRequest {}).await.ok()?.into_inner())
        };
        tokio::time::timeout(timeout, request).await.ok()?
    }

    /// Queries all servers and returns the reported leader with the highest term.
    pub async fn leader(&self) -> Option<Host> {
        let timeout = Duration::from_millis(800) + self.round_trip * 8;
        let requests = self.server_hosts().map(|host| self.status(host, timeout));
        let mut newest = None;
        for status in futures::future::join_all(requests).await.into_iter().flatten() {
            for member in status.members.iter().filter(|member| member.leader) {
                let number = member.name.strip_prefix('n').and_then(|number| number.parse().ok());
                newest = newest.max(number.map(|number| (member.term, Host::Server(number))));
            }
        }
        newest.map(|(_, host)| host)
    }

    /// Connects to a server's gRPC port.
    ///
    /// # Errors
    /// Fails if the connection cannot be established.
    pub async fn dial(&self, host: Host) -> anyhow::Result<Channel> {
        self.dial_port(host, GRPC_PORT, Duration::from_millis(500)).await
    }

    /// Opens an HTTP/2 connection to one of a server's ports.
    pub(crate) async fn dial_port(&self, host: Host, port: u16, timeout: Duration) -> anyhow::Result<Channel> {
        let endpoint = Channel::from_shared(format!("http://{}:{port}", host.address()))?;
        let endpoint = endpoint.connect_timeout(timeout).tcp_nodelay(true);
        Ok(self.transport.connect(endpoint, SERVER_NAME).await?)
    }
}

/// Unmounts all of the harness's disks under `store`. Used when the harness is interrupted during a run.
pub fn unmount_all(store: &Path) {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let own_mounts = mounts.lines().filter_map(|line| line.strip_prefix("fairlead-jepsen ")?.split_whitespace().next());
    for mount_point in own_mounts.filter(|mount_point| Path::new(mount_point).starts_with(store)) {
        let _ = Command::new("umount").arg("-l").arg(mount_point).status();
    }
}

impl Cluster {
    /// Kills the servers and copies their data to `kept` directories, so that a failed run can be inspected after its
    /// disks are unmounted.
    pub fn preserve_data(&self) {
        for host in self.server_hosts() {
            self.kill(host);
            let destination = self.dir.join(host.name()).join("kept");
            let result = Command::new("cp").arg("-a").arg(self.data_dir(host)).arg(&destination).status();
            if !result.is_ok_and(|status| status.success()) {
                eprintln!("  failed to copy the data of {} to {}", host.name(), destination.display());
            }
        }
    }

    /// Kills every process, unmounts the disks and deletes the namespaces. Idempotent.
    pub fn down(&self) {
        for host in self.all_hosts() {
            self.kill(host);
        }
        for host in self.disks.keys() {
            // Unmount the FUSE disk before its backing tmpfs. The FUSE process then exits on its own.
            let _ = Command::new("umount").arg("-l").arg(self.data_dir(*host)).stderr(Stdio::null()).status();
        }
        for mount_point in self.mount_points.locked().drain(..) {
            let _ = Command::new("umount").arg("-l").arg(&mount_point).status();
        }
        self.hosts.down();
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        self.down();
    }
}

/// The servers' ClusterIP range. It is small, so that addresses are reused and run out.
pub const SERVICE_CIDR: &str = "10.96.0.0/25";

/// The servers' NodePort range, inclusive.
pub const NODE_PORTS: (u16, u16) = (30_000, 30_039);
