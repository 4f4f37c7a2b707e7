//! The commands `dns install` and `dns uninstall`, which point this host's resolver at Fairlead and restore it.
//!
//! - `cluster` finds the cluster domain and the servers, without client credentials.
//! - `probe` tests Fairlead's name servers before they are listed, and `upstreams` the host's own.
//! - `render`, `other_programs`, `side_files` and `plan` are pure: they turn the host's files into a list of steps.
//! - `apply` carries out the steps, and `generated_file` keeps the host's domain where systemd-resolved writes the file.
//! - `verify` compares look-ups before and after the steps.
//! - `live` compares the host's state with what it should be, and `differences` describes the result.
//! - `refresh` puts the set-up back after another program has replaced `/etc/resolv.conf`, and `repair` brings it in line
//!   with the host's live state.

mod apply;
mod cluster;
pub mod differences;
mod generated_file;
mod install;
mod live;
mod other_programs;
mod plan;
mod probe;
mod refresh;
mod render;
mod repair;
mod side_files;
#[cfg(test)]
mod tests;
mod upstreams;
mod verify;

use crate::options::GlobalOptions;
use crate::system::lock::Lock;
use crate::system::systemd;
use clap::{Args, Subcommand};
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::{ForwardingVpn, HostFiles, RESOLV_CONF, own_search_domains};
use plan::{Host, Mode, Step};
use render::Settings;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::Instant;
use upstreams::Current;
use verify::Baseline;

const LOCK: &str = "/run/fairlead-dns.lock";
/// How long a command waits for another one that changes the resolver.
const LOCK_TIMEOUT: Duration = Duration::from_secs(90);
const LOCK_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The subcommands of `dns`.
#[derive(Subcommand)]
pub enum DnsCommand {
    /// Make this host and its containers resolve Service names, including short ones
    ///
    /// Lists the agent's node-local address and up to two servers as the host's name servers, or up to three servers on
    /// a host without an agent. Each is tested first, and must forward other names to the host's original name servers.
    /// The change is undone if it makes one of the host's look-ups worse.
    /// The servers come from --server, or else from the agent's state and configuration. --namespace selects the
    /// namespace in which short names resolve; without it, an earlier choice stays. The last line of output says
    /// whether anything changed.
    Install(InstallArgs),
    /// Restore the resolver configuration that this host had before `dns install`
    ///
    /// If Fairlead has followed the network to other name servers since, those are listed instead.
    Uninstall(UninstallArgs),
    /// Repair the set-up after a DHCP lease, a VPN or the cluster's servers have changed
    ///
    /// If another program has replaced /etc/resolv.conf, the new file's name servers become the upstreams, and its search
    /// domains and options are kept. Servers that have left the cluster or have other upstreams than this host are
    /// replaced. On a node, fairlead-dns-refresh.path runs this after every such change.
    Refresh,
}

/// Flags of `dns install`.
#[derive(Args)]
pub struct InstallArgs {
    /// What to configure. auto selects resolved if /etc/resolv.conf leads to systemd-resolved
    #[arg(long, value_enum, default_value = "auto")]
    mode: Mode,
    /// DNS domain of the cluster [default: the one that the agent saved, or cluster.local]
    #[arg(long, env = "FAIRLEAD_CLUSTER_DOMAIN")]
    cluster_domain: Option<String>,
    /// State directory of this host's agent [default: the one in the agent's configuration, or /var/lib/fairlead/agent]
    #[arg(long, env = "FAIRLEAD_STATE_DIR")]
    state_dir: Option<PathBuf>,
    /// Try the search domains first for names with fewer dots than this, 0 to 15; resolv-conf mode only [default: the
    /// host's setting]
    #[arg(long, value_parser = clap::value_parser!(u8).range(..=15))]
    ndots: Option<u8>,
    /// Also require that these names resolve afterwards as they do now
    #[arg(long, value_name = "NAME", value_delimiter = ',')]
    verify: Vec<String>,
    /// Also list servers whose upstreams are not this host's name servers. Names may then resolve differently
    #[arg(long)]
    allow_other_upstreams: bool,
    /// Set by `init` and `join`, whose users have chosen no servers, and do not expect a running resolver to pause.
    #[arg(skip)]
    is_part_of_set_up: bool,
    /// Test the name servers and print the changes without making them
    #[arg(long)]
    dry_run: bool,
}

