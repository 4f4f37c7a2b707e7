//! Asks the servers what the caller may see, and notices when that changes.

use super::Link;
use crate::client::failure::Failure;
use crate::client::model::scope::Permissions;
use fairlead_proto::convert::is_dns1123_label;
use futures::future::try_join_all;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::timeout;

/// How often the permissions are fetched again, to notice new roles. A removed role ends its watches at once.
const RECHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Link<'_> {
    /// Fetches the caller's permissions. With `-n`, even a cluster-wide role watches only the named namespaces.
    pub(super) async fn fetch_permissions(&self) -> Result<Permissions, Failure> {
        let cluster = self.server.can_i("read", "").await?.allowed;
        if cluster && self.global.namespace.as_deref().is_none_or(str::is_empty) {
            return Ok(Permissions { cluster, all_namespaces: true, ..Permissions::default() });
        }
        let mut names: BTreeSet<String> = self.shared.model().scope.requested.iter().cloned().collect();
        names.insert(self.session.namespace.clone());
        let check = async |name: String| {
            if !is_dns1123_label(&name) {
                let reason = format!("{name:?} is not a valid namespace name");
                return Ok((name, Err(reason)));
            }
            let response = self.server.can_i("read", &name).await?;
            Ok::<_, Failure>((name, if response.allowed { Ok(()) } else { Err(response.reason) }))
        };
        let namespaces = try_join_all(names.into_iter().map(check)).await?.into_iter().collect();
        Ok(Permissions { cluster, all_namespaces: false, namespaces })
    }

    /// Keeps the model's permissions current, and returns when they need other watches than `current`.
    pub(super) async fn wait_for_other_permissions(&self, mut current: Permissions) -> Result<(), Failure> {
        let mut changes = self.shared.subscribe();
        loop {
            let has_request = |(): &()| self.shared.model().scope.requested.iter().any(|name| !current.covers(name));
            let _ = timeout(RECHECK_INTERVAL, changes.wait_for(has_request)).await;
            let permissions = self.fetch_permissions().await?;
            if (permissions.cluster, permissions.watched()) != (current.cluster, current.watched()) {
                return Ok(());
            }
            current = permissions;
            self.shared.update(|model| model.scope.permissions = Some(current.clone()));
        }
    }
}
