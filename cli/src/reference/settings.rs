//! Renders `settings.md`: the keys of the daemons' TOML files.
//!
//! The keys are the names of flags. The files' own parser tells which flags have a key, and of which type.

use super::flag::{self, Flag};
use super::markdown::{code, table};
use crate::daemon::agent::AgentArgs;
use crate::daemon::server::ServerArgs;
use crate::options::settings_file;
use clap::Command;
use serde::de::DeserializeOwned;

const INTRODUCTION: &str = "# Settings

These are the keys of `/etc/fairlead/server.toml` and `/etc/fairlead/agent.toml`. Each is also a flag of `fairlead server` or
`fairlead agent`, and an environment variable. [Configuration](configuration.md) says which of them takes precedence, how
values are written, and more about some settings.

A list is an array or a comma-separated string. Pairs are a table, or a list of `NAME=VALUE`. A Boolean is false by default.

";

/// Each type's name, with a value that a key of another type rejects. The first match counts, because pairs are also a list.
const TYPES: [(&str, &str); 4] = [("Pairs", "{}"), ("List", "[]"), ("Boolean", "true"), ("Integer", "1")];

pub fn render() -> String {
    let mut root = crate::command_tree();
    root.build();
    let server = render_keys::<ServerArgs>(root.find_subcommand("server").unwrap());
    let agent = render_keys::<AgentArgs>(root.find_subcommand("agent").unwrap());
    format!("{INTRODUCTION}## Server\n\n{server}## Agent\n\n{agent}")
}

/// Renders the keys of the daemon whose file is parsed into `T`, in alphabetical order.
fn render_keys<T: DeserializeOwned>(daemon: &Command) -> String {
    let mut arguments: Vec<_> = daemon.get_arguments().filter(|argument| flag::is_listed(argument)).collect();
    arguments.sort_by_key(|argument| argument.get_long());
    let mut rows = Vec::new();
    for argument in arguments {
        let key = argument.get_long().unwrap();
        if !is_key::<T>(key) {
            assert!(flag::is_global(argument), "--{key} is not a key of the file");
            continue;
        }
        let Flag { variable, default, meaning, .. } = Flag::new(argument);
        let flag_and_variable = format!("`--{key}`<br>{variable}");
        rows.push([code(key), flag_and_variable, type_name::<T>(key).to_owned(), default, meaning]);
    }
    table(["Key", "Flag and variable", "Type", "Default", "Meaning"], &rows)
}

fn is_key<T: DeserializeOwned>(key: &str) -> bool {
    let error = settings_file::parse::<T>(&format!("{key} = ''")).err();
    error.is_none_or(|error| !format!("{error:#}").contains("unknown field"))
}

fn type_name<T: DeserializeOwned>(key: &str) -> &'static str {
    let accepts = |value: &str| settings_file::parse::<T>(&format!("{key} = {value}")).is_ok();
    // Some durations may also be numbers.
    if accepts("'1s'") && accepts("1") {
        return "String or integer";
    }
    TYPES.iter().find(|(_, value)| accepts(value)).map_or("String", |(name, _)| name)
}