/// Flags of `dns uninstall`.
#[derive(Args)]
pub struct UninstallArgs {
    /// Print the changes without making them
    #[arg(long)]
    dry_run: bool,
}

/// Runs a subcommand of `dns`.
pub async fn main(global: &GlobalOptions, command: DnsCommand) -> anyhow::Result<()> {
    match command {
        DnsCommand::Install(args) => install::install(global, args).await,
        DnsCommand::Uninstall(args) => uninstall(args.dry_run, Report::EveryStep).await,
        DnsCommand::Refresh => refresh::run(global).await,
    }
}

/// Prints a warning if the host's resolver lists the node-local address. Call it when that address is removed.
pub fn warn_if_node_local_is_listed() {
    if plan::lists_node_local(&read_files()) {
        eprintln!(
            "warning: this host's resolver still lists the agent's DNS address {NODE_LOCAL_ADDRESS}, so lookups can be \
             slow or fail; run `fairlead dns uninstall`, or start the agent again"
        );
    }
}

/// Returns whether the host's resolver is set up for a cluster, even if another program has undone that.
pub fn is_installed() -> bool {
    let files = read_files();
    files.is_installed() || files.installed_copy.is_some()
}

/// Runs `dns install` on a host whose agent is running, with the choices of an earlier one. `servers` replaces the
/// servers that the agent knows.
pub async fn install_on_node(global: &GlobalOptions, servers: Option<Vec<String>>, domain: &str) -> anyhow::Result<()> {
    let server = servers.map(|servers| [servers, vec![NODE_LOCAL_ADDRESS.to_string()]].concat()).unwrap_or_default();
    let files = read_files();
    let earlier = Settings::installed(&files);
    let args = InstallArgs {
        mode: if files.is_resolv_conf_installed() { Mode::ResolvConf } else { Mode::Auto },
        cluster_domain: Some(domain.to_owned()),
        state_dir: None,
        ndots: earlier.as_ref().and_then(|settings| settings.ndots),
        verify: Vec::new(),
        allow_other_upstreams: earlier.as_ref().is_some_and(|settings| settings.allows_other_upstreams),
        is_part_of_set_up: true,
        dry_run: false,
    };
    install::install(&GlobalOptions { config: None, server, ..global.clone() }, args).await
}

/// Runs `dns uninstall`.
pub async fn uninstall(dry_run: bool, report: Report) -> anyhow::Result<()> {
    let _lock = lock().await?;
    repeat_if_outdated(|| try_uninstall(dry_run, report)).await
}

/// Starts a command again if a DHCP client has written `/etc/resolv.conf` meanwhile, which it may do a few times in a row.
async fn repeat_if_outdated<F: Future<Output = anyhow::Result<()>>>(command: impl Fn() -> F) -> anyhow::Result<()> {
    const REPETITIONS: usize = 3;
    for _ in 0..REPETITIONS {
        match command().await {
            Err(error) if error.is::<apply::Outdated>() => {}
            result => return result,
        }
    }
    command().await
}

async fn try_uninstall(dry_run: bool, report: Report) -> anyhow::Result<()> {
    let mut host = inspect_host()?;
    let domains = own_search_domains(&host.files, &host.hostname);
    if (host.files.is_resolv_conf_installed() || plan::is_copy_of_set_up(&host.files)) && !host.files.uses_resolved() {
        match upstreams::current(&host.files, &domains).await {
            Current::Working(servers) => host.current_servers = Some(servers),
            Current::NoneWorks => warn("none of the host's name servers responds; check /etc/resolv.conf afterwards"),
        }
    }
    let plan = plan::uninstall(&host)?;
    plan.warnings.iter().for_each(|warning| warn(warning));
    let is_verified = !dry_run && host.files.is_installed();
    let baseline = if is_verified { Some(Baseline::record(Vec::new(), &domains).await) } else { None };
    run_steps(&plan.steps, &host.files, dry_run, report)?;
    // There is no way back, because Fairlead is usually about to be removed.
    if let Some(baseline) = baseline {
        for worse in baseline.compare().await {
            warn(&format!("a look-up is worse without Fairlead; check the host's name servers: {worse}"));
        }
    }
    summarize(&plan.steps, "restored", dry_run, report);
    Ok(())
}

