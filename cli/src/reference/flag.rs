//! Describes a flag or a positional argument in Markdown, for the pages of the commands and of the settings.

use super::markdown::{code, from_plain, sentence};
use clap::builder::PossibleValue;
use clap::{Arg, ArgAction};

/// The cells that describe one flag. Those that do not apply are empty.
pub struct Flag {
    /// How it is written, such as `-n`, `--namespace <NAMESPACE>`.
    pub syntax: String,
    pub variable: String,
    pub default: String,
    pub meaning: String,
}

impl Flag {
    /// Describes an argument of a command that has been built.
    pub fn new(argument: &Arg) -> Self {
        let help = argument.get_long_help().or(argument.get_help()).map(ToString::to_string).unwrap_or_default();
        let help = help.split_whitespace().collect::<Vec<_>>().join(" ");
        // A default that clap does not apply itself is written at the end of the help.
        let (meaning, default) = match help.strip_suffix(']').and_then(|text| text.rsplit_once(" [default: ")) {
            Some((meaning, default)) => (meaning, default.to_owned()),
            None => (help.as_str(), declared_default(argument)),
        };
        Self {
            syntax: syntax(argument),
            variable: argument.get_env().map(|name| code(&name.to_string_lossy())).unwrap_or_default(),
            default: from_plain(&default),
            meaning: sentence(meaning) + &possible_values(argument),
        }
    }
}

/// Returns whether the pages list an argument. They leave out `--help` and `--version`, which every command has.
pub fn is_listed(argument: &Arg) -> bool {
    !argument.is_hide_set() && !matches!(argument.get_action(), ArgAction::Help | ArgAction::Version)
}

/// Returns whether all commands have this flag. Unlike `Arg::is_global_set`, it is false for those of one command's subtree.
pub fn is_global(argument: &Arg) -> bool {
    argument.get_help_heading() == Some("Global options")
}

fn syntax(argument: &Arg) -> String {
    let full = code(&argument.to_string());
    match (argument.get_short(), argument.get_long()) {
        (Some(short), Some(_)) => format!("`-{short}`, {full}"),
        _ => full,
    }
}

fn declared_default(argument: &Arg) -> String {
    if !argument.get_action().takes_values() {
        return String::new();
    }
    let values: Vec<_> = argument.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
    values.join(",")
}

/// Returns the text that follows the meaning of a flag with a fixed set of values.
fn possible_values(argument: &Arg) -> String {
    let mut values = argument.get_possible_values();
    values.retain(|value| !value.is_hide_set());
    if values.is_empty() {
        return String::new();
    }
    if values.iter().all(|value| value.get_help().is_none()) {
        let names: Vec<String> = values.iter().map(|value| code(value.get_name())).collect();
        return format!(" One of {}.", names.join(", "));
    }
    let describe = |value: &PossibleValue| match value.get_help() {
        Some(help) => format!("<br>`{}`: {}", value.get_name(), sentence(&help.to_string())),
        None => format!("<br>`{}`", value.get_name()),
    };
    values.iter().map(describe).collect()
}
