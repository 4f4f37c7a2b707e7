//! Parses the text of a daemon's TOML settings file. A setting takes what its flag takes, and lists may also be arrays.
//!
//! Invariant: an error never shows a line of the file, which may hold the join token.

use anyhow::Context as _;
use fairlead_proto::manifest;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Settings that are lists, and that the daemons read as arrays.
const ARRAY_KEYS: [&str; 7] = [
    "server",
    "peer-hints",
    "backup-recipient",
    "tls-names",
    "external-ip-cidrs",
    "dns-upstream",
    "dns-allow-recursion",
];
/// Settings that are lists, and that the daemons read as comma-separated strings.
const COMMA_SEPARATED_KEYS: [&str; 7] =
    ["initial-cluster", "service-cidr", "cluster-cidr", "pod-cidr", "node-ip", "node-labels", "container-socket"];
/// Lists of `NAME=VALUE` pairs, which may also be tables.
const PAIR_KEYS: [&str; 2] = ["initial-cluster", "node-labels"];

/// Parses a settings file.
///
/// # Errors
/// Fails with the line of a syntax error, or with the key that is unknown or has the wrong type.
pub fn parse<T: DeserializeOwned>(text: &str) -> anyhow::Result<T> {
    let table: toml::Table = toml::from_str(text).map_err(|error| syntax_error(text, &error))?;
    let mut settings = serde_json::Map::new();
    for (key, value) in table {
        if let Some(value) = normalize(&key, serde_json::to_value(value)?).with_context(|| key.clone())? {
            settings.insert(key, value);
        }
    }
    Ok(manifest::deserialize(&Value::Object(settings))?)
}

fn syntax_error(text: &str, error: &toml::de::Error) -> anyhow::Error {
    let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or(text);
    let line = before.matches('\n').count() + 1;
    let column = before.chars().rev().take_while(|character| *character != '\n').count() + 1;
    anyhow::anyhow!("line {line}, column {column}: {}; a setting is written as key = \"value\"", error.message())
}

/// Converts a setting to the form that the daemons read. Returns `None` if it counts as not set.
fn normalize(key: &str, value: Value) -> anyhow::Result<Option<Value>> {
    if ARRAY_KEYS.contains(&key) {
        return Ok(Some(list_items(key, &value)?.into()));
    }
    if COMMA_SEPARATED_KEYS.contains(&key) {
        let items = list_items(key, &value)?;
        // An empty list of sockets turns discovery off. The other lists are optional.
        return Ok((!items.is_empty() || key == "container-socket").then(|| items.join(",").into()));
    }
    Ok(Some(match value {
        Value::String(text) if key.starts_with("listen-") => expand_listen_address(&text).into(),
        other => other,
    }))
}

/// Expands `:PORT` to the wildcard address that the listeners use by default. Returns other text unchanged.
pub(super) fn expand_listen_address(text: &str) -> String {
    match text.strip_prefix(':').map(str::parse::<u16>) {
        Some(Ok(port)) => format!("0.0.0.0:{port}"),
        _ => text.to_owned(),
    }
}

fn list_items(key: &str, value: &Value) -> anyhow::Result<Vec<String>> {
    let entries: Option<Vec<String>> = match value {
        Value::String(text) => Some(vec![text.clone()]),
        Value::Array(list) => list.iter().map(|item| item.as_str().map(str::to_owned)).collect(),
        Value::Object(pairs) if PAIR_KEYS.contains(&key) => {
            let pair = |(name, value): (&String, &Value)| value.as_str().map(|value| format!("{name}={value}"));
            let pairs: Option<Vec<String>> = pairs.iter().map(pair).collect();
            Some(pairs.context("the values must be strings, and a name that contains a dot must be in quotes")?)
        }
        _ => None,
    };
    let entries = entries.context("must be an array of strings or a comma-separated string")?;
    let items = entries.iter().flat_map(|entry| entry.split(',')).map(str::trim);
    Ok(items.filter(|item| !item.is_empty()).map(str::to_owned).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::daemon::agent::AgentArgs;
    use crate::daemon::server::ServerArgs;
    use clap::{Args, Command};
    use proptest::prelude::*;
    use serde_json::json;

    #[test]
    fn every_list_flag_is_a_list_setting() {
        for command in [ServerArgs::augment_args(Command::new("s")), AgentArgs::augment_args(Command::new("a"))] {
            for flag in command.get_arguments() {
                let key = flag.get_long().unwrap();
                let help = format!("{:?} {}", flag.get_value_names(), flag.get_help().unwrap()).to_lowercase();
                let is_array = flag.get_value_delimiter().is_some();
                let is_list = help.contains("comma-separated") || help.contains("[,");
                assert_eq!(ARRAY_KEYS.contains(&key), is_array, "{key}");
                assert_eq!(COMMA_SEPARATED_KEYS.contains(&key), is_list && !is_array, "{key}");
            }
        }
    }

    #[test]
    fn accepts_tables_empty_lists_and_bare_ports() {
        let text = "listen-https = ':443'\nlisten-dns = '[::]:53'\npod-cidr = []\n[node-labels]\n'a.io/b' = 'c'\n";
        let expected = json!({"listen-https": "0.0.0.0:443", "listen-dns": "[::]:53", "node-labels": "a.io/b=c"});
        assert_eq!(parse::<Value>(text).unwrap(), expected);
        assert!(parse::<ServerArgs>("heartbeat-interval = 50\nelection-timeout = '2s'\nlog-format = 'json'").is_ok());
    }

    #[test]
    fn errors_name_the_key_or_line_but_not_the_token() {
        for (text, expected) in [
            ("dns-ttl = '5'", "dns-ttl: must be an integer; remove the quotes"),
            ("insecure = 'true'", "insecure: must be true or false; remove the quotes"),
            ("listen-dns = 53", "listen-dns: must be IP:PORT"),
            ("listen-dns = 'localhost'", "listen-dns: must be IP:PORT"),
            ("data-dir = ['a', 'b']", "data-dir: must be a string"),
            ("tls-names = [1]", "tls-names: must be an array of strings or a comma-separated string"),
            ("nmae = 'a'", "unknown field `nmae`"),
            ("token = ['fl1.secret']", "token: must be a string"),
            ("name = 'a'\ntoken = fl1.secret", "line 2, column 9: "),
        ] {
            let error = format!("{:#}", parse::<ServerArgs>(text).err().unwrap());
            assert!(error.starts_with(expected) && !error.contains("secret"), "{text}: {error}");
        }
    }

    proptest! {
        #[test]
        fn array_equals_comma_separated_string(items in prop::collection::vec("[a-z0-9:/=.]{1,8}", 0..4)) {
            for key in ARRAY_KEYS.iter().chain(&COMMA_SEPARATED_KEYS) {
                let array = parse::<Value>(&format!("{key} = {items:?}")).unwrap();
                prop_assert_eq!(array, parse::<Value>(&format!("{key} = {:?}", items.join(", "))).unwrap());
            }
        }

        #[test]
        fn parsing_never_panics(text in "(server|node-labels|listen-dns| = |[\\[\\]{}'\",.:\n]|é|1|nan){0,12}") {
            let _ = parse::<AgentArgs>(&text);
        }
    }
}
