//! Writes the daemons' TOML files, and changes them without losing what the administrator has added. Pure.

use super::layout::{Daemon, SERVER};
use std::collections::BTreeSet;
use toml_edit::DocumentMut;

/// Keys and their values, in the order of the file.
pub type Settings = Vec<(&'static str, toml::Value)>;

/// The keys that the set-up only gives a default to.
const DEFAULTS: [&str; 1] = ["backup-dir"];

/// Returns a new file.
pub fn render(daemon: &Daemon, settings: &Settings) -> String {
    let name = if daemon.unit == SERVER.unit { "server" } else { "agent" };
    let lines: String = settings.iter().map(|(key, value)| format!("{key} = {value}\n")).collect();
    format!("# Keys are the flag names in `fairlead {name} --help`. Restart fairlead-{name} after a change.\n{lines}")
}

/// Returns `text` with the keys in which `wanted` differs from any of the `earlier` settings. All else stays as it is.
///
/// # Errors
/// Fails if the text is not TOML.
pub fn update(text: &str, earlier: &[Settings], wanted: &Settings) -> anyhow::Result<String> {
    let mut document: DocumentMut = text.parse()?;
    let mut seen = BTreeSet::new();
    let keys = wanted.iter().chain(earlier.iter().flatten()).map(|(key, _)| *key).filter(|key| seen.insert(*key));
    for key in keys {
        let is_changed = earlier.iter().any(|settings| find(settings, key) != find(wanted, key));
        if !is_changed || (DEFAULTS.contains(&key) && document.contains_key(key)) {
            continue;
        }
        match find(wanted, key) {
            Some(value) => document[key] = toml_edit::value(value.to_string().parse::<toml_edit::Value>()?),
            None => drop(document.remove(key)),
        }
    }
    Ok(document.to_string())
}

fn find<'a>(settings: &'a Settings, key: &str) -> Option<&'a toml::Value> {
    settings.iter().find(|(other, _)| *other == key).map(|(_, value)| value)
}

/// Returns whether two files have the same lines, in any order.
pub fn is_same(one: &str, other: &str) -> bool {
    one.lines().collect::<BTreeSet<_>>() == other.lines().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changes_only_what_the_plans_differ_in() {
        let text =
            "# Ours\nname = 'edited'\n# Why\nlisten-dns = 'a'\njoin = 'b'\nbackup-dir = '/mnt'\n\n[labels]\nx = 1\n";
        let earlier = vec![("name", "n1".into()), ("listen-dns", "a".into()), ("join", "b".into())];
        let wanted = vec![
            ("name", "n1".into()),
            ("listen-dns", "c".into()),
            ("backup-dir", "/default".into()),
            ("tls-names", vec!["d"].into()),
        ];
        let expected = "# Ours\nname = 'edited'\n# Why\nlisten-dns = \"c\"\nbackup-dir = '/mnt'\ntls-names = [\"d\"]\n\n[labels]\nx = 1\n";
        let earlier = [earlier];
        assert_eq!(update(text, &earlier, &wanted).unwrap(), expected);
        assert_eq!(update(expected, &earlier, &wanted).unwrap(), expected);
        assert_eq!(update(text, &[], &wanted).unwrap(), text);
    }
}
