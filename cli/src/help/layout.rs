//! Lays out `--help` for a reader: the commands in groups, and the global options only once.
//!
//! Completions and manual pages are made from the commands without this layout.

use clap::Command;

/// The headings in the help of `fairlead` itself, each with its commands.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Set-up commands", &["init", "join", "leave", "expose", "dns", "network", "policy"]),
    ("Basic commands", &["get", "describe", "restart", "apply", "create", "edit", "delete"]),
    (
        "Troubleshooting commands",
        &["check", "why", "status", "top", "ui", "events", "trace", "connectivity", "dataplane", "debug"],
    ),
    (
        "Advanced commands",
        &[
            "drain", "cordon", "uncordon", "move", "wait", "label", "annotate", "patch", "replace", "diff", "history",
            "rollback",
        ],
    ),
    ("Cluster management commands", &["member", "snapshot", "operator", "token", "cert", "user", "auth"]),
    ("Daemon commands", &["server", "agent", "dev"]),
    ("Other commands", &["config", "kubeconfig", "completion", "api-resources", "version"]),
];
const GLOBAL_OPTIONS_NOTE: &str =
    "`fairlead --help` lists the options of all commands, such as --namespace and --config.";

/// Returns the commands with this layout.
pub fn apply(mut root: Command) -> Command {
    // This copies the global options to every command.
    root.build();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{{all-args}}{{after-help}}",
        list_groups(&root)
    );
    root.help_template(template).mut_subcommands(|command| hide_global_options(command).hide(true))
}

fn list_groups(root: &Command) -> String {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let width = root.get_subcommands().map(|command| command.get_name().len()).max().unwrap_or(0);
    let mut text = String::new();
    for (heading, names) in GROUPS {
        text += &format!("{header}{heading}:{header:#}\n");
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let about = command.get_about().map(ToString::to_string).unwrap_or_default();
            // The rest is in the command's own help.
            let summary = about.split([';', ':']).next().unwrap_or_default();
            text += &format!("  {literal}{:width$}{literal:#}  {summary}\n", command.get_name());
        }
        text.push('\n');
    }
    text
}

fn hide_global_options(command: Command) -> Command {
    let examples = command.get_after_help().map(|examples| format!("{}\n\n", examples.ansi())).unwrap_or_default();
    let hide = |argument: clap::Arg| {
        let is_global = argument.get_help_heading() == Some("Global options");
        if is_global { argument.hide(true) } else { argument }
    };
    command.after_help(examples + GLOBAL_OPTIONS_NOTE).mut_args(hide).mut_subcommands(hide_global_options)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_command_is_in_one_group() {
        let root = crate::command_tree();
        let visible = root.get_subcommands().filter(|command| !command.is_hide_set()).map(Command::get_name);
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        grouped.sort_unstable();
        assert_eq!(grouped, Vec::from_iter(visible.collect::<BTreeSet<_>>()));
    }

    #[test]
    fn global_options_are_only_in_the_first_help() {
        let help = |words: &[&str]| apply(crate::command_tree()).try_get_matches_from(words).unwrap_err().to_string();
        let first = help(&["fairlead", "--help"]);
        assert!(first.contains("\n\nSet-up commands:\n  init ") && first.contains("--request-timeout <"), "{first}");
        for words in
            [&["fairlead", "get", "-h"][..], &["fairlead", "member", "list", "--help"], &["fairlead", "help", "get"]]
        {
            let help = help(words);
            assert!(!help.contains("--request-timeout") && help.contains("Examples:\n  # "), "{help}");
        }
    }
}
