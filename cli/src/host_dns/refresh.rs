//! `dns refresh`: puts the set-up back after another program has replaced `/etc/resolv.conf`, and then repairs it.
//!
//! The first part needs no name server, because at boot there may be none yet. As a unit it stays for a while, because
//! systemd does not report changes while it runs. A program that undoes every change is answered more and more slowly.

use super::apply::Outdated;
use super::plan::{self, Mode, Step};
use super::render::Settings;
use super::{
    LOCK, Report, generated_file, inspect_host, install, live, lock, other_programs, read_files, repair, run_steps,
    summarize, upstreams, warn,
};
use crate::options::GlobalOptions;
use crate::system::lock::Lock;
use crate::system::notify::notify_ready;
use fairlead_server_dns::host_resolvers::{BACKUP, ForwardingVpn, MARKER, RESOLV_CONF, leased_servers};
use fairlead_server_dns::inspect::Request;
use std::path::Path;
use std::time::Duration;
use tokio::time::sleep;

/// A replacement within this time after a refresh may be a reaction to it.
const WATCH_TIME: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of such replacements that are answered at once. At boot, a DHCP client writes the file several times.
const IMMEDIATE_REFRESHES: u32 = 5;
const MAX_DELAY: Duration = Duration::from_secs(3_600);
/// The standby's unit creates this file when it gives the host its own name servers back, because none of Fairlead's works.
const SUSPENDED_FILE: &str = "/run/fairlead-dns.suspended";

pub(super) async fn run(global: &GlobalOptions) -> anyhow::Result<()> {
    // `dns install` starts the unit, and may go on for longer than that has to become ready.
    if matches!(Lock::try_acquire(LOCK), Ok(None)) {
        notify_ready().await;
    }
    let first = refresh().await;
    // The boot waits only for the first one.
    let is_unit = std::env::var_os("NOTIFY_SOCKET").is_some();
    notify_ready().await;
    let mut refreshed = first?;
    if is_unit {
        return answer_replacements(global, refreshed.left_alone).await;
    }
    refreshed.steps.extend(repair_set_up(global).await);
    report_differences().await;
    summarize(&refreshed.steps, "configured", false, Report::EveryStep);
    Ok(())
}

/// Returns the steps that the repair has taken. The set-up keeps working if it fails.
async fn repair_set_up(global: &GlobalOptions) -> Vec<Step> {
    repair::run(global).await.unwrap_or_else(|error| {
        warn(&format!("the set-up stays as it is: {error:#}"));
        Vec::new()
    })
}

async fn report_differences() {
    if let Some(settings) = Settings::installed(&read_files()) {
        // A lease can change on all nodes at once, so each looks up only a share of the Services' names.
        live::report_differences(&settings, Request::HiddenSample(settings.namespace.clone())).await;
    }
}

/// Refreshes the file and repairs the set-up, until the file has stayed as it is for a while.
async fn answer_replacements(global: &GlobalOptions, mut left_alone: Option<Vec<u8>>) -> anyhow::Result<()> {
    for repetition in 1.. {
        let settle = async {
            tokio::join!(repair_set_up(global), sleep(WATCH_TIME));
            // By now a new server has had time to start, and the servers have got the same lease as this host.
            repair_set_up(global).await;
            report_differences().await;
        };
        let has_settled = tokio::select! {
            () = settle => true,
            () = wait_for_replacement(left_alone.as_deref()) => false,
        };
        // This must be the last thing, because systemd reports no change until the process has ended.
        if has_settled && !needs_refresh(left_alone.as_deref()) {
            break;
        }
        let delay = delay_before(repetition);
        if !delay.is_zero() {
            warn(&format!(
                "another program keeps replacing /{RESOLV_CONF}, so Service names do not resolve for {} s; configure it \
                 to leave the file alone, and run `fairlead dns refresh`",
                delay.as_secs()
            ));
            sleep(delay).await;
        }
        left_alone = refresh().await?.left_alone;
    }
    Ok(())
}

/// What [`refresh`] has done.
#[derive(Default)]
struct Refreshed {
    steps: Vec<Step>,
    /// The content of a replacement that must stay.
    left_alone: Option<Vec<u8>>,
}

