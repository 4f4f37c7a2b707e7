//! `dns refresh`: puts the set-up back after another program has replaced `/etc/resolv.conf`.
//!
//! It asks no name server, because at boot there may be none yet. As a unit it stays for a while, because systemd
//! does not report changes while it runs. A program that undoes every change is answered more and more slowly.

use super::plan::{self, Mode, Step};
use super::{LOCK, inspect_host, install, lock, run_steps, summarize, warn};
use crate::system::lock::Lock;
use crate::system::notify::notify_ready;
use fairlead_server_dns::host_resolvers::{HostFiles, RESOLV_CONF, leased_servers};
use std::path::Path;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// A replacement within this time after a refresh may be a reaction to it.
const WATCH_TIME: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The number of such replacements that are answered at once. At boot, a DHCP client writes the file several times.
const IMMEDIATE_REFRESHES: u32 = 5;
const MAX_DELAY: Duration = Duration::from_secs(3_600);

pub(super) async fn run() -> anyhow::Result<()> {
    // `dns install` starts the unit, and may go on for longer than that has to become ready.
    if matches!(Lock::try_acquire(LOCK), Ok(None)) {
        notify_ready().await;
    }
    let first = refresh().await;
    // The boot waits only for the first one.
    let is_unit = std::env::var_os("NOTIFY_SOCKET").is_some();
    notify_ready().await;
    first?;
    if !is_unit {
        return Ok(());
    }
    for repetition in 1.. {
        if !is_replaced_soon().await {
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
        refresh().await?;
    }
    Ok(())
}

async fn refresh() -> anyhow::Result<()> {
    let _lock = lock().await?;
    for _ in 0..IMMEDIATE_REFRESHES {
        if try_refresh().await? {
            return Ok(());
        }
    }
    warn(&format!("another program is still writing /{RESOLV_CONF}"));
    Ok(())
}

/// Returns `false` if the file has changed since it was read, and was therefore left alone.
async fn try_refresh() -> anyhow::Result<bool> {
    let mut host = inspect_host()?;
    host.leased = leased_servers(Path::new("/"));
    if plan::replacement(&host.files).is_some() && host.files.links_to_resolved() {
        let uses_tls = install::uses_tls(&host, Mode::Resolved).await?;
        anyhow::ensure!(!uses_tls, "this host now uses DNS over TLS; run `fairlead dns install`");
    }
    let plan = plan::refresh(&host)?;
    plan.warnings.iter().for_each(|warning| warn(warning));
    for step in &plan.steps {
        // The steps before this one wait for the disk, which gives a DHCP client time to write again.
        let is_overwrite = matches!(step, Step::Write(RESOLV_CONF, _));
        if is_overwrite && std::fs::read(Path::new("/").join(RESOLV_CONF)).ok() != host.files.resolv_conf {
            return Ok(false);
        }
        run_steps(std::slice::from_ref(step), false)?;
    }
    summarize(&plan.steps, "configured", false);
    Ok(true)
}

async fn is_replaced_soon() -> bool {
    let deadline = Instant::now() + WATCH_TIME;
    while Instant::now() < deadline {
        sleep(POLL_INTERVAL).await;
        if plan::replacement(&HostFiles::read(Path::new("/"))).is_some() {
            return true;
        }
    }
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
