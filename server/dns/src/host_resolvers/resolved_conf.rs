//! Parses the configuration files of systemd-resolved.

use super::resolv_conf::{Server, decode};

/// A value of `DNSOverTLS=` or `DNSSEC=`, from weakest to strongest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Level {
    #[default]
    Off,
    /// `opportunistic` or `allow-downgrade`.
    IfPossible,
    Required,
}

impl Level {
    pub(crate) fn parse(value: &str) -> Self {
        match value.to_ascii_lowercase().as_str() {
            "yes" | "y" | "true" | "t" | "on" | "1" => Self::Required,
            "opportunistic" | "allow-downgrade" => Self::IfPossible,
            _ => Self::Off,
        }
    }
}

/// The global settings that result from `resolved.conf` and its drop-ins.
#[derive(Debug, Default)]
pub struct ResolvedConf {
    /// The effective value of `DNS=`.
    pub servers: Vec<Server>,
    /// Every server that a `DNS=` line names, even if a later line clears the list.
    pub all_servers: Vec<Server>,
    /// The effective value of `Domains=`. Routing-only domains start with `~`.
    pub domains: Vec<String>,
    /// Whether any line assigns `DNS=` or `Domains=`.
    pub sets_routing: bool,
    /// Whether `DNSOverTLS=` forbids unencrypted queries.
    pub requires_tls: bool,
    /// Whether `DNSSEC=` forbids answers that cannot be validated.
    pub requires_dnssec: bool,
}

impl ResolvedConf {
    /// Parses `files` in the order in which systemd-resolved reads them.
    pub fn parse<'a>(files: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut parsed = Self::default();
        for (key, value) in files.into_iter().flat_map(assignments) {
            parsed.assign(&key, &value);
        }
        parsed
    }

    /// Applies one assignment. Lists accumulate, and an empty value clears them.
    fn assign(&mut self, key: &str, value: &str) {
        let words = value.split_whitespace().take_while(|word| !word.starts_with(['#', ';']));
        let words = words.map(|word| word.trim_matches(['"', '\'']));
        let is_true = Level::parse(value) == Level::Required;
        self.sets_routing |= matches!(key, "DNS" | "Domains");
        match key {
            "DNS" if value.is_empty() => self.servers.clear(),
            "DNS" => {
                let servers: Vec<Server> = words.filter_map(Server::parse).collect();
                self.all_servers.extend_from_slice(&servers);
                self.servers.extend(servers);
            }
            "Domains" if value.is_empty() => self.domains.clear(),
            "Domains" => self.domains.extend(words.map(str::to_owned)),
            "DNSOverTLS" => self.requires_tls = is_true,
            "DNSSEC" => self.requires_dnssec = is_true,
            _ => {}
        }
    }
}

/// Returns the keys and values in a file's `[Resolve]` sections.
pub(super) fn assignments(bytes: &[u8]) -> Vec<(String, String)> {
    let mut assignments = Vec::new();
    let mut in_section = false;
    for line in logical_lines(&decode(bytes)) {
        if line.starts_with('[') {
            in_section = line == "[Resolve]";
        } else if in_section && let Some((key, value)) = line.split_once('=') {
            assignments.push((key.trim().to_owned(), value.trim().to_owned()));
        }
    }
    assignments
}

/// Drops comment lines, and joins each line that ends with a backslash to the next.
fn logical_lines(text: &str) -> Vec<String> {
    let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
    (lines.join("\n") + "\n").replace("\\\n", " ").lines().map(|line| line.trim().to_owned()).collect()
}
