//! Tracks the API sockets of container engines, and merges the scans of several sockets into one state per engine.
//!
//! A pod's annotations name only the engine, not the socket. Containers behind any socket but the engine's first
//! therefore have the origin `NAME@SCOPE`, which keeps origins unique. An unreadable socket affects only its own pods.

use crate::plan::published::PublishedPort;
use crate::pods::workload::desired::{SourceSnapshot, SourceState};
use fairlead_proto::model::workload::Source;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// The sources that are container engines.
pub const ENGINES: [Source; 2] = [Source::Podman, Source::Docker];
pub(super) const PODMAN_SOCKET: &str = "/run/podman/podman.sock";
/// The default socket paths.
const DEFAULT_SOCKETS: [&str; 2] = [PODMAN_SOCKET, "/run/docker.sock"];
/// Limit on the number of sockets.
const MAX_SOCKETS: usize = 32;

/// Selects the container engine sockets to scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Sockets {
    /// Container discovery is disabled.
    Off,
    /// Uses the default sockets that exist.
    #[default]
    Auto,
    /// Uses these sockets.
    At(Vec<PathBuf>),
}

/// One API socket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Socket {
    /// The engine behind it.
    pub source: Source,
    /// The socket's path, with symlinks resolved.
    pub path: PathBuf,
    /// Empty for the engine's first socket, otherwise the path as configured.
    pub scope: String,
}

impl Socket {
    /// Returns the origin of a container behind this socket.
    #[must_use]
    pub fn origin(&self, container: &str) -> String {
        if self.scope.is_empty() { container.to_owned() } else { format!("{container}@{}", self.scope) }
    }
}

/// Returns the [`Socket::scope`] in a container's origin. Container names cannot contain `@`.
#[must_use]
pub fn scope_of(origin: &str) -> &str {
    origin.split_once('@').map_or("", |(_, scope)| scope)
}

/// Every socket with its scan state.
#[derive(Debug)]
pub struct Engines(Vec<(Socket, SourceState)>);

impl Engines {
    /// Resolves the configured sockets and removes duplicates. A socket whose file name contains `docker`, after
    /// resolving symlinks, is Docker's; any other is Podman's.
    ///
    /// # Errors
    /// Returns an error if there are too many sockets.
    pub fn new(sockets: &Sockets) -> Result<Self, String> {
        let paths = match sockets {
            Sockets::Off => Vec::new(),
            Sockets::Auto => DEFAULT_SOCKETS.map(PathBuf::from).to_vec(),
            Sockets::At(paths) => paths.clone(),
        };
        if paths.len() > MAX_SOCKETS {
            return Err(format!("--container-socket lists {} sockets; the limit is {MAX_SOCKETS}", paths.len()));
        }
        let mut engines = Self(Vec::new());
        for configured in paths {
            let path = configured.canonicalize().unwrap_or_else(|_| configured.clone());
            if engines.sockets().any(|socket| socket.path == path) {
                continue;
            }
            let is_docker = path.file_name().is_some_and(|name| name.to_string_lossy().contains("docker"));
            let source = if is_docker { Source::Docker } else { Source::Podman };
            let is_first = engines.for_engine(source).next().is_none();
            let scope = if is_first { String::new() } else { configured.display().to_string() };
            engines.0.push((Socket { source, path, scope }, SourceState::pending(0, *sockets != Sockets::Auto)));
        }
        Ok(engines)
    }

    /// Returns the sockets.
    pub fn sockets(&self) -> impl Iterator<Item = &Socket> {
        self.0.iter().map(|(socket, _)| socket)
    }

    /// Returns the scan state of each socket.
    pub fn states(&self) -> impl Iterator<Item = &SourceState> {
        self.0.iter().map(|(_, state)| state)
    }

    /// Returns the scan state of one socket.
    pub fn state_mut(&mut self, source: Source, scope: &str) -> Option<&mut SourceState> {
        self.0.iter_mut().find(|(socket, _)| socket.source == source && socket.scope == scope).map(|(_, state)| state)
    }

    fn for_engine(&self, source: Source) -> impl Iterator<Item = &(Socket, SourceState)> {
        self.0.iter().filter(move |(socket, _)| socket.source == source)
    }

    /// Merges the scan states of an engine's sockets.
    #[must_use]
    pub fn merged(&self, source: Source, now_ms: u64) -> SourceState {
        let sockets: Vec<_> = self.for_engine(source).collect();
        match sockets[..] {
            [] => return SourceState::disabled(),
            [(_, only)] => return only.clone(),
            _ => {}
        }
        let mut merged = SourceSnapshot::default();
        for (socket, state) in sockets {
            if state.is_in_grace_period(now_ms) {
                merged.unreadable_scopes.insert(socket.scope.clone());
            }
            if let Some(error) = state.failure(now_ms) {
                merged.problems.push((String::new(), format!("can't be read: {error}")));
            }
            if let Some(snapshot) = state.valid_snapshot(now_ms).cloned() {
                merged.workloads.extend(snapshot.workloads);
                merged.problems.extend(snapshot.problems);
                merged.unknown.extend(snapshot.unknown);
                merged.alive.get_or_insert_default().extend(snapshot.alive.unwrap_or_default());
            }
        }
        SourceState { found: Some(merged), ..SourceState::default() }
    }

