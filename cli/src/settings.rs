//! Settings of a long-running command: a flag overrides its FAIRLEAD_… variable, which overrides the file (`--config`,
//! TOML, the flags' names), which overrides the default.

use anyhow::Context as _;
use fairlead_proto::token::JoinToken;
use serde::de::DeserializeOwned;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

/// Reads a settings file; an unknown or mistyped setting is an error that names it.
///
/// # Errors
/// The file can't be read or understood.
pub fn read<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let text =
        std::fs::read_to_string(path).with_context(|| format!("can't read the configuration {}", path.display()))?;
    toml::from_str(&text).with_context(|| {
        let hint = if is_by_variable(path) { " (FAIRLEAD_CONFIG names it; --config FILE overrides that)" } else { "" };
        format!("the configuration {} is not valid{hint}", path.display())
    })
}

/// FAIRLEAD_CONFIG names the file. On an administrator's host that is often a client's.
fn is_by_variable(path: &Path) -> bool {
    std::env::var_os("FAIRLEAD_CONFIG").is_some_and(|name| name == path.as_os_str())
}

/// Reads the settings of what runs on this host, for a command that is about it: the file that was named for it, else `usual`, which
/// its unit names, if that is there.
///
/// # Errors
/// As [`read`].
pub fn of_running<T: DeserializeOwned + Default>(named: Option<&Path>, usual: &Path) -> anyhow::Result<T> {
    match named {
        Some(path) if !is_by_variable(path) => read(path),
        Some(path) => read(path).or_else(|_| of_running(None, usual)),
        None if usual.exists() => read(usual),
        None => Ok(T::default()),
    }
}

/// "n1=host:7401,n2=…" as names and addresses.
///
/// # Errors
/// What is wrong with it, and with which part.
pub fn initial_cluster(text: &str) -> anyhow::Result<Vec<(String, String)>> {
    let mut members: Vec<(String, String)> = Vec::new();
    for part in text.split(',').map(str::trim).filter(|part| !part.is_empty()) {
        let (name, address) =
            part.split_once('=').with_context(|| format!("--initial-cluster: {part:?} is not name=host:port"))?;
        let port =
            address.rsplit_once(':').and_then(|(host, port)| (!host.is_empty()).then_some(port)?.parse::<u16>().ok());
        anyhow::ensure!(!name.is_empty() && port.is_some(), "--initial-cluster: {part:?} is not name=host:port");
        anyhow::ensure!(!members.iter().any(|(other, _)| other == name), "--initial-cluster names {name:?} twice");
        anyhow::ensure!(!members.iter().any(|(_, other)| other == address), "--initial-cluster gives {address} twice");
        members.push((name.to_owned(), address.to_owned()));
    }
    anyhow::ensure!(!members.is_empty(), "--initial-cluster is empty");
    Ok(members)
}

/// A join token, itself or in a file. The file may be gone: it is needed once, and better not kept.
///
/// # Errors
/// The file can't be read, or it is no token. A token is never repeated.
pub fn token((text, file): (Option<&str>, Option<&Path>)) -> anyhow::Result<Option<JoinToken>> {
    let text = match (text, file) {
        (Some(text), _) => text.to_owned(),
        (None, Some(file)) => match std::fs::read_to_string(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                tracing::info!(file = %file.display(), "no token there: none is needed by who has joined");
                return Ok(None);
            }
            read => read.with_context(|| format!("can't read {}", file.display()))?,
        },
        (None, None) => return Ok(None),
    };
    Ok(Some(text.parse::<JoinToken>()?))
}

/// "90s", "720h".
///
/// # Errors
/// It is no duration of a second or more.
pub fn duration(text: &str) -> anyhow::Result<Duration> {
    let length = crate::client::parse_duration(text).map_err(|why| anyhow::anyhow!("{why}"))?;
    anyhow::ensure!(length >= Duration::from_secs(1), "{text:?} is less than a second");
    Ok(length)
}

