//! Parses the `[X-Fairlead]` section of a systemd unit and its drop-ins, and maps unit states to workload states. Does
//! no I/O.
//!
//! systemd ignores sections whose names begin with `X-` (systemd.unit(5)). This section follows systemd's usual rules:
//! a key may be repeated, an empty value clears earlier values, and `%` introduces a specifier.

use crate::workload::desired::{State, Workload};
use crate::workload::form::Short;

/// The section's name.
const SECTION: &str = "X-Fairlead";

/// The key-value pairs of a section, in order.
pub type Pairs = Vec<(String, String)>;

/// Parses the section from a unit's files, given in the order in which systemd reads them. Returns `None` if no file
/// has the section.
#[must_use]
pub fn read(texts: &[String]) -> Option<Pairs> {
    let (mut pairs, mut there) = (Pairs::new(), false);
    for text in texts {
        let mut inside = false;
        for line in lines(text) {
            let line = line.trim();
            if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
                inside = name == SECTION;
                there |= inside;
            } else if inside && let Some((key, value)) = line.split_once('=') {
                let (key, value) = (key.trim(), value.trim());
                if value.is_empty() {
                    pairs.retain(|(other, _)| !other.eq_ignore_ascii_case(key));
                } else {
                    pairs.push((key.to_owned(), value.to_owned()));
                }
            }
        }
    }
    there.then_some(pairs)
}

/// Splits text into lines, dropping comments and joining a line that ends in a backslash with the next.
fn lines(text: &str) -> Vec<String> {
    let (mut lines, mut open) = (Vec::new(), String::new());
    for line in text.lines() {
        // A comment inside a continued line does not end the continuation.
        if line.trim_start().starts_with(['#', ';']) {
            continue;
        }
        match line.strip_suffix('\\') {
            Some(begun) => {
                open.push_str(begun);
                open.push(' ');
            }
            None => lines.push(std::mem::take(&mut open) + line),
        }
    }
    lines.push(open);
    lines
}

/// The properties of a unit, as systemd reports them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Told {
    /// The unit's name, including `.service`.
    pub name: String,
    /// `ActiveState`.
    pub active: String,
    /// `SubState`.
    pub sub: String,
    /// `InvocationID`, in hexadecimal.
    pub invocation: String,
    /// `User`; empty means root.
    pub user: String,
    /// `TimeoutStopUSec`, converted to seconds.
    pub stop_seconds: i64,
}

/// Maps a unit's `ActiveState` and `SubState` (see systemd's `src/basic/unit-def.c`) to a [`WorkloadState`].
#[must_use]
pub fn state(active: &str, sub: &str) -> State {
    match active {
        "active" | "reloading" | "refreshing" => State::Running(None),
        // The main process is running, so the probe decides readiness from here on.
        "activating" if sub == "start-post" => State::Running(None),
        "activating" if sub.starts_with("auto-restart") => {
            State::Running(Some("the unit is waiting for an automatic restart".to_owned()))
        }
        "activating" => State::Running(Some("the unit is starting".to_owned())),
        "deactivating" => State::Stopping,
        _ => State::Stopped,
    }
}

/// Builds the workload that a unit's section declares.
///
/// # Errors
/// Returns a one-line message if the section is invalid.
pub fn workload(unit: &Told, pairs: &Pairs) -> Result<Workload, String> {
    let mut short = Short::named(usual_name(&unit.name));
    for (key, value) in pairs {
        short.take(key, &specified(value, &unit.name)?)?;
    }
    // The grace period defaults to the unit's stop timeout.
    short.termination_grace_period_seconds.get_or_insert(unit.stop_seconds);
    if short.user.is_none() {
        short.user = Some(unit.user.clone()).filter(|user| !user.is_empty());
    }
    Ok(Workload {
        origin: unit.name.clone(),
        form: short.form()?,
        state: state(&unit.active, &unit.sub),
        run: unit.invocation.clone(),
    })
}

/// Derives the default workload name from a unit's name, replacing characters that a pod name cannot contain.
fn usual_name(unit: &str) -> String {
    let bare = unit.strip_suffix(".service").unwrap_or(unit).to_ascii_lowercase();
    let fits = |letter: char| letter.is_ascii_alphanumeric() || letter == '-' || letter == '.';
    let name: String = bare.chars().map(|letter| if fits(letter) { letter } else { '-' }).collect();
    name.trim_matches(['-', '.']).to_owned()
}

