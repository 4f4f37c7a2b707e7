//! The commands `dns install` and `dns uninstall`, which point this host's resolver at Fairlead and restore it.
//!
//! - `cluster` finds the cluster domain and the servers, without client credentials.
//! - `probe` tests the name servers before they are listed.
//! - `render` and `plan` are pure: they turn the host's files into a list of steps.
//! - `apply` and `systemd` carry out the steps.

mod apply;
mod cluster;
mod plan;
mod probe;
mod render;
mod systemd;
#[cfg(test)]
mod tests;

use crate::options::GlobalOptions;
use clap::{Args, Subcommand};
use fairlead_proto::convert::is_dns1123_label;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::HostFiles;
use plan::{Host, Mode, Plan};
use render::Settings;
use std::io::Write as _;
use std::path::{Path, PathBuf};

/// The subcommands of `dns`.
#[derive(Subcommand)]
pub enum DnsCommand {
    /// Make this host and its containers resolve Service names, including short ones
    ///
    /// Lists the agent's node-local address and up to two servers as the host's name servers, or up to three servers on
    /// a host without an agent. They forward other names to the host's original name servers. Each is tested first.
    /// The servers come from --server, or else from the agent's state and configuration. --namespace selects the
    /// namespace in which short names resolve. The last line of output says whether anything changed.
    Install(InstallArgs),
    /// Restore the resolver configuration that this host had before `dns install`
    Uninstall(UninstallArgs),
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
        DnsCommand::Install(args) => install(global, args).await,
        DnsCommand::Uninstall(args) => execute(&plan::uninstall(&inspect_host()?)?, "restored", args.dry_run),
    }
}

/// Prints a warning if the host's resolver lists the node-local address. Call it when that address is removed.
pub fn warn_if_node_local_is_listed() {
    if plan::lists_node_local(&HostFiles::read(Path::new("/"))) {
        eprintln!(
            "warning: this host's resolver still lists the agent's DNS address {NODE_LOCAL_ADDRESS}, so lookups can be \
             slow or fail; run `fairlead dns uninstall`, or start the agent again"
        );
    }
}

async fn install(global: &GlobalOptions, args: InstallArgs) -> anyhow::Result<()> {
    let namespace = global.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or(DEFAULT_NAMESPACE);
    anyhow::ensure!(is_dns1123_label(namespace), "--namespace: {namespace:?} is not a valid namespace name");
    let host = inspect_host()?;
    let mode = plan::select_mode(&host, args.mode)?;
    let cluster = cluster::discover(global, args.state_dir, args.cluster_domain).await?;
    // A host that has no name servers today loses nothing if Fairlead does not forward.
    let needs_recursion = !host.files.original_servers().is_empty();
    let name_servers = probe::select_name_servers(&cluster, needs_recursion).await?;
    let settings = Settings { name_servers, domain: cluster.domain, namespace: namespace.into(), ndots: args.ndots };
    let plan = plan::install(&host, mode, &settings);
    print_line(&format!("name servers: {}", render::join(&settings.name_servers)));
    print_line(&format!("search domains: {}", settings.search_list(&[]).join(" ")));
    execute(&plan, "configured", args.dry_run)
}

fn inspect_host() -> anyhow::Result<Host> {
    let files = HostFiles::read(Path::new("/"));
    let has_dhclient = std::fs::read_dir("/run").into_iter().flatten().flatten().any(|entry| {
        entry.file_name().to_str().is_some_and(|name| name.starts_with("dhclient") && name.ends_with(".pid"))
    });
    Ok(Host {
        hostname: crate::options::host_name().unwrap_or_default(),
        has_dhclient,
        has_systemd: systemd::is_running(),
        resolved: systemd::unit_state(plan::RESOLVED_UNIT)?,
        standby: systemd::unit_state(plan::STANDBY_UNIT)?,
        files,
    })
}

/// Carries out `plan` and reports it. Scripts rely on the last line, such as `host resolver unchanged`.
fn execute(plan: &Plan, outcome: &str, dry_run: bool) -> anyhow::Result<()> {
    for warning in &plan.warnings {
        eprintln!("warning: {warning}");
    }
    let suffix = if dry_run { " (dry run)" } else { "" };
    for step in &plan.steps {
        if !dry_run {
            apply::run(Path::new("/"), step)?;
        }
        print_line(&format!("{step}{suffix}"));
    }
    let outcome = if plan.steps.is_empty() { "unchanged" } else { outcome };
    print_line(&format!("host resolver {outcome}{suffix}"));
    Ok(())
}

/// Prints a line and ignores errors, because a closed pipe must not interrupt the steps.
fn print_line(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}
