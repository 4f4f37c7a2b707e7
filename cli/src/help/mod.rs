//! Adds the usage examples in `examples.txt` to the help of every command.
//!
//! In that file, a line such as `[member remove]` starts the examples of a command, and `[]` those of `fairlead` itself.

pub mod guesses;
pub mod kubectl;
pub mod layout;

use clap::Command;

const EXAMPLES: &str = include_str!("examples.txt");

/// Appends an "Examples" section to the help of `root` and of all its subcommands.
pub fn add_examples(root: Command) -> Command {
    add_recursively(root, "")
}

fn add_recursively(command: Command, path: &str) -> Command {
    let command = command.mut_subcommands(|subcommand| {
        let path = format!("{path} {}", subcommand.get_name());
        add_recursively(subcommand, path.trim_start())
    });
    let Some(examples) = examples(path) else { return command };
    let header = command.get_styles().get_header();
    let mut help = format!("{header}Examples:{header:#}");
    for line in examples.lines() {
        help.push_str(if line.is_empty() { "\n" } else { "\n  " });
        help.push_str(line);
    }
    command.after_help(help)
}

/// Returns the section of the command with this space-separated path.
pub fn examples(path: &str) -> Option<&'static str> {
    let (_, rest) = EXAMPLES.split_once(&format!("[{path}]\n"))?;
    rest.split("\n[").next().map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns every visible command with its path.
    fn commands(command: &Command, path: &str) -> Vec<(String, Command)> {
        let visible = command.get_subcommands().filter(|child| !child.is_hide_set() && child.get_name() != "help");
        let children = visible.flat_map(|child| commands(child, format!("{path} {}", child.get_name()).trim_start()));
        children.chain([(path.to_owned(), command.clone())]).collect()
    }

    #[test]
    fn every_command_has_valid_examples() {
        let commands = commands(&crate::command_tree(), "");
        assert_eq!(EXAMPLES.lines().filter(|line| line.starts_with('[')).count(), commands.len());
        for (path, _) in commands {
            let examples = examples(&path).unwrap_or_else(|| panic!("`fairlead {path}` has no examples"));
            let lines: Vec<&str> = examples.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect();
            assert!(!lines.is_empty(), "`fairlead {path}` has no examples");
            for line in lines {
                let words = shlex::split(line.trim_start_matches("sudo ").split(" > ").next().unwrap()).unwrap();
                let matches =
                    crate::command_tree().try_get_matches_from(words).unwrap_or_else(|error| panic!("{line}: {error}"));
                let invoked = std::iter::successors(matches.subcommand(), |(_, matches)| matches.subcommand());
                let invoked: Vec<&str> = invoked.map(|(name, _)| name).collect();
                assert!(invoked.join(" ").starts_with(&path), "{line} is not an example of `fairlead {path}`");
            }
        }
    }

    #[test]
    fn manual_has_examples_and_lists_global_options_separately() {
        let mut root = crate::command_tree();
        root.build();
        for (path, mut command) in commands(&root, "") {
            for help in [command.render_help().to_string(), command.render_long_help().to_string()] {
                let (own, global) = help.split_once("Global options:").unwrap_or_else(|| panic!("{path}: {help}"));
                assert!(global.contains("--request-timeout") && global.contains("Examples:\n  # "), "{path}: {help}");
                assert!(!own.contains("--request-timeout <"), "{path}: {help}");
            }
        }
    }
}
