//! The backup that `init` starts a cluster from.

use super::installed::has_joined;
use super::layout::SERVER;
use super::plan::Plan;
use anyhow::Context as _;
use fairlead_server::storage::backup::{self, SavedCluster};
use fairlead_server::storage::encryption::Identities;
use futures::future::join_all;
use serde::{Deserialize, Serialize};
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How far a restore raises the revision, unless `--bump-revision` is given.
pub const DEFAULT_REVISION_BUMP: u64 = 1_000_000_000;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A backup file, and the files with the keys that open it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Restore {
    pub file: PathBuf,
    identities: Vec<PathBuf>,
}

impl Restore {
    /// The paths are made absolute, because the command may be repeated in another directory.
    pub fn new(file: &Path, identities: &[PathBuf]) -> anyhow::Result<Self> {
        let identities = identities.iter().map(std::path::absolute).collect::<Result<_, _>>()?;
        Ok(Self { file: std::path::absolute(file)?, identities })
    }

    /// Verifies the backup.
    pub fn read(&self) -> anyhow::Result<SavedCluster> {
        let cluster = SavedCluster::from_backup(&self.file, &Identities::load(&self.identities)?);
        cluster.with_context(|| format!("failed to read the backup {}, so nothing was changed", self.file.display()))
    }

    /// Fills the server's data directory, unless an interrupted run has.
    pub async fn run(&self, plan: &Plan) -> anyhow::Result<()> {
        let directory = Path::new(SERVER.data_dir);
        if backup::read_restore_id(directory)?.is_some() {
            return Ok(());
        }
        let (identities, members) = (Identities::load(&self.identities)?, [(plan.name.clone(), plan.peer_address())]);
        backup::restore_data_dir_with(&self.file, &identities, directory, &plan.name, &members, DEFAULT_REVISION_BUMP)
            .await?;
        Ok(())
    }
}

/// Fails if most servers of a backup's cluster are running. A second cluster would announce the same addresses.
pub async fn require_cluster_down(saved: &SavedCluster) -> anyhow::Result<()> {
    let responds = async |(name, address): &(String, String)| {
        let connection = tokio::time::timeout(CONNECT_TIMEOUT, tokio::net::TcpStream::connect(address.as_str())).await;
        matches!(connection, Ok(Ok(_))).then(|| name.clone())
    };
    let running: Vec<String> = join_all(saved.members.iter().map(responds)).await.into_iter().flatten().collect();
    anyhow::ensure!(
        running.len() * 2 <= saved.members.len(),
        "the backup's cluster is still running on {}, so nothing was changed; to test the backup beside it, pass --trial; to \
         replace it, first run `systemctl stop {}` on its servers",
        running.join(", "),
        SERVER.unit
    );
    Ok(())
}

/// Returns the cluster that `snapshot restore` has put into the server's data directory, if no server has run there.
pub fn find_restored() -> anyhow::Result<Option<SavedCluster>> {
    if has_joined(&SERVER) {
        return Ok(None);
    }
    let cluster = SavedCluster::from_data_dir(Path::new(SERVER.data_dir));
    cluster.with_context(|| format!("failed to read the restored data in {}", SERVER.data_dir))
}
