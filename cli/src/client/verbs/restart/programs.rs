//! The commands of systemd, Docker and Podman that restart a program and show its log.

use crate::system::command;
use fairlead_agent::internal::restart::Program;
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

const LOG_LINES: &str = "15";
const LOG_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of programs whose log an error shows.
const MAX_LOGS: usize = 3;

/// Returns the words with which every command for an engine begins.
fn engine_command(engine: &str, socket: Option<&Path>) -> Vec<String> {
    // Only these two programs are ever run, whatever the agent says: it has fewer privileges than this command.
    let (program, socket_flag) = if engine == "podman" { ("podman", "--url") } else { ("docker", "--host") };
    let flag = socket.map(|socket| format!("{socket_flag}=unix://{}", socket.display()));
    [program.to_owned()].into_iter().chain(flag).collect()
}

/// Returns the commands that restart `programs`: one for systemd, and one for each engine.
pub(super) fn restart_commands(programs: &[Program]) -> Vec<Vec<OsString>> {
    let mut names_by_tool: BTreeMap<Vec<String>, Vec<&str>> = BTreeMap::new();
    for program in programs {
        let (tool, name) = match program {
            Program::Unit(name) => (vec!["systemctl".to_owned()], name),
            Program::Container { engine, socket, name } => (engine_command(engine, socket.as_deref()), name),
        };
        names_by_tool.entry(tool).or_default().push(name);
    }
    let command = |(tool, names): (Vec<String>, Vec<&str>)| {
        let end_of_flags = names.iter().any(|name| name.starts_with('-')).then_some("--");
        tool.iter()
            .map(String::as_str)
            .chain(["restart"])
            .chain(end_of_flags)
            .chain(names)
            .map(OsString::from)
            .collect()
    };
    names_by_tool.into_iter().map(command).collect()
}

/// Returns the last lines that `programs` have logged, to append to an error.
pub(super) fn log_tails(programs: &[Program]) -> String {
    let mut text = String::new();
    for (command, log) in programs.iter().take(MAX_LOGS).map(log_tail) {
        let lines: String = log.lines().map(|line| format!("\n  {line}")).collect();
        let introduction =
            if lines.is_empty() { format!("\nSee `{command}`.") } else { format!("\n`{command}` ends with:") };
        text.extend([introduction, lines]);
    }
    text
}

/// Returns the command that shows a program's log, and the end of that log.
fn log_tail(program: &Program) -> (String, String) {
    match program {
        Program::Unit(name) => {
            let _ = command::run("journalctl", &["--sync"], "", LOG_TIMEOUT);
            // The latest run may have logged nothing yet, so this has the earlier ones too.
            let arguments = [&format!("--unit={name}"), "--lines", LOG_LINES, "--output=cat", "--quiet", "--no-pager"];
            let log = command::run("journalctl", &arguments, "", LOG_TIMEOUT).unwrap_or_default();
            (format!("journalctl -u {name}"), log)
        }
        Program::Container { engine, socket, name } => {
            let tool = engine_command(engine, socket.as_deref());
            // The engine repeats a container's standard error on its own, and only a shell keeps the two streams in order.
            let mut arguments = vec!["-c", r#"exec "$@" 2>&1"#, "sh"];
            arguments.extend(tool.iter().map(String::as_str).chain(["logs", "--tail", LOG_LINES, "--", name]));
            let log = command::run("sh", &arguments, "", LOG_TIMEOUT).unwrap_or_default();
            (format!("{} logs {name}", tool.join(" ")), log)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_engine_restarts_its_containers_in_one_command() {
        let container = |engine: &str, socket: Option<&str>, name: &str| Program::Container {
            engine: engine.into(),
            socket: socket.map(Into::into),
            name: name.into(),
        };
        let programs = [
            container("docker", None, "a"),
            container("podman", Some("/run/user/1000/podman/podman.sock"), "b"),
            container("docker", None, "c"),
            Program::Unit("-odd.service".into()),
        ];
        let lines: Vec<_> = restart_commands(&programs).iter().map(|words| words.join(" ".as_ref())).collect();
        let expected = [
            "docker restart a c",
            "podman --url=unix:///run/user/1000/podman/podman.sock restart b",
            "systemctl restart -- -odd.service",
        ];
        assert_eq!(lines, expected.map(OsString::from));
    }
}