/// Removes the lock file that a killed command has left, unless a running command has the lock.
pub fn remove_stale_lock() {
    drop(Lock::try_acquire(LOCK));
}

/// Keeps a refresh from reacting to a change that is half done. Returns `None` if `/run` is not writable, as for a user
/// who can change nothing anyway.
async fn lock() -> anyhow::Result<Option<Lock>> {
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match Lock::try_acquire(LOCK) {
            Ok(Some(lock)) => return Ok(Some(lock)),
            Ok(None) => anyhow::ensure!(Instant::now() < deadline, "another `fairlead dns` command is still running"),
            Err(_) => return Ok(None),
        }
        tokio::time::sleep(LOCK_POLL_INTERVAL).await;
    }
}

fn read_files() -> HostFiles {
    HostFiles::read_behind_vpn(Path::new("/"))
}

fn inspect_host() -> anyhow::Result<Host> {
    let files = read_files();
    let has_dhclient = std::fs::read_dir("/run").into_iter().flatten().flatten().any(|entry| {
        entry.file_name().to_str().is_some_and(|name| name.starts_with("dhclient") && name.ends_with(".pid"))
    });
    Ok(Host {
        hostname: crate::options::host_name().unwrap_or_default(),
        has_dhclient,
        has_systemd: systemd::is_running(),
        resolved: unit_state(plan::RESOLVED_UNIT)?,
        standby: unit_state(plan::STANDBY_UNIT)?,
        has_refresh_unit: unit_state(plan::REFRESH_UNIT)?.is_some(),
        files,
        ..Host::default()
    })
}

/// Returns the state of a unit, or `None` if it is missing or masked, or if systemd does not run.
fn unit_state(name: &str) -> anyhow::Result<Option<plan::UnitState>> {
    let unit = systemd::is_running().then(|| systemd::Unit::read(name)).transpose()?.filter(systemd::Unit::is_loaded);
    Ok(unit.map(|unit| plan::UnitState { is_enabled: unit.is_enabled(), is_active: unit.is_active() }))
}

/// What a command prints besides its warnings.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Report {
    EveryStep,
    /// For `init`, `join` and `leave`, to which all this is one step of their own.
    Nothing,
}

impl Report {
    /// Prints a line and ignores errors, because a closed pipe must not interrupt the steps.
    fn line(self, line: &str) {
        if self == Self::EveryStep {
            crate::console::write_lines(std::io::stdout(), line);
        }
    }
}

/// Carries out `steps`, which were planned for the files `seen`.
fn run_steps(steps: &[Step], seen: &HostFiles, dry_run: bool, report: Report) -> anyhow::Result<()> {
    for step in steps {
        if !dry_run {
            apply::run(Path::new("/"), step, seen)?;
        }
        report.line(&format!("{step}{}", if dry_run { " (dry run)" } else { "" }));
        if matches!(step, Step::Write(RESOLV_CONF, _))
            && !dry_run
            && let Some(vpn) = ForwardingVpn::find(Path::new("/"))
        {
            let ForwardingVpn { name, saved_file, .. } = vpn;
            report.line(&format!("{name} manages /{RESOLV_CONF}, so the change is in /{saved_file}"));
            if let Err(error) = apply::reload(vpn) {
                warn(&format!("{name} still forwards to the former name servers ({error}); restart it"));
            }
        }
    }
    Ok(())
}

/// Prints the last line, such as `host resolver unchanged`. Scripts rely on it.
fn summarize(steps: &[Step], outcome: &str, dry_run: bool, report: Report) {
    let outcome = if steps.is_empty() { "unchanged" } else { outcome };
    report.line(&format!("host resolver {outcome}{}", if dry_run { " (dry run)" } else { "" }));
}

fn warn(message: &str) {
    eprintln!("warning: {message}");
}
