//! Lays out the help for a reader: a short first screen, all commands in groups, and the global options only once.
//!
//! Completions and manual pages are made from the commands without this layout.

use clap::Command;

/// The headings of the first screen, each with its commands and their summaries. It has to fit 80 columns and 24 lines.
const FIRST_SCREEN: [(&str, &[(&str, &str)]); 2] = [
    (
        "Everyday commands",
        &[
            ("status", "See whether everything is all right"),
            ("why", "Find out what is wrong with a Service, a URL or a host"),
            ("check", "Examine the whole cluster, with test connections"),
            ("get", "List services, hosts, workloads or other objects"),
            ("ui", "Open a web page that shows the cluster"),
            ("restart", "Restart or deploy a program without losing requests"),
            ("drain", "Take a host out of service for maintenance"),
            ("uncordon", "Return a host to service"),
        ],
    ),
    (
        "Set-up commands",
        &[
            ("init", "Create a cluster on this host"),
            ("join", "Add this host to a cluster"),
            ("expose", "Put a port, unit or container of this host behind a Service"),
            ("notify", "Get a message when a problem begins or ends"),
            ("leave", "Take this host out of its cluster"),
        ],
    ),
];
const FIRST_SCREEN_END: &str = "`fairlead COMMAND --help` shows a command's options and examples.
`fairlead help --all` lists all commands and the global options.
";

/// The headings in `fairlead help --all`, each with its commands.
pub const GROUPS: [(&str, &[&str]); 7] = [
    ("Set-up commands", &["init", "join", "leave", "expose", "notify", "dns", "network", "policy"]),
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
const GLOBAL_OPTIONS_NOTE: &str = "`fairlead help --all` lists the global options, such as --namespace.";

/// Returns true if the `arguments` ask for the complete help. They exclude the program.
pub fn asks_for_all(arguments: &[String]) -> bool {
    let is_help = |word: &str| ["help", "--help", "-h"].contains(&word);
    let is_all = |word: &str| ["--all", "-a", "all"].contains(&word);
    matches!(arguments, [first, second] if is_help(first) && is_all(second))
}

/// Returns the commands with this layout, and the short first screen.
pub fn apply(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "Kubernetes Services for plain hosts.\n\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, commands) in FIRST_SCREEN {
        template += &format!("{header}{heading}:{header:#}\n");
        for (name, summary) in commands {
            template += &format!("  {literal}{name:8}{literal:#}  {summary}\n");
        }
        template.push('\n');
    }
    apply_complete(root).help_template(template + FIRST_SCREEN_END)
}

/// Like [`apply`], but the help of `fairlead` itself has all commands and the global options.
pub fn apply_complete(mut root: Command) -> Command {
    // This copies the global options to every command.
    root.build();
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{}{{all-args}}{{after-help}}",
        list_groups(&root)
    );
    let root = root.override_usage("fairlead [OPTIONS] COMMAND");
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

    fn help(words: &[&str]) -> String {
        apply(crate::command_tree()).try_get_matches_from(words).unwrap_err().to_string()
    }

    #[test]
    fn first_screen_fits_a_terminal_and_begins_with_status() {
        for (name, _) in FIRST_SCREEN.iter().flat_map(|(_, commands)| *commands) {
            assert!(crate::command_tree().find_subcommand(name).is_some(), "{name}");
        }
        for words in [&["fairlead"][..], &["fairlead", "-h"], &["fairlead", "--help"], &["fairlead", "help"]] {
            let first = help(words);
            assert!(first.lines().count() < 24 && first.lines().all(|line| line.len() <= 80), "{first}");
            assert!(first.contains("commands:\n  status ") && first.ends_with(FIRST_SCREEN_END), "{first}");
        }
    }

    #[test]
    fn global_options_are_only_in_the_complete_help() {
        let all = apply_complete(crate::command_tree()).render_long_help().to_string();
        assert!(all.contains("\n\nSet-up commands:\n  init ") && all.contains("--request-timeout <"), "{all}");
        for words in
            [&["fairlead", "get", "-h"][..], &["fairlead", "member", "list", "--help"], &["fairlead", "help", "get"]]
        {
            let help = help(words);
            assert!(!help.contains("--request-timeout") && help.contains("Examples:\n  # "), "{help}");
        }
    }
}
