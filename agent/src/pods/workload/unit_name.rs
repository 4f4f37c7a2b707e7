//! Turns what a user would type after `systemctl status` into a unit name. Does no I/O.

use std::collections::BTreeMap;

/// The unit types of systemd.unit(5).
const TYPES: [&str; 11] =
    ["service", "socket", "device", "mount", "automount", "swap", "target", "path", "timer", "slice", "scope"];
/// Maximum length of a unit name.
const MAX_BYTES: usize = 255;

/// The main name of the unit that each alias stands for.
pub(crate) type Aliases = BTreeMap<String, String>;

/// Returns the type that a name's suffix denotes.
pub(super) fn unit_type(name: &str) -> Option<&'static str> {
    let (_, suffix) = name.rsplit_once('.').filter(|(stem, _)| !stem.is_empty())?;
    TYPES.into_iter().find(|kind| *kind == suffix)
}

/// Returns the name that `systemd-escape --mangle` prints for `text`.
///
/// # Errors
/// Returns a one-line message if `text` does not name exactly one unit.
pub(super) fn mangle(text: &str) -> Result<String, String> {
    let name = path_unit(text).unwrap_or_else(|| {
        let name = escape(text, b":-_.\\@");
        if unit_type(&name).is_some() { name } else { name + ".service" }
    });
    let stem = name.rsplit_once('.').map_or("", |(stem, _)| stem);
    if text.is_empty() || name.starts_with('@') || name.len() > MAX_BYTES {
        Err(format!("{text:?} is not a valid unit name"))
    } else if !text.starts_with('/') && text.contains(['*', '?', '[']) {
        Err(format!("{text:?} is a pattern; name one unit"))
    } else if stem.split_once('@').is_some_and(|(_, instance)| instance.is_empty()) {
        Err(format!("{text:?} is a template; name an instance, such as {stem}1"))
    } else {
        Ok(name)
    }
}

/// Returns the device or mount unit of an absolute path without `..`.
fn path_unit(path: &str) -> Option<String> {
    let parts: Vec<&str> = path.strip_prefix('/')?.split('/').filter(|part| !matches!(*part, "" | ".")).collect();
    if parts.contains(&"..") {
        return None;
    }
    let kind = if matches!(parts[..], ["dev" | "sys", _, ..]) { "device" } else { "mount" };
    let stem = escape(&parts.join("/"), b":_.");
    Some(match stem.strip_prefix('.') {
        Some(rest) => format!("\\x2e{rest}.{kind}"),
        None if stem.is_empty() => format!("-.{kind}"),
        None => format!("{stem}.{kind}"),
    })
}

/// Replaces `/` by `-`, and escapes every other byte but letters, digits and `allowed`.
fn escape(text: &str, allowed: &[u8]) -> String {
    let escape_byte = |byte: u8| match byte {
        b'/' => "-".to_owned(),
        _ if byte.is_ascii_alphanumeric() || allowed.contains(&byte) => char::from(byte).to_string(),
        _ => format!("\\x{byte:02x}"),
    };
    text.bytes().map(escape_byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected names are the output of `systemd-escape --mangle` in systemd 252.
    #[test]
    fn mangles_like_systemd() {
        for (text, name) in [
            ("web", "web.service"),
            ("web.v2", "web.v2.service"),
            ("web.socket", "web.socket"),
            (".service", ".service.service"),
            ("web@1", "web@1.service"),
            ("web@a b", r"web@a\x20b.service"),
            ("a:b@c@d", "a:b@c@d.service"),
            ("a b.socket", r"a\x20b.socket"),
            ("a/b", "a-b.service"),
            ("é", r"\xc3\xa9.service"),
            (r"a\x2db", r"a\x2db.service"),
            ("/", "-.mount"),
            ("/srv/my-data/", r"srv-my\x2ddata.mount"),
            ("/.x/./y", r"\x2ex-y.mount"),
            ("/a/../b", "-a-..-b.service"),
            ("/dev", "dev.mount"),
            ("/dev/sda1", "dev-sda1.device"),
            ("/sys/x", "sys-x.device"),
        ] {
            assert_eq!(mangle(text).as_deref(), Ok(name));
        }
    }

    #[test]
    fn rejects_what_is_not_one_unit() {
        let long = "a".repeat(MAX_BYTES);
        for (text, reason) in [
            ("", "not a valid"),
            ("@x", "not a valid"),
            (&*long, "not a valid"),
            ("web*", "pattern"),
            ("web@", "web@1"),
        ] {
            assert!(mangle(text).unwrap_err().contains(reason), "{text}");
        }
    }
}
