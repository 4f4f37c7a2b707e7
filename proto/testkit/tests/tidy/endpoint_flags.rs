//! Keeps an endpoint's raw flags out of the agent and the CLI, which must ask `EndpointState` instead.
//!
//! The check knows no types. It takes any field with a flag's name for one, in the files that deal with endpoints.

use crate::workspace::{Source, assert_none, crate_sources, has_word};

const CHECKED_CRATES: [&str; 3] = ["agent", "agent/plan", "cli"];
const DECIDING_FILE: &str = "agent/plan/src/endpoint_state.rs";
const FLAGS: [&str; 7] = ["ready", "serving", "terminating", "lost", "unreachable", "standby", "fallback"];
/// What reads or writes the marks that stand for flags in a view.
const MARK_ACCESSORS: [&str; 5] =
    [".backup_priority()", ".is_backup()", ".marks()", "UNREACHABLE_HOSTNAME", "is_unreachable(endpoint"];
/// Fields of other types that have a flag's name, each with its file.
const OTHER_FIELDS: &[(&str, &str)] = &[
    ("agent/plan/src/closing.rs", "closing.unreachable"),
    ("agent/src/diagnostics/connectivity/plan.rs", "service.ready"),
    ("cli/src/client/overview/services.rs", "summary.ready"),
    ("cli/src/client/table/rows.rs", "count.ready"),
    ("cli/src/client/verbs/top/render.rs", "endpoint.ready"),
    ("cli/src/client/verbs/top/render.rs", "it.ready"),
];

fn is_identifier(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

/// Returns the accesses to fields called `flag` in `line`, such as `endpoint.ready`, except those of `self`.
fn field_accesses<'a>(line: &'a str, flag: &str) -> Vec<&'a str> {
    let mut accesses = Vec::new();
    for (dot, field) in line.match_indices(&format!(".{flag}")) {
        let end = dot + field.len();
        let is_field = !line[end..].starts_with(|next| is_identifier(next) || next == '(');
        let is_range = line[..dot].ends_with('.');
        let start = line[..dot].trim_end_matches(is_identifier).len();
        if is_field && !is_range && &line[start..dot] != "self" {
            accesses.push(&line[start..end]);
        }
    }
    accesses
}

/// Returns the flags that the `Endpoint { … }` expressions and patterns in `code` name.
fn flags_in_braces(code: &str) -> Vec<&'static str> {
    let mut named = Vec::new();
    for (start, opening) in code.match_indices("Endpoint {") {
        let before = &code[..start];
        // The first is another type, and the second a function's body.
        if before.ends_with(is_identifier) || before.trim_end_matches('&').ends_with("-> ") {
            continue;
        }
        let fields = code[start + opening.len()..].split('}').next().unwrap_or_default();
        let names = fields.split(',').filter_map(|field| field.split(':').next()).map(str::trim);
        named.extend(names.filter_map(|name| FLAGS.into_iter().find(|flag| *flag == name)));
    }
    named
}

fn violations(source: &Source) -> Vec<String> {
    let code = source.code().map(|(_, line)| line).collect::<Vec<_>>().join("\n");
    let mut found = flags_in_braces(&code);
    found.extend(MARK_ACCESSORS.into_iter().filter(|accessor| code.contains(accessor)));
    if has_word(&code, "Endpoint") || code.contains(".endpoints") || has_word(&code, "EndpointList") {
        let accesses = FLAGS.into_iter().flat_map(|flag| field_accesses(&code, flag));
        found.extend(accesses.filter(|access| !OTHER_FIELDS.contains(&(source.path.as_str(), access))));
    }
    let advice = "use EndpointState, or list a field of another type in OTHER_FIELDS";
    found.into_iter().map(|text| format!("{}: `{text}`; {advice}", source.path)).collect()
}

#[test]
fn only_endpoint_state_reads_the_flags() {
    let sources = CHECKED_CRATES.into_iter().flat_map(crate_sources);
    let product = sources.filter(|source| source.path.contains("/src/") && !source.is_test());
    let checked = product.filter(|source| source.path != DECIDING_FILE);
    assert_none(checked.flat_map(|source| violations(&source)).collect());
}

#[test]
fn flag_check_sees_every_form_of_access() {
    for (code, expected) in [
        ("record.endpoints.iter().any(|it| it.ready)", 1),
        ("record.endpoints[0].lost = true;", 1),
        ("let Endpoint { address, terminating, .. } = endpoint;", 1),
        ("Endpoint {\n    ready: false,\n    serving: false,\n    ..old\n}", 2),
        ("endpoint.backup_priority().is_some()", 1),
        ("Endpoint { weight, ..ready }; self.ready; self.ready_endpoints(); router.fallback(respond)", 0),
    ] {
        let source = Source { path: "example.rs".into(), text: code.into() };
        assert_eq!(violations(&source).len(), expected, "{code}");
    }
}
