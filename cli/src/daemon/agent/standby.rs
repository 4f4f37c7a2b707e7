//! `agent dns-standby`. The host resolves its names through it while the agent cannot start, so it leaves out the settings
//! that are invalid.

use super::{AgentArgs, DEFAULT_CONFIG_FILE, build_config, run_options};
use crate::daemon::cancel_on_signal;
use crate::options::{GlobalOptions, read_small_file, settings, settings_file};
use crate::system::notify;
use crate::telemetry::{self, Settings};
use fairlead_agent::{Config, RunOptions, Security};
use std::path::Path;
use std::sync::Arc;
use tokio::sync::Notify;

/// Stands in for a list of servers that is invalid. The standby also knows those in the state directory.
const LOCAL_SERVER: &str = "127.0.0.1:7400";

/// Runs until a signal stops it.
pub(super) async fn run(global: &GlobalOptions, args: &AgentArgs) -> anyhow::Result<()> {
    let default_path = Path::new(DEFAULT_CONFIG_FILE);
    let validate = |file: AgentArgs| configure(global, args, file.clone()).map(|_| file);
    let whole = settings::read_daemon_settings(global.settings_file(), default_path).and_then(validate);
    let file = whole.unwrap_or_else(|error| {
        eprintln!("warning: leaving out the invalid settings: {error:#}");
        let text = read_small_file(global.settings_file().unwrap_or(default_path)).unwrap_or_default();
        valid_lines(&text, |text| validate(settings_file::parse(text).ok()?).ok()).unwrap_or_default()
    });
    let format = global.log_format.or(file.log_format).unwrap_or_default();
    let (config, options) = configure(global, args, file)?;
    let _telemetry = telemetry::start(&Settings {
        filter: telemetry::DEFAULT_LOG_FILTER,
        format,
        otlp_endpoint: global.otlp_endpoint.clone(),
        service: "fairlead-agent",
        instance: config.node_name.clone(),
    })?;
    let (ready, cancel) = (Arc::new(Notify::new()), cancel_on_signal()?);
    let status = || "answers DNS queries while the agent is not running".to_owned();
    tokio::spawn(notify::run_notifier(ready.clone(), || async { true }, status, cancel.clone()));
    Ok(fairlead_agent::run_dns_standby(Config { opened: Some(ready), ..config }, options, cancel).await?)
}

fn configure(global: &GlobalOptions, args: &AgentArgs, mut file: AgentArgs) -> anyhow::Result<(Config, RunOptions)> {
    let options = run_options(args, &file)?;
    let security = if global.insecure || file.insecure { Security::Plain } else { Security::Tls(None) };
    if file.server.is_empty() {
        file.server.push(LOCAL_SERVER.to_owned());
    }
    Ok((Config { security, ..build_config(global, args.clone(), file)? }, options))
}

/// Parses a TOML file without the assignments that `parse` refuses.
fn valid_lines<T>(text: &str, parse: impl Fn(&str) -> Option<T>) -> Option<T> {
    let mut kept = String::new();
    // An assignment goes on for several lines if its value is a list.
    let mut assignment = String::new();
    for line in text.split_inclusive('\n') {
        if line.starts_with(|first: char| first.is_ascii_alphabetic()) {
            assignment.clear();
        }
        assignment += line;
        if parse(&format!("{kept}{assignment}")).is_some() {
            kept += &std::mem::take(&mut assignment);
        }
    }
    parse(&kept)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_the_settings_around_a_mistake() {
        for mistake in ["listen-metric = \":1\"", "mode = \"open", "dns-ttl = []", "node-name = \"twice\"", "[agent]"] {
            let text = format!("node-name = \"n1\"\n{mistake}\nserver = [\n  \"a:1\",\n]\n");
            let file: AgentArgs = valid_lines(&text, |text| settings_file::parse(text).ok()).unwrap();
            assert_eq!((file.node_name.unwrap(), file.server), ("n1".into(), vec!["a:1".into()]), "{mistake}");
        }
    }
}