/// Expands the systemd specifiers that refer to the unit's name.
fn specified(value: &str, unit: &str) -> Result<String, String> {
    let bare = unit.rsplit_once('.').map_or(unit, |(bare, _)| bare);
    let (prefix, instance) = bare.split_once('@').unwrap_or((bare, ""));
    let (mut text, mut letters) = (String::new(), value.chars());
    while let Some(letter) = letters.next() {
        if letter != '%' {
            text.push(letter);
            continue;
        }
        match letters.next() {
            Some('%') => text.push('%'),
            Some('i') => text.push_str(instance),
            Some('p') => text.push_str(prefix),
            Some('n') => text.push_str(unit),
            Some('N') => text.push_str(bare),
            other => {
                let shown = other.map(String::from).unwrap_or_default();
                return Err(format!("%{shown} is not a supported specifier: use %i, %p, %n, %N or %%"));
            }
        }
    }
    Ok(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(name: &str) -> Told {
        Told { name: name.into(), active: "active".into(), stop_seconds: 90, ..Told::default() }
    }

    fn texts(texts: &[&str]) -> Vec<String> {
        texts.iter().map(|text| (*text).to_owned()).collect()
    }

    #[test]
    fn parses_section_with_systemd_syntax() {
        let unit = "[Unit]\nDescription=x\n[Service]\nExecStart=/bin/x\n# [X-Fairlead]\n";
        assert_eq!(read(&texts(&[unit])), None);
        let section = "[X-Fairlead]\n Name = web \nLabels=a=b \\\n; a comment\n  c=d\nPort=80\n[Install]\nPort=1\n";
        let read = |more: &[&str]| super::read(&texts(&[[unit, section].as_slice(), more].concat())).unwrap();
        let pairs = |pairs: &[(&str, &str)]| -> Pairs {
            pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
        };
        let first = [("Name", "web"), ("Labels", "a=b    c=d"), ("Port", "80")];
        assert_eq!(read(&[]), pairs(&first));
        let over = read(&["[X-Fairlead]\nport=\nPort=81\nPort=82\n"]);
        assert_eq!(over, pairs(&[first[0], first[1], ("Port", "81"), ("Port", "82")]));
        assert_eq!(super::read(&texts(&["[X-Fairlead]"])), Some(Vec::new()));
        assert_eq!(super::read(&texts(&["[X-Fairlead]\nPort=80\\"])).unwrap(), pairs(&[("Port", "80")]));
    }

    #[test]
    fn builds_workload_from_unit_and_expands_specifiers() {
        let pairs = |text: &str| read(&texts(&[&format!("[X-Fairlead]\n{text}")])).unwrap();
        let form = |unit: &str, text: &str| workload(&told(unit), &pairs(text)).map(|one| one.form.pod);
        let web = form("My_Web.service", "Port=80").unwrap();
        assert_eq!(web.metadata.unwrap().name, "my-web");
        assert_eq!(web.spec.unwrap().termination_grace_period_seconds, Some(90));
        let instance = form("web@8081.service", "Name=%p-%i\nPort=%i\nLabels=unit=%N\nGrace=5").unwrap();
        let (metadata, spec) = (instance.metadata.unwrap(), instance.spec.unwrap());
        assert_eq!(metadata.name, "web-8081");
        assert_eq!(
            (spec.containers[0].ports[0].container_port, spec.termination_grace_period_seconds),
            (8081, Some(5))
        );
        assert!(form("web.service", "Name=%H").unwrap_err().contains("%H is not a supported specifier"));
        assert!(form("web.service", "Prot=80").unwrap_err().contains("Prot is not a known key"));
    }

    #[test]
    fn maps_unit_states() {
        for (active, sub, expected) in [
            ("active", "running", State::Running(None)),
            ("reloading", "reload", State::Running(None)),
            ("activating", "start-post", State::Running(None)),
            ("deactivating", "stop-sigterm", State::Stopping),
            ("inactive", "dead", State::Stopped),
            ("failed", "failed", State::Stopped),
            ("maintenance", "cleaning", State::Stopped),
            ("whatever comes", "", State::Stopped),
        ] {
            assert_eq!(state(active, sub), expected, "{active}");
        }
        for sub in ["start", "auto-restart", "auto-restart-queued"] {
            assert!(matches!(state("activating", sub), State::Running(Some(_))));
        }
    }
}
