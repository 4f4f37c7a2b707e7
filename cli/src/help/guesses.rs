//! Answers a word that is not a command, such as `backup`, with our way to do what it says.
//!
//! In `guesses.txt`, a line such as `[backup save]` starts the advice for those words.

use clap::error::{ContextKind, ContextValue, ErrorKind};

const GUESSES: &str = include_str!("guesses.txt");

/// Returns the advice to print instead of `error`, if the command is a known guess. `arguments` excludes the program.
pub fn advice(error: &clap::Error, arguments: &[String]) -> Option<String> {
    let command = super::kubectl::command_word(arguments)?;
    let is_unknown =
        matches!(error.get(ContextKind::InvalidSubcommand), Some(ContextValue::String(word)) if *word == command);
    // `logs` exists only to give advice, which does not depend on its flags.
    let is_guess =
        (error.kind() == ErrorKind::InvalidSubcommand && is_unknown) || (command == "logs" && error.use_stderr());
    Some(format!("error: {}", describe(&command).filter(|_| is_guess)?))
}

/// Says that `word` is not a command, and what to do instead.
pub fn describe(word: &str) -> Option<String> {
    let (_, advice) = sections().find(|(words, _)| words.split(' ').any(|known| known == word))?;
    Some(format!("`fairlead {word}` does not exist\n{advice}"))
}

/// Returns the space-separated words and the advice of each section.
fn sections() -> impl Iterator<Item = (&'static str, &'static str)> {
    let sections = GUESSES.split("\n[").skip(1).filter_map(|section| section.split_once("]\n"));
    sections.map(|(words, advice)| (words, advice.trim_end()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn advise(line: &str) -> Option<String> {
        let words = shlex::split(line).unwrap();
        advice(&crate::command_tree().try_get_matches_from(&words).unwrap_err(), &words[1..])
    }

    #[test]
    fn names_our_way_for_a_guessed_command() {
        for (line, expected) in [
            ("fairlead deploy shop", "sudo fairlead restart NAME"),
            ("fairlead -n prod rollout restart shop", "sudo fairlead restart NAME"),
            ("fairlead backup --help", "fairlead snapshot save FILE"),
            ("fairlead uninstall", "sudo fairlead leave"),
            ("fairlead node rm host1", "fairlead delete host HOST"),
            ("fairlead logs web --since 1h", "journalctl -u UNIT"),
        ] {
            assert!(advise(line).is_some_and(|text| text.contains(expected)), "{line}");
        }
        for line in ["fairlead aply", "fairlead member backup", "fairlead get pods --deploy"] {
            assert_eq!(advise(line), None, "{line}");
        }
    }

    #[test]
    fn each_word_is_listed_once_and_is_no_command() {
        let (root, mut seen) = (crate::command_tree(), BTreeSet::new());
        for word in sections().flat_map(|(words, _)| words.split(' ')) {
            assert!(seen.insert(word) && root.find_subcommand(word).is_none_or(clap::Command::is_hide_set), "{word}");
        }
    }

    #[test]
    fn advice_fits_80_columns_and_names_only_commands_that_exist() {
        let root = crate::command_tree();
        for line in sections().flat_map(|(_, advice)| advice.lines()) {
            assert!(line.len() <= 80, "{line}");
            for rest in line.split("fairlead ").skip(1) {
                let command = rest.split([' ', '`']).next().unwrap();
                assert!(root.find_subcommand(command).is_some(), "{line}");
            }
        }
    }
}
