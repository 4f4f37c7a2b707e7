//! Makes a drain's requests as a user, or as a node that has only its own certificate.
//!
//! The servers confine a node to itself. The checks here only give it a clearer error, before anything is changed.

use super::traffic::PodName;
use crate::client::Session;
use crate::client::failure::Failure;
use crate::client::fetch::Filter;
use crate::client::kinds::Resource;
use crate::client::local::LocalNode;
use crate::client::local::connection::NodeConnection;
use crate::options::GlobalOptions;
use fairlead_proto::model::Key;
use fairlead_proto::model::annotations::DRAIN;
use fairlead_proto::model::workload::WorkloadAnnotations;
use fairlead_proto::v1::{
    DataplaneRequest, DataplaneResponse, DeletePodRequest, DeleteRequest, Input, Kind, Object, Problem,
    SetOwnDrainRequest, UpdateRequest, WriteEffect, WriteOptions, input,
};
use fairlead_server::internal::drained_pods;

/// Who drains.
pub(super) enum Caller {
    User(Session),
    Node(NodeConnection),
}

impl Caller {
    /// Fails if the caller is a node, and `nodes` has another one.
    pub(super) fn new(global: &GlobalOptions, nodes: &[&str]) -> Result<Self, Failure> {
        let Some(local) = LocalNode::open(global) else { return global.session().map(Self::User) };
        if let Some(other) = nodes.iter().find(|name| **name != local.name) {
            return Err(Failure::local(format!(
                "this host is node {}, and may drain only itself; for node {other}, run this there or on a server",
                local.name
            )));
        }
        local.connect(global.request_timeout).map(Self::Node)
    }

    pub(super) fn session(&self) -> &Session {
        match self {
            Self::User(session) => session,
            Self::Node(node) => &node.session,
        }
    }

    pub(super) async fn get_object(&self, key: &Key) -> Result<Object, Failure> {
        match self {
            Self::User(session) => session.get_object(key).await,
            Self::Node(node) => find(&node.objects().await?, key, &node.name).cloned(),
        }
    }

    /// A node gets what concerns it, whatever the filter's selectors are.
    pub(super) async fn list_stored(&self, resource: &Resource, filter: &Filter) -> Result<Vec<Object>, Failure> {
        let mut objects = match self {
            Self::User(session) => return session.list_stored(resource, filter).await,
            Self::Node(node) => node.objects().await?,
        };
        let is_in_scope =
            |object: &Object| filter.namespace.is_empty() || object.metadata().namespace == filter.namespace;
        objects.retain(|object| object.object_kind() == resource.kind && is_in_scope(object));
        Ok(objects)
    }

    /// Writes a Node whose drain has been changed, and returns the revision at which that is in effect.
    pub(super) async fn update_node(&self, object: &Object) -> Result<u64, Failure> {
        match self {
            Self::User(session) => {
                let input = Some(Input { form: Some(input::Form::Object(object.clone())) });
                Ok(session
                    .servers
                    .update(UpdateRequest { input, options: Some(WriteOptions::default()) })
                    .await?
                    .revision)
            }
            Self::Node(node) => {
                let metadata = object.metadata();
                let request = SetOwnDrainRequest {
                    expect_revision: metadata.revision,
                    drained: metadata.annotations.contains_key(DRAIN),
                    returning_pods: drained_pods(metadata).iter().map(ToString::to_string).collect(),
                    ..SetOwnDrainRequest::default()
                };
                node.set_drain(request).await
            }
        }
    }

    /// Deletes a pod after `grace_seconds`, if it has the `uid` or that is empty. Returns the effect and its revision.
    ///
    /// A drained node leaves a pod unchanged that a user has created. The drain has taken it out of service anyway.
    pub(super) async fn delete_pod(
        &self,
        (namespace, name): &PodName,
        uid: &str,
        grace_seconds: i64,
    ) -> Result<(WriteEffect, u64), Failure> {
        let key = Key::new(Kind::Pod, namespace.as_str(), name.as_str());
        let node = match self {
            Self::Node(node) => node,
            Self::User(session) => {
                let (key, uid, grace_period_seconds) = (Some(key.to_wire()), uid.to_owned(), Some(grace_seconds));
                let request = DeleteRequest { key, uid, grace_period_seconds, ..DeleteRequest::default() };
                let response = session.servers.delete(request).await?;
                return Ok((response.effect(), response.revision));
            }
        };
        let objects = node.objects().await?;
        let pod = find(&objects, &key, &node.name)?.metadata();
        let own_node = find(&objects, &Key::new(Kind::Node, "", node.name.as_str()), &node.name)?.metadata();
        if WorkloadAnnotations::parse(&pod.annotations).is_none() && own_node.annotations.contains_key(DRAIN) {
            return Ok((WriteEffect::Unchanged, own_node.revision));
        }
        let request = DeletePodRequest {
            namespace: namespace.clone(),
            name: name.clone(),
            uid: if uid.is_empty() { pod.uid.clone() } else { uid.to_owned() },
            grace_period_seconds: grace_seconds,
            ..DeletePodRequest::default()
        };
        Ok((WriteEffect::Terminating, node.delete_pod(request).await?))
    }

    pub(super) async fn count_connections(&self, request: DataplaneRequest) -> Result<DataplaneResponse, Failure> {
        match self {
            Self::User(session) => session.servers.dataplane(request).await,
            Self::Node(node) => node.open_connections(request.open_connections).await,
        }
    }
}

/// Finds an object among those that concern `node`.
fn find<'a>(objects: &'a [Object], key: &Key, node: &str) -> Result<&'a Object, Failure> {
    objects.iter().find(|object| object.key() == *key).ok_or_else(|| {
        let message = format!("{key} is not on node {node}; for another node's pod, run this there or on a server");
        Failure::Server(Box::new(Problem { reason: "NotFound".into(), message, ..Problem::default() }))
    })
}
