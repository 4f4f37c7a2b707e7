//! The objects that are built for each request instead of being stored: ServiceCIDRs, ReplicaSets, the kinds that are
//! always empty, and the node leases that accompany the stored Leases.

use crate::api::authz::Verb;
use crate::api::history;
use crate::api::list::ListItem;
use crate::kube::failure::Failure;
use crate::kube::read::{LazyItems, SyntheticList, object_response};
use crate::kube::request::{QueryOptions, Target};
use crate::kube::response::ApiResponse;
use crate::kube::{RestApi, leases, replica_sets, service_cidrs};
use crate::pki::Identity;
use crate::runtime::time::now_ms;
use fairlead_kube::accept::ResponseFormat;
use fairlead_kube::kinds;
use fairlead_kube::table::TableKind;
use fairlead_proto::model::Key;
use fairlead_proto::v1::Kind;
use serde_json::Value;

/// Returns the table that displays a synthetic resource.
pub(super) fn table_kind(resource: &kinds::Kind) -> TableKind {
    match resource.plural {
        "leases" => TableKind::Lease,
        replica_sets::PLURAL => TableKind::ReplicaSet,
        "servicecidrs" => TableKind::ServiceCidr,
        _ => TableKind::Generic,
    }
}

/// Returns the key that a caller must be allowed to read in order to see the synthetic objects of `target`, or `None` if
/// every authenticated caller may see them.
pub(super) fn authorization_key(target: &Target) -> Option<Key> {
    match target.resource {
        // Clients list these to find the schema of any kind, also for a user whose roles are all in namespaces.
        resource if resource.plural == "customresourcedefinitions" => None,
        resource if resource.namespaced && resource.stored().is_none() => {
            Some(Key::new(Kind::Deployment, &target.namespace, ""))
        }
        _ => Some(Key::new(Kind::Node, "", "")),
    }
}

impl RestApi {
    fn authorize_synthetic(&self, identity: &Identity, target: &Target) -> Result<(), Failure> {
        authorization_key(target).map_or(Ok(()), |key| Ok(self.objects.authorize(identity, Verb::Read, &key)?))
    }

    /// Builds the synthetic objects of the target's resource, without applying selectors.
    pub(super) async fn synthesize(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
    ) -> Result<SyntheticList<LazyItems>, Failure> {
        self.authorize_synthetic(identity, target)?;
        let snapshot = self.snapshot(query).await?;
        let (revision, table) = (snapshot.state.revision(), table_kind(target.resource));
        let items: LazyItems = match table {
            TableKind::Lease => {
                let nodes = self.nodes.overview().await.nodes;
                Box::new(leases::synthesize(&snapshot, &nodes, now_ms()).items.into_iter())
            }
            TableKind::ServiceCidr => Box::new(service_cidrs::synthesize(&snapshot).items.into_iter()),
            TableKind::ReplicaSet => {
                let since = history::hidden_through(&snapshot, identity, &target.namespace);
                let stored = snapshot.state.list_stored_after(Kind::Deployment, &target.namespace, None);
                let stored: Vec<ListItem> = stored.map(|(_, stored)| stored.into()).collect();
                let deployments = stored.into_iter().map(|item| item.object());
                let visible = deployments.filter(move |deployment| deployment.metadata().revision > since);
                Box::new(visible.map(|deployment| replica_sets::synthesize(&deployment)))
            }
            _ => Box::new(std::iter::empty()),
        };
        Ok(SyntheticList { items, revision, table })
    }

    /// Returns the node leases that a request selects. There are none for other resources and namespaces, or for a
    /// caller who cannot read Nodes.
    pub(super) async fn node_leases(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
    ) -> Result<Vec<Value>, Failure> {
        if target.resource.plural != Kind::Lease.plural()
            || !["", leases::NAMESPACE].contains(&target.namespace.as_str())
            || self.authorize_synthetic(identity, target).is_err()
        {
            return Ok(Vec::new());
        }
        let items = self.list_synthetic(identity, target, query).await?.items;
        Ok(items.filter(|item| target.name.is_empty() || item["metadata"]["name"] == target.name).collect())
    }

    /// Like [`Self::get`], but also finds node leases.
    pub(super) async fn get_with_node_leases(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
        format: ResponseFormat,
    ) -> Result<ApiResponse, Failure> {
        match self.node_leases(identity, target, query).await?.first() {
            Some(lease) => Ok(object_response(lease, target, format, query)),
            None => self.get(identity, target, query, format).await,
        }
    }
}
