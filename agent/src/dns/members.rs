//! The members that the zone stream names, saved in the file `dns-members`.
//!
//! The agent and the standby share the file, so each starts with what the other learned while it was not running.

use crate::cluster::view::records::{push_record, read_optional, take_record};
use crate::config::Config;
use crate::sync::certificate::NodeCertificate;
use crate::sync::merge_servers;
use fairlead_proto::fs::AtomicFile;
use fairlead_proto::hangs;
use fairlead_proto::simulation::spawn_blocking;
use fairlead_proto::v1::ZoneSettings;
use fairlead_server_dns::Role;
use prost::Message as _;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

/// The start of the file, with the version of its format.
const MAGIC: &[u8] = b"fairlead dns members 1\n";
const FILE: &str = "dns-members";
/// The time between two attempts to save the members, while they fail.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Passes the members on to the node's list of servers, and saves them.
pub(super) struct Members {
    /// Holds the node's list of servers, besides the certificate with which it connects to them.
    pub certificate: Arc<NodeCertificate>,
    /// The servers of the agent's configuration.
    configured: Vec<String>,
    /// The file that is written and then renamed.
    temporary: PathBuf,
    /// What the file should hold. Only the cluster ID and the members are set.
    latest: watch::Sender<ZoneSettings>,
    /// What the file held at the start.
    saved: ZoneSettings,
}

impl Members {
    /// Adds the saved members of the cluster to the certificate's servers. Blocks.
    pub fn load(config: &Config, role: Role, cluster_id: &str, certificate: Arc<NodeCertificate>) -> Self {
        // Another cluster's members are ignored.
        let saved = read_file(&config.state_dir).filter(|saved| saved.cluster_id == cluster_id).unwrap_or_default();
        certificate.set_servers(merge_servers(&certificate.servers(), &saved.members));
        certificate.set_dns_members(saved.members.clone());
        // Both processes may write at the same time, so each has its own temporary file.
        let writer = if role == Role::Agent { "agent" } else { "standby" };
        let temporary = config.state_dir.join(format!("{FILE}.{writer}.tmp"));
        let latest = watch::Sender::new(saved.clone());
        Self { certificate, configured: config.servers.clone(), temporary, latest, saved }
    }

    /// Adopts the members that a server has sent. An older server sends none.
    pub fn learn(&self, settings: &ZoneSettings) {
        if settings.members.is_empty() {
            return;
        }
        self.certificate.set_servers(merge_servers(&self.configured, &settings.members));
        self.certificate.set_dns_members(settings.members.clone());
        self.latest.send_replace(ZoneSettings {
            cluster_id: settings.cluster_id.clone(),
            members: settings.members.clone(),
            ..ZoneSettings::default()
        });
    }

    /// Returns a task that saves each change for as long as `self` exists, so that a slow disk delays no answer.
    pub fn saver(&self) -> impl Future<Output = ()> + use<> {
        save_changes(self.latest.subscribe(), self.saved.clone(), self.temporary.clone())
    }
}

/// Writes the file whenever `latest` differs from what is `saved`, until the channel closes.
async fn save_changes(mut latest: watch::Receiver<ZoneSettings>, mut saved: ZoneSettings, temporary: PathBuf) {
    // Only the first of a series of failures is logged.
    let mut has_failed = false;
    while let Ok(next) = latest.wait_for(|latest| *latest != saved).await.map(|next| next.clone()) {
        let path = temporary.clone();
        let content = next.clone();
        let written = spawn_blocking(move || write_file(&path, &content)).await;
        match written.unwrap_or_else(|error| Err(io::Error::other(error))) {
            Ok(()) => {
                saved = next;
                has_failed = false;
            }
            Err(error) => {
                if !has_failed {
                    tracing::error!(%error, "failed to save the members for DNS; will retry");
                }
                has_failed = true;
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
    }
}

/// Returns the addresses of the servers that the agent with this state directory last knew as the cluster's members.
#[must_use]
pub fn saved_members(state_dir: &Path) -> Vec<String> {
    read_file(state_dir).unwrap_or_default().members
}

/// Returns the file's content, or `None` if it is missing or damaged. The servers can resend it.
fn read_file(directory: &Path) -> Option<ZoneSettings> {
    let path = directory.join(FILE);
    let bytes = match read_optional(&path) {
        Ok(bytes) => bytes?,
        Err(error) => {
            tracing::warn!(path = %path.display(), %error, "failed to read the saved members for DNS");
            return None;
        }
    };
    let record = bytes.strip_prefix(MAGIC).and_then(|mut rest| take_record(&mut rest));
    let settings = record.and_then(|record| ZoneSettings::decode(record).ok());
    if settings.is_none() {
        tracing::warn!(path = %path.display(), "the saved members for DNS are damaged");
    }
    settings
}

/// Replaces the file atomically, by way of `temporary` in the same directory. Blocks.
fn write_file(temporary: &Path, content: &ZoneSettings) -> io::Result<()> {
    let mut bytes = MAGIC.to_vec();
    push_record(&mut bytes, &content.encode_to_vec());
    let _call = hangs::track("saving the members for DNS");
    let new = AtomicFile::with_content(temporary.to_owned(), 0o666, &bytes)?;
    new.commit(&temporary.with_file_name(FILE))?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_file_counts_as_missing() {
        let directory = tempfile::tempdir().unwrap();
        assert_eq!(read_file(directory.path()), None);
        let content = ZoneSettings { cluster_id: "c1".into(), members: vec!["a:1".into()], ..ZoneSettings::default() };
        write_file(&directory.path().join("temporary"), &content).unwrap();
        assert_eq!(read_file(directory.path()), Some(content));
        let bytes = std::fs::read(directory.path().join(FILE)).unwrap();
        std::fs::write(directory.path().join(FILE), &bytes[..bytes.len() - 1]).unwrap();
        assert_eq!(read_file(directory.path()), None);
    }
}
