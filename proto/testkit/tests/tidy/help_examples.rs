//! Checks that a test runs every example of the help that changes something.
//!
//! A test does so with a call of `example`, whose first argument is the example's line. `deploy/test/tools/help_site.py`
//! and `deploy/test/deploy_help.sh` define that function, which fails unless the example has the effect that it is given.

use crate::root;
use crate::workspace::assert_none;
use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

/// The commands that change nothing. Any other counts as one that does, so a new command cannot be overlooked.
const READ_ONLY: &str = "api-resources, auth can-i, auth list, auth whoami, cert revocations, cert status, check, \
    config current-context, config get-contexts, config view, connectivity test, dataplane, describe, diff, events, get, \
    history, member add, member list, network status, notify status, policy denials, policy status, policy wait, snapshot status, status, \
    token list, top, trace, ui, user list, user token list, version, wait, why";
/// The commands that only show a preview unless they get `--yes`.
const PREVIEWS: [&str; 2] = ["operator recover", "operator repair"];

fn changes_something(example: &str) -> bool {
    let arguments = example.trim_start_matches("sudo ").trim_start_matches("fairlead ");
    let is_command = |command: &str| format!("{arguments} ").starts_with(&format!("{command} "));
    let is_preview = PREVIEWS.into_iter().any(is_command) && !arguments.contains("--yes");
    let is_read_only = READ_ONLY.split(", ").any(is_command) && !arguments.contains("--junit");
    !(is_read_only || is_preview || arguments.contains("--dry-run"))
}

/// Returns the string at the start of `code`, which Python may have split into several.
fn leading_string(code: &str) -> Option<String> {
    let code = code.trim_start();
    let quote = ["\"\"\"", "\"", "'"].into_iter().find(|quote| code.starts_with(quote))?;
    let (text, rest) = code[quote.len()..].split_once(quote)?;
    let continuation = leading_string(rest).filter(|_| rest.starts_with('\n'));
    Some(format!("{text}{}", continuation.unwrap_or_default()))
}

fn collect_tested(directory: &Path, tested: &mut BTreeSet<String>) {
    for path in fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()) {
        let call = match path.extension().and_then(|extension| extension.to_str()) {
            _ if path.is_dir() => {
                collect_tested(&path, tested);
                continue;
            }
            Some("py") => ".example(",
            Some("sh") => " example ",
            _ => continue,
        };
        let text = fs::read_to_string(&path).unwrap();
        let code: String = text.split_inclusive('\n').filter(|line| !line.trim_start().starts_with('#')).collect();
        tested.extend(code.split(call).skip(1).filter_map(leading_string));
    }
}

#[test]
fn every_example_that_changes_something_is_run() {
    let help = fs::read_to_string(root().join("cli/src/help/examples.txt")).unwrap();
    let examples: BTreeSet<&str> =
        help.lines().filter(|line| !line.is_empty() && !line.starts_with(['#', '['])).collect();
    let mut tested = BTreeSet::new();
    collect_tested(&root().join("deploy/test"), &mut tested);
    let untested = examples.iter().filter(|example| changes_something(example) && !tested.contains(**example));
    let outdated = tested.iter().filter(|line| !examples.contains(line.as_str()));
    let untested = untested.map(|example| format!("no test calls `example` with: {example}"));
    assert_none(untested.chain(outdated.map(|line| format!("the help no longer has: {line}"))).collect());
}

#[test]
fn only_known_commands_and_previews_change_nothing() {
    for (example, expected) in [
        ("fairlead get pods", false),
        ("sudo fairlead init --dry-run", false),
        ("fairlead operator repair --data-dir d", false),
        ("fairlead operator repair --data-dir d --yes", true),
        ("fairlead user token list", false),
        ("fairlead getaway", true),
    ] {
        assert_eq!(changes_something(example), expected, "{example}");
    }
}
