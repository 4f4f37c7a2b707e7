//! Finds the ID of a user by its name.

use nix::unistd::User;
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::time::Duration;

/// systemd's Varlink service for the users of units with `DynamicUser=`.
const DYNAMIC_USER_SERVICE: &str = "io.systemd.DynamicUser";
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
const MAX_REPLY_BYTES: u64 = 64 * 1024;

/// Also accepts a number. Blocks, for long if a directory service hangs.
pub(super) fn find_id(name: &str) -> Option<u32> {
    let from_database = || Some(User::from_name(name).ok()??.uid.as_raw());
    name.parse().ok().or_else(from_database).or_else(|| find_dynamic(name))
}

/// The user database has these users only on a host with nss-systemd.
fn find_dynamic(name: &str) -> Option<u32> {
    let mut stream = UnixStream::connect(format!("/run/systemd/userdb/{DYNAMIC_USER_SERVICE}")).ok()?;
    stream.set_read_timeout(Some(REPLY_TIMEOUT)).ok()?;
    let request = json!({
        "method": "io.systemd.UserDatabase.GetUserRecord",
        "parameters": {"userName": name, "service": DYNAMIC_USER_SERVICE},
    });
    stream.write_all(format!("{request}\0").as_bytes()).ok()?;
    let message = BufReader::new(stream.take(MAX_REPLY_BYTES)).split(0).next()?.ok()?;
    let reply: Value = serde_json::from_slice(&message).ok()?;
    reply["parameters"]["record"]["uid"].as_u64()?.try_into().ok()
}
