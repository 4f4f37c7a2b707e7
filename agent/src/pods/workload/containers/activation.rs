//! Detects a stopped Docker whose `docker.socket` still listens.
//!
//! A connection to that socket makes systemd start Docker again, so the agent must not open one.

use crate::pods::workload::systemd::{Bus, Systemd, SystemdError, UNIT_INTERFACE};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Mutex;

const SOCKET_INTERFACE: &str = "org.freedesktop.systemd1.Socket";
/// How long a request to the engine waits for systemd. After that, its previous answer counts.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(500);

/// The units that may stand behind one socket. They are named after its file, as `docker.socket` and `docker.service`.
pub(super) struct Activation {
    bus: Bus,
    path: PathBuf,
    name: String,
    systemd: Mutex<Option<Systemd>>,
    was_stopped: AtomicBool,
}

impl Activation {
    pub fn new(bus: Bus, path: &Path) -> Self {
        let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
        Self { bus, path: path.to_owned(), name, systemd: Mutex::default(), was_stopped: AtomicBool::new(false) }
    }

    pub fn service(&self) -> String {
        format!("{}.service", self.name)
    }

    /// Returns whether systemd listens at the socket for a service that is stopped or stopping.
    pub async fn is_stopped(&self) -> bool {
        if !self.path.exists() {
            return false;
        }
        match tokio::time::timeout(ANSWER_TIMEOUT, self.ask()).await {
            Ok(Ok(is_stopped)) => self.was_stopped.store(is_stopped, Ordering::Relaxed),
            Ok(Err(_)) => {
                // Without systemd, the engine must still be found. The next call connects again.
                *self.systemd.lock().await = None;
                self.was_stopped.store(false, Ordering::Relaxed);
            }
            Err(_) => {}
        }
        self.was_stopped.load(Ordering::Relaxed)
    }

    async fn ask(&self) -> Result<bool, SystemdError> {
        let systemd = {
            let mut connection = self.systemd.lock().await;
            match &*connection {
                Some(systemd) => systemd.clone(),
                None => connection.insert(Systemd::connect(&self.bus).await?).clone(),
            }
        };
        if is_up(&systemd, &self.service()).await? {
            return Ok(false);
        }
        let socket = format!("{}.socket", self.name);
        Ok(is_up(&systemd, &socket).await? && self.listens_here(&systemd, &socket).await?)
    }

    async fn listens_here(&self, systemd: &Systemd, socket: &str) -> Result<bool, SystemdError> {
        let Some(unit) = systemd.unit_path(socket).await? else { return Ok(false) };
        let Some(listeners) = systemd.property(&unit, (SOCKET_INTERFACE, "Listen")).await? else { return Ok(false) };
        // Each is a kind and an address, which may start with the link /var/run.
        let listeners = Vec::<(String, String)>::try_from(listeners)?;
        let own = self.path.canonicalize().ok();
        Ok(own.is_some() && listeners.iter().any(|(_, address)| Path::new(address).canonicalize().ok() == own))
    }
}

/// Returns whether a unit runs or is starting.
async fn is_up(systemd: &Systemd, name: &str) -> Result<bool, SystemdError> {
    let Some(unit) = systemd.unit_path(name).await? else { return Ok(false) };
    let Some(state) = systemd.property(&unit, (UNIT_INTERFACE, "ActiveState")).await? else { return Ok(false) };
    Ok(!matches!(String::try_from(state)?.as_str(), "inactive" | "deactivating" | "failed"))
}
