//! The commands `init`, `join` and `leave`, which make this host part of a cluster and take it out again.
//!
//! - `init` and `join` examine the host (`preflight`, `addresses`, `firewall`) and decide on a `plan`.
//! - `install` saves a `record` of the plan and of the host, and then carries the plan out.
//! - `leave` takes the host out of the cluster, and `uninstall` restores what the record describes.
//!
//! Invariant: nothing changes before the record is saved, and every later step can be repeated. Only the run that saved
//! the record undoes it after a failure, because the cluster may have been used since.

mod addresses;
mod firewall;
pub mod hosts_client;
pub mod init;
mod install;
pub mod installed;
pub mod join;
pub mod layout;
pub mod leave;
mod plan;
mod preflight;
mod record;
mod uninstall;
mod units;

use crate::client::config::{self, ClientConfig};
use crate::client::failure::Failure;
use crate::system::files;
use clap::Args;
use fairlead_proto::error_chain::with_causes;
use std::fs::File;
use std::net::IpAddr;
use std::path::Path;

/// The flags that `init` and `join` share.
#[derive(Args, Debug, Default)]
pub struct HostArgs {
    /// Name of this host in the cluster [default: the hostname, in lower case]
    #[arg(long)]
    name: Option<String>,
    /// Address at which the other hosts reach this one, one per IP family, or an interface [default: for init, the
    /// host's only address; for join, its address towards the servers]
    #[arg(long, value_name = "IP[,IP]|INTERFACE")]
    address: Option<String>,
    /// Leave the host's resolver as it is
    #[arg(long)]
    no_dns: bool,
    /// Open a server's ports in ufw or firewalld; `fairlead leave` closes them again
    #[arg(long)]
    open_firewall: bool,
    /// Go on even if the host fails a check
    #[arg(long)]
    skip_checks: bool,
    /// Check the host and print the steps without making changes
    #[arg(long)]
    dry_run: bool,
}

/// Prints the steps of a command as they begin.
#[derive(Clone, Copy)]
pub struct Steps {
    pub dry_run: bool,
}

impl Steps {
    /// Prints a step that changes something, and returns whether to carry it out.
    pub fn begin(self, text: &str) -> bool {
        println!("==> {text}{}", if self.dry_run { " (dry run)" } else { "" });
        !self.dry_run
    }
}

/// Converts the failure of a request to an error that can be given context.
pub fn request_error(failure: Failure) -> anyhow::Error {
    match failure {
        Failure::Server(problem) if problem.reason != "Invalid" => anyhow::anyhow!(problem.message),
        other => anyhow::anyhow!(other.text_without_prefix()),
    }
}

/// Converts an error and its causes to the failure of a command.
pub fn command_failure(error: anyhow::Error) -> Failure {
    Failure::local(with_causes(&*error))
}

/// Reads the administrator's configuration if this host is a server.
///
/// # Errors
/// Fails with advice if the host is part of a cluster but the caller has no credentials.
pub(super) fn default_client_config() -> Result<Option<ClientConfig>, Failure> {
    if let Some(path) = [layout::ADMIN_CONFIG, layout::ADMIN_LINK].into_iter().find(|path| File::open(path).is_ok()) {
        return config::read(Path::new(path)).map(Some);
    }
    let advice = "pass --config FILE with a configuration from `fairlead user create`";
    if files::is_present(layout::ADMIN_LINK) {
        return Err(Failure::local(format!("{} is not readable; run this as root, or {advice}", layout::ADMIN_LINK)));
    }
    if files::is_present(layout::RECORD) {
        return Err(Failure::local(format!(
            "only servers have the administrator's credentials; run this on one, or {advice}"
        )));
    }
    Ok(None)
}

/// Returns the command that lets other hosts reach a local port, if the firewall blocks it.
pub fn firewall_advice(ip: IpAddr, port: u16, protocol: &str) -> Option<String> {
    let protocol = ["tcp", "udp", "sctp"].into_iter().find(|known| known.eq_ignore_ascii_case(protocol))?;
    let address = addresses::read().ok()?.into_iter().find(|address| address.ip == ip)?;
    Some(firewall::find_blocker(&fairlead_agent::host::read_firewall().ok()?, &address, port, protocol)?.fix)
}

/// Fails unless this process may change the host.
pub fn require_root() -> anyhow::Result<()> {
    anyhow::ensure!(nix::unistd::geteuid().is_root(), "this command changes the host; run it as root, or with sudo");
    Ok(())
}
