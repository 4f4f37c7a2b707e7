//! The objects that are built for each request instead of being stored: ServiceCIDRs, ReplicaSets, the kinds that are
//! always empty, and the node leases that accompany the stored Leases.

use crate::api::authz::Verb;
use crate::api::history;
use crate::kube::failure::Failure;
use crate::kube::read::{SyntheticList, item_format_for, now_seconds, object_response};
use crate::kube::request::{QueryOptions, Target};
use crate::kube::response::ApiResponse;
use crate::kube::{RestApi, leases, render_cache, replica_sets, service_cidrs};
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
        "replicasets" => TableKind::ReplicaSet,
        "servicecidrs" => TableKind::ServiceCidr,
        _ => TableKind::Generic,
    }
}

/// Returns the key that a caller must be allowed to read in order to see the synthetic objects of `target`.
pub(super) fn authorization_key(target: &Target) -> Key {
    if target.resource.namespaced && target.resource.stored().is_none() {
        Key::new(Kind::Deployment, &target.namespace, "")
    } else {
        Key::new(Kind::Node, "", "")
    }
}

impl RestApi {
    /// Builds the synthetic objects of the target's resource, without applying selectors.
    pub(super) async fn synthesize(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
    ) -> Result<SyntheticList, Failure> {
        self.objects.authorize(identity, Verb::Read, &authorization_key(target))?;
        let snapshot = self.snapshot(query).await?;
        let (revision, table) = (snapshot.state.revision(), table_kind(target.resource));
        let items = match table {
            TableKind::Lease => return Ok(leases::synthesize(&snapshot, &self.nodes.overview().await.nodes, now_ms())),
            TableKind::ServiceCidr => return Ok(service_cidrs::synthesize(&snapshot)),
            TableKind::ReplicaSet => {
                let since = history::hidden_through(&snapshot, identity, &target.namespace);
                let deployments = snapshot.state.list(Kind::Deployment, &target.namespace);
                let visible = deployments.filter(|deployment| deployment.metadata().revision > since);
                visible.map(|deployment| replica_sets::synthesize(&deployment)).collect()
            }
            _ => Vec::new(),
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
            || self.objects.authorize(identity, Verb::Read, &authorization_key(target)).is_err()
        {
            return Ok(Vec::new());
        }
        let mut items = self.list_synthetic(identity, target, query).await?.items;
        items.retain(|item| target.name.is_empty() || item["metadata"]["name"] == target.name);
        Ok(items)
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

    /// Like [`Self::list`], but adds the node leases to the last page.
    pub(super) async fn list_with_node_leases(
        &self,
        identity: &Identity,
        target: &Target,
        query: &QueryOptions,
        format: ResponseFormat,
    ) -> Result<ApiResponse, Failure> {
        let response = self.list(identity, target, query, format).await?;
        let node_leases = self.node_leases(identity, target, query).await?;
        if node_leases.is_empty() {
            return Ok(response);
        }
        let mut page: Value = serde_json::from_slice(&response.body).unwrap_or_default();
        let is_last = page["metadata"]["continue"].is_null();
        let field = if matches!(format, ResponseFormat::Table { .. }) { "rows" } else { "items" };
        let (true, Some(Value::Array(items))) = (is_last, page.get_mut(field)) else { return Ok(response) };
        let item_format = item_format_for(format, query.include, now_seconds());
        let serialized = node_leases.iter().map(|lease| render_cache::serialize(TableKind::Lease, item_format, lease));
        items.extend(serialized.filter_map(|item| serde_json::from_slice::<Value>(&item).ok()));
        Ok(ApiResponse::json(&page))
    }
}
