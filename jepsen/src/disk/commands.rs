//! The disk's control protocol, served on a Unix socket. Each command is one line. The response is one line: `ok`,
//! `error: …`, or JSON for `stats`.
//!
//! | Command | Effect |
//! | --- | --- |
//! | `lose` | Discards everything that is not synced |
//! | `tear SEED` | Keeps a prefix of each file's changes, cutting one write short, and of the directory changes |
//! | `sync` | Makes everything durable, such as the harness's own changes to the server's files |
//! | `sync-delay MS` | Delays each sync by this many milliseconds |
//! | `hang MS` | Every request, including `stat` and `statfs`, blocks until this many milliseconds from now |
//! | `fail-sync on`, `off` | Syncs fail with EIO and discard the file's unsynced data |
//! | `fail-write on`, `off` | Writes fail with EIO |
//! | `full on`, `off` | Operations that need space fail with ENOSPC, and no free space is reported |
//! | `heal` | Clears all faults |
//! | `stats` | Reports writes, bytes written, syncs, and unsynced and lost bytes and directory changes |
//!
//! Stop the server before simulating power loss. Otherwise it would see data vanish from its open files.

use super::fuse::SharedState;
use super::state::{Faults, State};
use crate::random::Random;
use anyhow::{Context as _, bail};
use serde_json::json;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Maximum length of a command line.
const MAX_LINE_BYTES: u64 = 256;
/// Upper limit of a sync delay or a hang. A process that waits for the disk cannot be killed until its request ends.
const MAX_DELAY: Duration = Duration::from_secs(60);

/// Accepts control connections until the process exits.
pub fn listen(listener: &UnixListener, shared: &Arc<SharedState>) {
    for connection in listener.incoming().flatten() {
        let shared = shared.clone();
        // If the thread cannot be spawned, the connection is closed.
        let _ = std::thread::Builder::new()
            .name("command".to_owned())
            .spawn(move || serve_connection(&connection, &shared));
    }
}

fn serve_connection(connection: &UnixStream, shared: &SharedState) -> io::Result<()> {
    let mut reader = BufReader::new(connection);
    loop {
        let mut line = String::new();
        if (&mut reader).take(MAX_LINE_BYTES).read_line(&mut line)? == 0 {
            return Ok(());
        }
        let response = execute(shared, &line).unwrap_or_else(|error| format!("error: {error:#}").replace('\n', " "));
        let mut writer = connection;
        writeln!(writer, "{response}")?;
    }
}

fn execute(shared: &SharedState, line: &str) -> anyhow::Result<String> {
    let args: Vec<&str> = line.split_whitespace().collect();
    let mut state = shared.state();
    match args[..] {
        ["lose"] => state.lose_power(None).context("failed to undo all unsynced changes")?,
        ["tear", seed] => {
            state.lose_power(Some(Random::new(seed.parse().context("the seed must be an unsigned integer")?)))?
        }
        ["sync"] => state.sync_all()?,
        ["sync-delay", milliseconds] => state.faults.sync_delay = parse_delay(milliseconds)?,
        ["hang", milliseconds] => state.faults.hung_until = Some(Instant::now() + parse_delay(milliseconds)?),
        ["fail-sync", value] => state.faults.fail_sync = parse_on_off(value)?,
        ["fail-write", value] => state.faults.fail_write = parse_on_off(value)?,
        ["full", value] => state.faults.full = parse_on_off(value)?,
        ["heal"] => state.faults = Faults::default(),
        ["stats"] => return Ok(render_stats(&state)),
        _ => bail!("unknown command: {}", line.trim()),
    }
    drop(state);
    shared.wake();
    Ok("ok".to_owned())
}

fn parse_delay(milliseconds: &str) -> anyhow::Result<Duration> {
    let milliseconds = milliseconds.parse().context("the delay must be a number of milliseconds")?;
    Ok(Duration::from_millis(milliseconds).min(MAX_DELAY))
}

fn parse_on_off(value: &str) -> anyhow::Result<bool> {
    match value {
        "on" => Ok(true),
        "off" => Ok(false),
        _ => bail!("expected on or off, got {value}"),
    }
}

fn render_stats(state: &State) -> String {
    let (counts, (unsynced, unsynced_names)) = (&state.counts, state.unsynced_counts());
    json!({
        "writes": counts.writes,
        "written": counts.written,
        "syncs": counts.syncs,
        "unsynced": unsynced,
        "unsynced_names": unsynced_names,
        "lost": counts.lost,
        "lost_names": counts.lost_names,
    })
    .to_string()
}
