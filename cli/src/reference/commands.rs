//! Renders `commands.md`: the help of every command that is not hidden.

use super::flag::{self, Flag};
use super::markdown::{code, from_plain, sentence, table};
use crate::help::{self, layout::GROUPS};
use clap::{Arg, Command};

const INTRODUCTION: &str = "# Commands

This page has the text of `fairlead COMMAND --help` for every command. [Configuration](configuration.md) says how a
command finds its cluster.

";

/// The commands and the IDs of flags whose default depends on the terminal. Their help says how.
const VARYING_DEFAULTS: [(&str, &str); 1] = [("status", "output")];

pub fn render() -> String {
    let mut root = crate::command_tree();
    root.build();
    let mut page = INTRODUCTION.to_owned();
    page += &render_index();
    page += &render_examples("");
    page += "## Global flags\n\nEvery command takes these, and also `-h` or `--help`, and `-V` or `--version`.\n\n";
    page += &render_flags("", root.get_arguments().filter(|argument| flag::is_global(argument)));
    for (heading, names) in GROUPS {
        page += &format!("## {heading}\n\n");
        for name in names {
            page += &render_command(name, root.find_subcommand(name).unwrap());
        }
    }
    page
}

fn render_index() -> String {
    let rows = GROUPS.map(|(heading, names)| {
        let links: Vec<String> = names.iter().copied().map(link).collect();
        [heading.to_owned(), links.join(", ")]
    });
    table(["Group", "Commands"], &rows)
}

/// Links to the section of the command with this space-separated path.
fn link(path: &str) -> String {
    format!("[`{path}`](#fairlead-{})", path.replace(' ', "-"))
}

/// Renders the section of a command, and those of its subcommands.
fn render_command(path: &str, command: &Command) -> String {
    let heading_marks = if path.contains(' ') { "####" } else { "###" };
    let mut text = format!("{heading_marks} fairlead {path}\n\n");
    text += &render_description(command);
    text += &render_usage(command);
    text += &render_own_flags(path, command);

    let is_listed = |child: &&Command| !child.is_hide_set() && child.get_name() != "help";
    let children: Vec<&Command> = command.get_subcommands().filter(is_listed).collect();
    let path_of = |child: &Command| format!("{path} {}", child.get_name());
    if !children.is_empty() {
        let links: Vec<String> = children.iter().map(|child| link(&path_of(child))).collect();
        text += &format!("Subcommands: {}.\n\n", links.join(", "));
    }
    text += &render_examples(path);
    for child in children {
        text += &render_command(&path_of(child), child);
    }
    text
}

fn render_description(command: &Command) -> String {
    let about = command.get_long_about().or(command.get_about()).unwrap().to_string();
    let mut paragraphs = about.split("\n\n");
    let mut text = sentence(paragraphs.next().unwrap());
    let aliases: Vec<String> = command.get_visible_aliases().map(code).collect();
    if !aliases.is_empty() {
        text += &format!(" Alias: {}.", aliases.join(", "));
    }
    for paragraph in paragraphs {
        text += &format!("\n\n{}", from_plain(paragraph));
    }
    text + "\n\n"
}

fn render_usage(command: &Command) -> String {
    const PREFIX: &str = "Usage: ";
    let usage = command.clone().render_usage().to_string();
    // Further lines are indented by the width of the prefix.
    let lines: Vec<&str> = usage.lines().map(|line| line.get(PREFIX.len()..).unwrap_or_default()).collect();
    format!("```text\n{}\n```\n\n", lines.join("\n"))
}

/// Renders one table for each heading in the command's help.
fn render_own_flags(path: &str, command: &Command) -> String {
    let is_own = |argument: &&Arg| flag::is_listed(argument) && !flag::is_global(argument);
    let mut arguments: Vec<&Arg> = command.get_arguments().filter(is_own).collect();
    arguments.sort_by_key(|argument| !argument.is_positional());
    let mut headings = Vec::new();
    for argument in &arguments {
        if !headings.contains(&argument.get_help_heading()) {
            headings.push(argument.get_help_heading());
        }
    }
    let mut text = String::new();
    for heading in headings {
        text.extend(heading.map(|heading| format!("{heading}:\n\n")));
        let under_heading = arguments.iter().copied().filter(|argument| argument.get_help_heading() == heading);
        text += &render_flags(path, under_heading);
    }
    text
}

fn render_flags<'a>(path: &str, arguments: impl Iterator<Item = &'a Arg>) -> String {
    let mut rows = Vec::new();
    for argument in arguments {
        let Flag { syntax, variable, mut default, meaning } = Flag::new(argument);
        if VARYING_DEFAULTS.contains(&(path, argument.get_id().as_str())) {
            default.clear();
        }
        rows.push([syntax, variable, default, meaning]);
    }
    table(["Argument", "Variable", "Default", "Meaning"], &rows)
}

fn render_examples(path: &str) -> String {
    help::examples(path).map(|examples| format!("```sh\n{examples}\n```\n\n")).unwrap_or_default()
}
