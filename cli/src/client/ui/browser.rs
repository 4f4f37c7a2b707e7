//! Opens a URL in the user's browser.

use std::process::Stdio;
use tokio::process::Command;

/// Runs `$BROWSER` or `xdg-open`, and prints a hint if that fails. `port` is the one in `url`.
pub async fn open(url: String, port: u16) {
    // By convention, the variable is a list of commands separated by colons, in which %s stands for the URL.
    let configured = std::env::var("BROWSER").unwrap_or_default();
    for command_line in configured.split(':').chain(["xdg-open"]) {
        let mut words: Vec<String> = command_line.split_whitespace().map(|word| word.replace("%s", &url)).collect();
        if words.is_empty() {
            continue;
        }
        words.extend((!command_line.contains("%s")).then(|| url.clone()));
        let mut command = Command::new(words.remove(0));
        // A text browser must not take over the terminal, and Ctrl-C must not close the user's browser.
        command.args(words).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
        if command.status().await.is_ok_and(|status| status.success()) {
            return;
        }
    }
    eprintln!(
        "No browser could be opened. Open the URL yourself; on another host, first run `ssh -L {port}:127.0.0.1:{port} \
         THIS-HOST` there."
    );
}