    /// Updates each engine's published ports, and returns whether any changed. An existing entry is kept while a socket
    /// that has not been scanned yet could be the engine's rootful one.
    pub fn update_published(&self, published: &mut BTreeMap<Source, Vec<PublishedPort>>, now_ms: u64) -> bool {
        let mut changed = false;
        for source in ENGINES {
            let states = || self.for_engine(source).map(|(_, state)| state);
            let rootful: Vec<_> =
                states().filter_map(|state| state.valid_snapshot(now_ms)?.published.as_ref()).collect();
            if !rootful.is_empty() {
                let ports: Vec<PublishedPort> = rootful.into_iter().flatten().copied().collect();
                changed |= published.get(&source) != Some(&ports);
                published.insert(source, ports);
            } else if !states().any(|state| state.found.is_none() && state.is_in_grace_period(now_ms)) {
                changed |= published.remove(&source).is_some();
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::service::Protocol;
    use crate::pods::workload::desired::{AbsenceReason, UNREADABLE_GRACE_MS, desired_pods};
    use crate::pods::workload::replicas::Owners;

    const ROOTFUL: &str = "/nonexistent/podman.sock";
    const ROOTLESS: &str = "/nonexistent/1000/podman.sock";

    fn engines_at(paths: &[&str]) -> Engines {
        Engines::new(&Sockets::At(paths.iter().map(PathBuf::from).collect())).unwrap()
    }

    fn ports(host_port: u16) -> Vec<PublishedPort> {
        let container = ([10, 88, 0, 2], 80).into();
        vec![PublishedPort { protocol: Protocol::Tcp, host_address: None, host_port, container }]
    }

    #[test]
    fn deduplicates_sockets_and_scopes_later_ones() {
        let engines = engines_at(&[ROOTFUL, "/nonexistent/docker.sock", ROOTLESS, ROOTFUL]);
        let origins: Vec<_> = engines.sockets().map(|socket| (socket.source, socket.origin("web"))).collect();
        let scoped = format!("web@{ROOTLESS}");
        assert_eq!(scope_of(&scoped), ROOTLESS);
        assert_eq!(origins, [(Source::Podman, "web".into()), (Source::Docker, "web".into()), (Source::Podman, scoped)]);
        let dir = tempfile::tempdir().unwrap();
        let (podman, docker) = (dir.path().join("podman.sock"), dir.path().join("docker.sock"));
        std::fs::write(&podman, "").unwrap();
        std::os::unix::fs::symlink(&podman, &docker).unwrap();
        let linked = Engines::new(&Sockets::At(vec![docker, podman])).unwrap();
        assert_eq!(linked.sockets().map(|socket| socket.source).collect::<Vec<_>>(), [Source::Podman]);
        assert!(Engines::new(&Sockets::At(vec![ROOTFUL.into(); 33])).unwrap_err().contains("limit is 32"));
    }

    #[test]
    fn unreadable_socket_keeps_only_its_own_pods() {
        let mut engines = engines_at(&[ROOTFUL, ROOTLESS]);
        let empty = SourceSnapshot { alive: Some([].into()), ..SourceSnapshot::default() };
        engines.state_mut(Source::Podman, "").unwrap().record_scan(Ok(empty), 0);
        engines.state_mut(Source::Podman, ROOTLESS).unwrap().record_scan(Err("no socket".into()), 0);
        let reasons_at = |now| {
            let states = [(Source::Podman, engines.merged(Source::Podman, now))].into();
            let desired = desired_pods(&states, "n1", now, &Owners::default());
            assert_eq!(desired.problems[0].to_string(), "podman: can't be read: no socket");
            ["web".to_owned(), format!("web@{ROOTLESS}")].map(|origin| desired.absence_reason(Source::Podman, &origin))
        };
        assert_eq!(reasons_at(1), [AbsenceReason::Dead, AbsenceReason::Unknown]);
        assert_eq!(reasons_at(UNREADABLE_GRACE_MS), [AbsenceReason::Dead, AbsenceReason::Dead]);
    }

    #[test]
    fn saved_ports_stay_until_engine_is_scanned_disabled_or_expired() {
        let saved = BTreeMap::from([(Source::Podman, ports(1)), (Source::Docker, ports(2))]);
        let (mut engines, mut published) = (engines_at(&[ROOTFUL, ROOTLESS]), saved.clone());
        engines.state_mut(Source::Podman, "").unwrap().record_scan(Err("no socket".into()), 0);
        engines.state_mut(Source::Podman, ROOTLESS).unwrap().record_scan(Ok(SourceSnapshot::default()), 0);
        assert!(engines.update_published(&mut published, 1));
        assert_eq!(published, [(Source::Podman, ports(1))].into());
        let mut expired = saved;
        assert!(engines.update_published(&mut expired, UNREADABLE_GRACE_MS) && expired.is_empty());

        let snapshot = SourceSnapshot { published: Some(ports(3)), ..SourceSnapshot::default() };
        engines.state_mut(Source::Podman, "").unwrap().record_scan(Ok(snapshot), 2);
        assert!(engines.update_published(&mut published, 2));
        engines.state_mut(Source::Podman, "").unwrap().record_scan(Err("no socket".into()), 3);
        assert!(!engines.update_published(&mut published, UNREADABLE_GRACE_MS + 2));
        assert_eq!(published, [(Source::Podman, ports(3))].into());
        assert!(engines.update_published(&mut published, UNREADABLE_GRACE_MS + 3) && published.is_empty());
    }
}