async fn refresh() -> anyhow::Result<Refreshed> {
    let _lock = lock().await?;
    return_file_to_vpn()?;
    if let Err(error) = generated_file::keep_own_domain(&read_files()) {
        warn(&format!("failed to add the host's domain to /{RESOLV_CONF}: {error}"));
    }
    for _ in 0..IMMEDIATE_REFRESHES {
        let files = read_files();
        let with_added_server = other_programs::with_agent_first(&files).and(files.resolv_conf.as_deref());
        if let Some(replacement) = other_programs::replacement(&files).or(with_added_server) {
            let is_suspended = Path::new(SUSPENDED_FILE).exists();
            if is_suspended || upstreams::is_in_front_of_fairlead(replacement, &files).await {
                let reason =
                    if is_suspended { "the DNS standby has failed" } else { "its name server forwards to Fairlead" };
                warn(&format!("/{RESOLV_CONF} is left as it is, because {reason}"));
                return Ok(Refreshed { steps: Vec::new(), left_alone: Some(replacement.to_vec()) });
            }
        }
        if let Some(steps) = try_refresh().await? {
            return Ok(Refreshed { steps, left_alone: None });
        }
    }
    warn(&format!("another program is still writing /{RESOLV_CONF}"));
    Ok(Refreshed::default())
}

/// Version 0.4.0 took the file of a [`ForwardingVpn`] for the host's original. This puts it back.
fn return_file_to_vpn() -> anyhow::Result<()> {
    let (root, files) = (Path::new("/"), read_files());
    let is_taken = ForwardingVpn::find(root).is_none() && files.is_resolv_conf_installed();
    // Any other would not know Service names until it is restarted.
    let will_ask_fairlead = |vpn: ForwardingVpn| {
        let saved = std::fs::read_to_string(root.join(vpn.saved_file)).unwrap_or_default();
        saved.contains(MARKER) || !vpn.reload_commands.is_empty()
    };
    if is_taken
        && files.backup.and_then(|backup| ForwardingVpn::author_of(&backup, root)).is_some_and(will_ask_fairlead)
    {
        std::fs::copy(root.join(BACKUP), root.join(RESOLV_CONF))?;
    }
    Ok(())
}

/// Returns the steps, or `None` if the file has changed since it was read, and was therefore left alone.
async fn try_refresh() -> anyhow::Result<Option<Vec<Step>>> {
    let mut host = inspect_host()?;
    host.leased = leased_servers(Path::new("/"));
    if other_programs::replacement(&host.files).is_some() && host.files.links_to_resolved() {
        let uses_tls = install::uses_tls(&host, Mode::Resolved).await?;
        anyhow::ensure!(!uses_tls, "this host now uses DNS over TLS; run `fairlead dns install`");
    }
    let plan = plan::refresh(&host)?;
    plan.warnings.iter().for_each(|warning| warn(warning));
    match run_steps(&plan.steps, &host.files, false, Report::EveryStep) {
        Err(error) if error.is::<Outdated>() => Ok(None),
        result => result.map(|()| Some(plan.steps)),
    }
}

async fn wait_for_replacement(left_alone: Option<&[u8]>) {
    loop {
        sleep(POLL_INTERVAL).await;
        if needs_refresh(left_alone) {
            return;
        }
    }
}

/// Returns whether another program has changed the file in a way that needs a refresh, unless the result is `left_alone`.
/// A file that only lacks the host's domain gets it at once.
fn needs_refresh(left_alone: Option<&[u8]>) -> bool {
    let files = read_files();
    let is_changed =
        other_programs::replacement(&files).is_some() || other_programs::with_agent_first(&files).is_some();
    if is_changed && files.resolv_conf.as_deref() != left_alone {
        return true;
    }
    // `refresh` reports an error, which would otherwise repeat ten times a second.
    let _ = generated_file::keep_own_domain(&files);
    false
}

/// Returns how long to wait before answering the given number of replacements in a row.
fn delay_before(repetition: u32) -> Duration {
    match repetition.checked_sub(IMMEDIATE_REFRESHES + 1) {
        None => Duration::ZERO,
        Some(doublings) => Duration::from_secs(2_u64.saturating_pow(doublings)).min(MAX_DELAY),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_doubles_up_to_an_hour() {
        let seconds = [1, 5, 6, 7, 8, 18, u32::MAX].map(|repetition| delay_before(repetition).as_secs());
        assert_eq!(seconds, [0, 0, 1, 2, 4, 3_600, 3_600]);
    }
}
