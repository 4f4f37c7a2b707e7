//! Creates the sample Pod and Service of `fairlead dev`, and waits until they carry traffic.

use super::{DevArgs, DevDataplane, NAME};
use fairlead_agent::plan::internal::EndpointState;
use fairlead_proto::v1::cluster_client::ClusterClient;
use fairlead_proto::v1::objects_client::ObjectsClient;
use fairlead_proto::v1::{ApplyRequest, DeleteRequest, Input, WaitProgrammedRequest, WriteOptions, input};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// Applies the echo Pod and Service, unless `--empty` is set, and waits until the node is programmed. Returns the
/// Service's ClusterIP.
pub(super) async fn create_echo_service(args: &DevArgs, dataplane: &DevDataplane) -> anyhow::Result<Option<String>> {
    let endpoint = format!("http://{}", args.listen_grpc);
    let mut objects = ObjectsClient::connect(endpoint.clone()).await?;
    let mut cluster = ClusterClient::connect(endpoint).await?;
    let mut vip = None;
    if !args.empty {
        for manifest in echo_manifests(dataplane) {
            let input = Input { form: Some(input::Form::ManifestJson(manifest.to_string())) };
            let request = ApplyRequest { input: Some(input), options: Some(WriteOptions::default()) };
            let mut response = retry(|| objects.clone().apply_once(request.clone())).await;
            // An earlier run may have left the pod with another port, which is immutable.
            if manifest["kind"] == "Pod" && response.is_err() && delete_echo_pod(&mut objects).await.is_ok() {
                response = retry(|| objects.clone().apply_once(request.clone())).await;
            }
            let response = response?;
            if let Some(service) = response.object.as_ref().and_then(|object| object.as_service()) {
                vip = service.spec.as_ref().map(|spec| spec.cluster_ip.clone());
            }
        }
    }
    let deadline = Instant::now() + Duration::from_secs(10);
    while Instant::now() < deadline {
        // Readiness is read first, so that the current revision, which 0 selects, includes it.
        let endpoint_ready = args.empty || endpoint_is_ready(&mut objects).await?;
        let request = WaitProgrammedRequest { revision: 0, timeout_ms: 10_000 };
        let response = cluster.wait_programmed(request).await?.into_inner();
        if response.programmed && response.nodes > 0 && endpoint_ready {
            return Ok(vip);
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    anyhow::bail!("the echo Service was not programmed within 10 s; run `fairlead status` for details")
}

async fn delete_echo_pod(objects: &mut ObjectsClient<tonic::transport::Channel>) -> Result<(), tonic::Status> {
    let key = fairlead_proto::model::Key::new(fairlead_proto::v1::Kind::Pod, "default", "echo").to_wire();
    let request = DeleteRequest { key: Some(key), grace_period_seconds: Some(0), ..DeleteRequest::default() };
    objects.delete(request).await.map(drop)
}

async fn endpoint_is_ready(objects: &mut ObjectsClient<tonic::transport::Channel>) -> anyhow::Result<bool> {
    let key = fairlead_proto::model::Key::new(fairlead_proto::v1::Kind::Endpoints, "default", "echo").to_wire();
    let request = fairlead_proto::v1::GetRequest { key: Some(key), ..Default::default() };
    let object = objects.get(request).await?.into_inner().object.unwrap_or_default();
    let mut endpoints = object.as_endpoints().into_iter().flat_map(|record| &record.endpoints);
    Ok(endpoints.any(|endpoint| EndpointState::of(endpoint).is_ready()))
}

/// An apply call that consumes the client, so that a retry closure can return its future.
trait ApplyOnce {
    /// Sends one apply request.
    async fn apply_once(self, request: ApplyRequest) -> Result<fairlead_proto::v1::ObjectResponse, tonic::Status>;
}

impl ApplyOnce for ObjectsClient<tonic::transport::Channel> {
    async fn apply_once(mut self, request: ApplyRequest) -> Result<fairlead_proto::v1::ObjectResponse, tonic::Status> {
        self.apply(request).await.map(tonic::Response::into_inner)
    }
}

/// Retries `attempt` for up to 10 s, because the single member may still be electing itself. Invalid arguments are not
/// retried.
async fn retry<T, F: Future<Output = Result<T, tonic::Status>>>(attempt: impl Fn() -> F) -> anyhow::Result<T> {
    let deadline = Instant::now() + Duration::from_secs(10);
    loop {
        match attempt().await {
            Ok(value) => return Ok(value),
            Err(status) if status.code() == tonic::Code::InvalidArgument || Instant::now() > deadline => {
                return Err(status.into());
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
    }
}

fn echo_manifests(dataplane: &DevDataplane) -> [serde_json::Value; 2] {
    let port = dataplane.echo.first().map_or(0, SocketAddr::port);
    let ips: Vec<String> = dataplane.echo.iter().map(|address| address.ip().to_string()).collect();
    let families = if ips.len() > 1 { "PreferDualStack" } else { "SingleStack" };
    [
        serde_json::json!({
            "apiVersion": "v1", "kind": "Pod",
            "metadata": {"name": "echo", "namespace": "default", "labels": {"app": "echo"}},
            "spec": {
                "nodeName": NAME,
                "containers": [{
                    "name": "echo", "image": "built-in", "ports": [{"name": "http", "containerPort": port}],
                    "readinessProbe": {"httpGet": {"path": "/", "port": port}, "periodSeconds": 1}
                }]
            },
            "status": {"podIP": ips.first(), "podIPs": ips.iter().map(|ip| serde_json::json!({"ip": ip})).collect::<Vec<_>>()}
        }),
        serde_json::json!({
            "apiVersion": "v1", "kind": "Service",
            "metadata": {"name": "echo", "namespace": "default"},
            "spec": {"selector": {"app": "echo"}, "ipFamilyPolicy": families, "ports": [{"name": "http", "port": 80, "targetPort": port}]}
        }),
    ]
}