/// "30000-32767" as first and last port.
///
/// # Errors
/// Not such a range.
pub fn node_port_range(text: &str) -> anyhow::Result<(u16, u16)> {
    let range =
        text.split_once('-').and_then(|(first, last)| Some((first.trim().parse().ok()?, last.trim().parse().ok()?)));
    let (first, last) =
        range.with_context(|| format!("--node-port-range: {text:?} is not FIRST-LAST, such as 30000-32767"))?;
    anyhow::ensure!(first > 0 && first <= last, "--node-port-range: {text:?} is empty");
    Ok((first, last))
}

/// "10.0.0.11" or "10.0.0.11,fd00::11" as addresses of a node.
///
/// # Errors
/// Neither one address nor two of different families.
pub fn node_ips(text: &str) -> anyhow::Result<(IpAddr, Option<IpAddr>)> {
    let wrong = || format!("--node-ip: {text:?} is neither an IP address nor two of different families");
    let (first, other) = text.split_once(',').map_or((text, None), |(first, other)| (first, Some(other)));
    let first: IpAddr = first.parse().with_context(wrong)?;
    let other: Option<IpAddr> = other.map(str::parse).transpose().with_context(wrong)?;
    anyhow::ensure!(other.is_none_or(|other| other.is_ipv4() != first.is_ipv4()), wrong());
    Ok((first, other))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn initial_cluster_says_which_part_is_wrong() {
        assert_eq!(initial_cluster("n1=a:1, n2=b:2").unwrap().len(), 2);
        for (text, says) in [
            ("", "empty"),
            ("n1", "n1"),
            ("n1=a", "name=host:port"),
            ("n1=a:1,n1=b:2", "twice"),
            ("n1=a:1,n2=a:1", "twice"),
            ("n1=a:70000", "host:port"),
        ] {
            let error = initial_cluster(text).unwrap_err().to_string();
            assert!(error.contains(says), "{text:?}: {error}");
        }
    }

    #[test]
    fn a_command_about_what_runs_here_reads_its_units_file() {
        let dir = tempfile::tempdir().unwrap();
        let (named, usual) = (dir.path().join("named"), dir.path().join("usual"));
        let of = |named: Option<&Path>| of_running::<toml::Table>(named, &usual).map(|table| table.len());
        assert_eq!(of(None).unwrap(), 0);
        std::fs::write(&usual, "a = 1\nb = 2").unwrap();
        std::fs::write(&named, "a = 1").unwrap();
        assert_eq!((of(None).unwrap(), of(Some(&named)).unwrap()), (2, 1));
        std::fs::write(&named, "clusters:\n- {}").unwrap();
        assert!(of(Some(&named)).is_err(), "what was said isn't passed over");
    }

    #[test]
    fn a_tokens_file_may_be_gone_but_not_wrong() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("token");
        assert!(token((None, Some(&file))).unwrap().is_none());
        std::fs::write(&file, "no token").unwrap();
        assert!(token((None, Some(&file))).is_err());
        assert!(token((None, Some(dir.path()))).unwrap_err().to_string().contains("can't read"));
    }

    #[test]
    fn a_node_has_an_address_of_each_family_at_most() {
        let [four, six] = ["10.0.0.11", "fd00::11"].map(|text| text.parse::<IpAddr>().unwrap());
        assert_eq!(node_ips("10.0.0.11").unwrap(), (four, None));
        assert_eq!(node_ips("fd00::11,10.0.0.11").unwrap(), (six, Some(four)));
        for text in ["", "n1", "10.0.0.11,", "10.0.0.11,10.0.0.12", "10.0.0.11,fd00::11,fd00::12"] {
            assert!(node_ips(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn node_port_range_is_first_to_last() {
        assert_eq!(node_port_range("30000-32767").unwrap(), (30_000, 32_767));
        for text in ["", "30000", "0-5", "9-3", "a-b", "1-70000"] {
            assert!(node_port_range(text).is_err(), "{text:?}");
        }
    }
}
