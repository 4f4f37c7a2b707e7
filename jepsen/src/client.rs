//! A gRPC client for the workloads that classifies each call as successful, definitely rejected, or of unknown outcome.

use crate::cluster::Cluster;
use crate::cluster::POD_PORT;
use crate::history::{Answer, Value};
use crate::hosts::Host;
use crate::hosts::pod_address;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{
    CreateRequest, DeleteRequest, GetRequest, Input, IntOrString, Kind, ListRequest, Object, ObjectKey, ObjectMeta,
    ObjectResponse, Problem, RequestId, Service, ServicePort, ServiceSpec, UpdateRequest, WriteOptions, input,
    int_or_string,
};
use prost::Message as _;
use std::sync::Arc;
use std::time::Duration;
use tonic::transport::Channel;
use tonic::{Code, Status};

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::client::*;

/// The annotation that holds a register's value or a list.
pub const VALUE_ANNOTATION: &str = "jepsen/value";
/// Timeout for one call, and separately for connecting.
pub const CALL_TIMEOUT: Duration = Duration::from_millis(3_000);

/// A client of one server at a time. It connects on first use and reconnects after a transport failure.
pub struct Client {
    /// The server that receives the calls.
    pub host: Host,
    cluster: Arc<Cluster>,
    channel: Option<ObjectsClient<Channel>>,
}

/// How a call failed.
#[derive(Debug)]
pub enum CallError {
    /// The call definitely had no effect. Holds the reason.
    Refused(String),
    /// The call may or may not have taken effect. Holds the reason.
    Unknown(String),
}

impl From<CallError> for Answer {
    fn from(failure: CallError) -> Self {
        match failure {
            CallError::Refused(reason) => Self::Refused(reason),
            CallError::Unknown(reason) => Self::Unknown(reason),
        }
    }
}

/// Classifies a gRPC error. A status without a [`Problem`] comes from a broken connection or from something other than
/// the API, so its outcome is unknown.
fn classify_status(status: &Status) -> CallError {
    let problem = decode_problem(status);
    let describe = || format!("{:?}: {}", status.code(), status.message());
    match &problem {
        Some(problem) if problem.unknown_outcome => CallError::Unknown(describe()),
        Some(problem) if problem.reason == "Conflict" => CallError::Refused("conflict".to_owned()),
        Some(problem) => CallError::Refused(format!("{}: {}", problem.reason, problem.message)),
        None => CallError::Unknown(describe()),
    }
}

/// Decodes the API's [`Problem`] from the status details, if present.
fn decode_problem(status: &Status) -> Option<Problem> {
    Problem::decode(status.details()).ok().filter(|problem| !problem.reason.is_empty())
}

impl Client {
    /// Creates a client for `host` without connecting.
    #[must_use]
    pub fn new(cluster: &Arc<Cluster>, host: Host) -> Self {
        Self { host, cluster: cluster.clone(), channel: None }
    }

    /// Sends further calls to `host`, dropping the connection if that is a different server.
    pub fn switch_server(&mut self, host: Host) {
        if self.host != host {
            (self.host, self.channel) = (host, None);
        }
    }

    async fn call<T>(
        &mut self,
        call: impl AsyncFnOnce(&mut ObjectsClient<Channel>) -> Result<tonic::Response<T>, Status>,
    ) -> Result<T, CallError> {
        let mut channel = match self.channel.take() {
            Some(channel) => channel,
            None => {
                let channel = tokio::time::timeout(CALL_TIMEOUT, self.cluster.dial(self.host)).await;
                let channel = channel.map_err(|_| CallError::Refused("timed out connecting".to_owned()))?;
                let channel = channel.map_err(|error| CallError::Refused(format!("failed to connect: {error:#}")))?;
                ObjectsClient::new(channel).max_decoding_message_size(64 << 20)
            }
        };
        match tokio::time::timeout(CALL_TIMEOUT, call(&mut channel)).await {
            Ok(Ok(response)) => {
                self.channel = Some(channel);
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                let failure = classify_status(&status);
                // Reuse the connection only if the error shows that the server is reachable and available.
                if !status.details().is_empty() && status.code() != Code::Unavailable {
                    self.channel = Some(channel);
                }
                Err(failure)
            }
            Err(_) => Err(CallError::Unknown("request timed out".to_owned())),
        }
    }

    /// Reads one Service linearizably, and returns it with the revision of the read.
    ///
    /// # Errors
    /// Always [`CallError::Refused`], because a failed read has no effect.
    pub async fn get(&mut self, namespaced_name: (&str, &str)) -> Result<(Option<Object>, u64), CallError> {
        self.get_object(Kind::Service, namespaced_name).await
    }

    /// Like [`Client::get`], for any kind.
    pub(crate) async fn get_object(
        &mut self,
        kind: Kind,
        namespaced_name: (&str, &str),
    ) -> Result<(Option<Object>, u64), CallError> {
        let request = GetRequest { key: Some(object_key(kind, namespaced_name)), ..GetRequest::default() };
        match self.call(async |client| client.get(request).await).await {
            Ok(ObjectResponse { object, revision, .. }) => Ok((object, revision)),
            Err(CallError::Refused(reason) | CallError::Unknown(reason)) => Err(CallError::Refused(reason)),
        }
    }

