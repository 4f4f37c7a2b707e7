//! `check`, `why`, `status` and `get` on a host that is only a node, where root has no user's credentials.
//!
//! They read the view that the agent has saved and ask the agent itself, so they work without any server. `drain` and
//! `top` need one, and use the node's [`connection`].
//!
//! Invariant: they show nothing that the agent does not have or could not ask for.

pub mod check;
pub mod connection;
mod endpoints;
pub mod objects;
pub mod overview;
pub mod status;
pub mod why;

use crate::client::installation::installed::Installed;
use crate::client::installation::layout::{ADMIN_CONFIG, ADMIN_LINK};
use crate::options::GlobalOptions;
use crate::system::files;
use fairlead_agent::sync::local_diagnosis;
use fairlead_agent::view::store::{self, SavedState};
use fairlead_proto::internal::v1::LocalDiagnosis;
use fairlead_proto::model::DEFAULT_NAMESPACE;
use fairlead_proto::model::workload::internal::for_response;
use fairlead_proto::v1::{DataplaneQuery, InactiveWorkloads};
use std::io::ErrorKind;
use std::path::PathBuf;

/// This host's node.
pub struct LocalNode {
    pub name: String,
    /// The namespace that the command is about.
    pub namespace: String,
    pub saved: SavedState,
    state_dir: PathBuf,
}

impl LocalNode {
    /// Returns `None` if the command has a cluster to talk to, or if this host has no agent whose state it can read.
    pub fn open(global: &GlobalOptions) -> Option<Self> {
        let has_servers = global.server.iter().any(|server| !server.is_empty());
        let has_flags = has_servers || global.config.is_some() || global.token_file.is_some() || global.insecure;
        let is_server = files::is_present(ADMIN_LINK) || files::is_present(ADMIN_CONFIG);
        if has_flags || is_server || global.target().is_ok() {
            return None;
        }
        let agent = Installed::read().ok()?.agent;
        if !agent.has_joined() {
            return None;
        }
        let state_dir = agent.data_dir();
        // The agent replaces a state that it cannot read, so the commands still have something to report.
        let saved = store::read_state(&state_dir).unwrap_or_default();
        let namespace = global.namespace.clone().filter(|name| !name.is_empty());
        Some(Self {
            name: agent.name().ok()?,
            namespace: namespace.unwrap_or(DEFAULT_NAMESPACE.into()),
            saved,
            state_dir,
        })
    }

    /// Returns this node's units and containers that do not run. The error says why the agent does not respond.
    pub async fn inactive_workloads(&self) -> Result<InactiveWorkloads, String> {
        let response = self.ask(DataplaneQuery { only_ejections: true, ..DataplaneQuery::default() }).await?;
        let InactiveWorkloads { workloads, omitted } = response.inactive_workloads.unwrap_or_default();
        let now_ms = jiff::Timestamp::now().as_millisecond().unsigned_abs();
        let workloads = workloads.into_iter().map(|workload| for_response(workload, &self.name, false, now_ms));
        Ok(InactiveWorkloads { workloads: workloads.collect(), omitted })
    }

    /// Asks the agent. The error says why it does not respond.
    async fn ask(&self, query: DataplaneQuery) -> Result<LocalDiagnosis, String> {
        local_diagnosis::ask(&self.state_dir, &query).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => "the agent is not running, or has not been restarted since an upgrade".to_owned(),
            _ => format!("the agent does not respond: {error}"),
        })
    }
}
