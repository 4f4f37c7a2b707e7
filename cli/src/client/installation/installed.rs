//! Reads the settings with which systemd starts this host's daemons, however they were set up.

use super::layout::{AGENT, Daemon, SERVER, WORKLOADS_DIR};
use crate::options::{read_small_file, settings_file};
use crate::system::files;
use anyhow::Context as _;
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The settings of one daemon.
pub struct Settings {
    pub daemon: &'static Daemon,
    pub file: Map<String, Value>,
    /// The `FAIRLEAD_*` variables of its environment file, by the names of their flags.
    pub environment: BTreeMap<String, String>,
}

impl Settings {
    fn read(daemon: &'static Daemon) -> anyhow::Result<Self> {
        let read = |path: &str| match read_small_file(Path::new(path)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(String::new()),
            result => result.with_context(|| format!("failed to read {path}")),
        };
        let file = settings_file::parse(&read(daemon.config)?);
        let file = file.with_context(|| format!("the configuration file {} is not valid", daemon.config))?;
        Ok(Self { daemon, file, environment: parse_environment(&read(daemon.environment)?) })
    }

    /// Returns a setting as its flag would take it.
    pub fn get(&self, key: &str) -> Option<String> {
        let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        self.environment.get(key).cloned().or_else(|| match self.file.get(key)? {
            Value::Array(items) => Some(items.iter().map(text).collect::<Vec<_>>().join(",")),
            other => Some(text(other)),
        })
    }

    /// Returns a setting that is a path, or `None` if it is empty. systemd starts the daemons in the root directory.
    pub fn path(&self, key: &str) -> Option<PathBuf> {
        self.get(key).filter(|path| !path.is_empty()).map(|path| Path::new("/").join(path))
    }

    pub fn data_dir(&self) -> PathBuf {
        self.path(self.daemon.data_dir_setting).unwrap_or_else(|| self.daemon.data_dir.into())
    }

    pub fn workloads_dir(&self) -> PathBuf {
        self.path("workloads-dir").unwrap_or_else(|| WORKLOADS_DIR.into())
    }

    pub fn notify_file(&self) -> PathBuf {
        self.path("notify-file").unwrap_or_else(|| crate::notify::settings::DEFAULT_FILE.into())
    }

    pub fn has_data(&self) -> bool {
        !files::entries(self.data_dir()).is_empty()
    }

    pub fn is_insecure(&self) -> bool {
        self.get("insecure")
            .is_some_and(|value| !["", "0", "f", "false", "n", "no", "off"].contains(&&*value.to_lowercase()))
    }

    /// Returns whether the daemon has been part of a cluster.
    pub fn has_joined(&self) -> bool {
        if self.is_insecure() { self.has_data() } else { self.data_dir().join(self.daemon.certificate).exists() }
    }

    pub fn name(&self) -> anyhow::Result<String> {
        self.get(self.daemon.name_setting).map_or_else(crate::options::host_name, Ok)
    }
}

/// The settings of both daemons.
pub struct Installed {
    pub server: Settings,
    pub agent: Settings,
}

impl Installed {
    pub fn read() -> anyhow::Result<Self> {
        Ok(Self { server: Settings::read(&SERVER)?, agent: Settings::read(&AGENT)? })
    }

    pub fn both(&self) -> [&Settings; 2] {
        [&self.server, &self.agent]
    }
}

fn parse_environment(text: &str) -> BTreeMap<String, String> {
    let variables = text.lines().filter_map(|line| line.trim().strip_prefix("FAIRLEAD_")?.split_once('='));
    let flag = |name: &str| name.trim().to_ascii_lowercase().replace('_', "-");
    variables.map(|(name, value)| (flag(name), value.trim().trim_matches(['"', '\'']).to_owned())).collect()
}

/// Returns whether the daemon has its certificate.
pub fn has_joined(daemon: &Daemon) -> bool {
    Path::new(daemon.data_dir).join(daemon.certificate).exists()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_environment_file_overrides_the_configuration() {
        let file = settings_file::parse("server = \"a:1, b:2\"\nstate-dir = \"/a\"\ninsecure = true").unwrap();
        let environment = parse_environment("#FAIRLEAD_SERVER=c:3\r\n FAIRLEAD_STATE_DIR=\"/srv/b c\"\r\nOTEL_X=1\n");
        let settings = Settings { daemon: &AGENT, file, environment };
        assert_eq!(settings.get("server").unwrap(), "a:1,b:2");
        assert_eq!(settings.data_dir(), Path::new("/srv/b c"));
        assert!(settings.is_insecure() && settings.environment.len() == 1);
    }

    #[test]
    fn the_data_directory_is_the_one_that_the_daemon_uses() {
        for (text, expected) in [
            ("FAIRLEAD_STATE_DIR=", AGENT.data_dir),
            ("FAIRLEAD_STATE_DIR=srv/agent", "/srv/agent"),
            ("FAIRLEAD_DATA_DIR=/srv/server", AGENT.data_dir),
        ] {
            let settings = Settings { daemon: &AGENT, file: Map::new(), environment: parse_environment(text) };
            assert_eq!(settings.data_dir(), Path::new(expected), "{text}");
        }
    }
}