    /// Lists all objects of a kind in a namespace, and returns them with the revision of the read.
    ///
    /// # Errors
    /// Always [`CallError::Refused`], because a failed read has no effect.
    pub async fn list_objects(&mut self, kind: Kind, namespace: &str) -> Result<(Vec<Object>, u64), CallError> {
        let request = ListRequest { kind: kind as i32, namespace: namespace.to_owned(), ..ListRequest::default() };
        match self.call(async |client| client.list(request).await).await {
            Ok(response) => Ok((response.items, response.revision)),
            Err(CallError::Refused(reason) | CallError::Unknown(reason)) => Err(CallError::Refused(reason)),
        }
    }

    /// Creates an object.
    ///
    /// # Errors
    /// Fails if the write was rejected or its outcome is unknown.
    pub async fn create(&mut self, object: Object, id: Option<RequestId>) -> Result<ObjectResponse, CallError> {
        let request = CreateRequest { input: Some(typed_input(object)), options: Some(write_options(id)) };
        self.call(async |client| client.create(request).await).await
    }

    /// Replaces an object. If its metadata has a revision, the write is conditional on that revision being current.
    ///
    /// # Errors
    /// Fails if the write was rejected or its outcome is unknown.
    pub async fn update(&mut self, object: Object, id: Option<RequestId>) -> Result<ObjectResponse, CallError> {
        let request = UpdateRequest { input: Some(typed_input(object)), options: Some(write_options(id)) };
        self.call(async |client| client.update(request).await).await
    }

    /// Replaces an object's status.
    pub(crate) async fn update_status(&mut self, object: Object) -> Result<ObjectResponse, CallError> {
        let options = WriteOptions { status: true, ..WriteOptions::default() };
        let request = UpdateRequest { input: Some(typed_input(object)), options: Some(options) };
        self.call(async |client| client.update(request).await).await
    }

    /// Deletes a Service.
    ///
    /// # Errors
    /// Fails if the write was rejected or its outcome is unknown.
    pub async fn delete(
        &mut self,
        namespaced_name: (&str, &str),
        id: Option<RequestId>,
    ) -> Result<ObjectResponse, CallError> {
        self.delete_object(Kind::Service, namespaced_name, id).await
    }

    /// Like [`Client::delete`], for any kind.
    pub(crate) async fn delete_object(
        &mut self,
        kind: Kind,
        namespaced_name: (&str, &str),
        id: Option<RequestId>,
    ) -> Result<ObjectResponse, CallError> {
        let request = DeleteRequest {
            key: Some(object_key(kind, namespaced_name)),
            options: Some(write_options(id)),
            ..DeleteRequest::default()
        };
        self.call(async |client| client.delete(request).await).await
    }
}

fn object_key(kind: Kind, (namespace, name): (&str, &str)) -> ObjectKey {
    ObjectKey { kind: kind as i32, namespace: namespace.to_owned(), name: name.to_owned() }
}

fn typed_input(object: Object) -> Input {
    Input { form: Some(input::Form::Object(object)) }
}

fn write_options(request_id: Option<RequestId>) -> WriteOptions {
    WriteOptions { request_id, ..WriteOptions::default() }
}

/// Builds a Service with one port and `value` in its [`VALUE_ANNOTATION`]. A headless Service uses no ClusterIP.
#[must_use]
pub fn build_service(namespace: &str, name: &str, value: &str, headless: bool) -> Service {
    let metadata = ObjectMeta {
        name: name.to_owned(),
        namespace: namespace.to_owned(),
        annotations: [(VALUE_ANNOTATION.to_owned(), value.to_owned())].into(),
        ..ObjectMeta::default()
    };
    let target = IntOrString { value: Some(int_or_string::Value::Int(8080)) };
    let port = ServicePort { port: 80, target_port: Some(target), ..ServicePort::default() };
    let cluster_ip = if headless { "None" } else { "" }.to_owned();
    let spec = ServiceSpec { ports: vec![port], cluster_ip, ..ServiceSpec::default() };
    Service { metadata: Some(metadata), spec: Some(spec), ..Service::default() }
}

/// Parses the register value in an object's [`VALUE_ANNOTATION`].
#[must_use]
pub fn register_value(object: &Object) -> Option<Value> {
    object.metadata().annotations.get(VALUE_ANNOTATION)?.parse().ok()
}

/// Parses the comma-separated list in an object's [`VALUE_ANNOTATION`].
#[must_use]
pub fn list_values(object: &Object) -> Vec<Value> {
    let text = object.metadata().annotations.get(VALUE_ANNOTATION).map_or("", String::as_str);
    text.split(',').filter_map(|value| value.parse().ok()).collect()
}

/// Returns the name of an app's pod on a node. Each replacement (generation) gets a new name.
pub(crate) fn pod_name(app: &str, agent: u8, generation: u8) -> String {
    if generation == 0 { format!("{app}-{agent}") } else { format!("{app}-{agent}-{generation}") }
}

/// Returns the manifest of an app's pod on a node.
pub(crate) fn pod_manifest(app: &str, agent: u8, generation: u8) -> String {
    let (name, address) = (pod_name(app, agent, generation), pod_address(agent, generation));
    format!(
        r#"{{"apiVersion":"v1","kind":"Pod","metadata":{{"name":"{name}","labels":{{"app":"{app}"}}}},"spec":{{"nodeName":"a{agent}","containers":[{{"name":"{app}","image":"{app}","ports":[{{"containerPort":{POD_PORT}}}]}}]}},"status":{{"podIP":"{address}"}}}}"#
    )
}
