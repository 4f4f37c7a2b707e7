//! Lists and watches the large Service's EndpointSlices through the Kubernetes API, as kube-proxy does.

use super::{Backends, NAMESPACE, SERVICE, backend};
use crate::client::CALL_TIMEOUT;
use crate::cluster::{Cluster, HTTPS_PORT};
use crate::hosts::Host;
use anyhow::{Context as _, ensure};
use serde_json::Value;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::Pin;
use tonic::body::Body;
use tonic::codegen::{Body as _, Bytes, Service as _, http};

/// Maximum size of a list, or of one watch event.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

/// The EndpointSlices according to one list and the watch events after it.
#[derive(Clone, Debug, Default)]
pub(super) struct Slices {
    /// The revision at which a watch resumes.
    pub(super) revision: u64,
    by_name: BTreeMap<String, Backends>,
}

/// The error for a watch whose revision is no longer in the history. The watcher must list again.
#[derive(Debug)]
pub(super) struct Expired;

impl std::fmt::Display for Expired {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("the revision has expired")
    }
}

impl std::error::Error for Expired {}

impl Slices {
    /// Returns the endpoints of all slices, including any that are in more than one.
    pub(super) fn backends(&self) -> Backends {
        self.by_name.values().flatten().copied().collect()
    }

    fn insert(&mut self, slice: &Value) -> anyhow::Result<()> {
        let mut backends = Vec::new();
        for endpoint in slice["endpoints"].as_array().into_iter().flatten() {
            let addresses = endpoint["addresses"].as_array().into_iter().flatten();
            let ready = endpoint["conditions"]["ready"] == true;
            backends.extend(addresses.map(|address| backend(address.as_str().unwrap_or_default(), ready)));
        }
        self.by_name.insert(name_of(slice)?.to_owned(), backends);
        Ok(())
    }

    fn apply(&mut self, event: &Value) -> anyhow::Result<()> {
        let object = &event["object"];
        match event["type"].as_str() {
            Some("ADDED" | "MODIFIED") => self.insert(object)?,
            Some("DELETED") => drop(self.by_name.remove(name_of(object)?)),
            Some("BOOKMARK") => {}
            _ if object["code"] == 410 => return Err(Expired.into()),
            _ => anyhow::bail!("unexpected event {event}"),
        }
        self.revision = revision_of(object)?;
        Ok(())
    }
}

fn name_of(slice: &Value) -> anyhow::Result<&str> {
    slice["metadata"]["name"].as_str().context("the slice has no name")
}

fn revision_of(object: &Value) -> anyhow::Result<u64> {
    Ok(object["metadata"]["resourceVersion"].as_str().context("the object has no resourceVersion")?.parse()?)
}

/// Lists the slices.
pub(super) async fn list(cluster: &Cluster, host: Host) -> anyhow::Result<Slices> {
    let read = async {
        let (mut body, mut text) = (get(cluster, host, "").await?, Vec::new());
        while read_more(&mut body, &mut text).await? {}
        anyhow::Ok(serde_json::from_slice::<Value>(&text)?)
    };
    let list = tokio::time::timeout(CALL_TIMEOUT, read).await??;
    let mut slices = Slices { revision: revision_of(&list)?, ..Slices::default() };
    list["items"].as_array().into_iter().flatten().try_for_each(|slice| slices.insert(slice))?;
    Ok(slices)
}

/// Applies the events after the revision of `slices` until the stream ends, and calls `changed` after each.
pub(super) async fn watch(
    cluster: &Cluster,
    host: Host,
    slices: &mut Slices,
    changed: impl Fn(&Slices),
) -> anyhow::Result<()> {
    let query = format!("&watch=true&allowWatchBookmarks=true&resourceVersion={}", slices.revision);
    let (mut body, mut text) = (get(cluster, host, &query).await?, Vec::new());
    while read_more(&mut body, &mut text).await? {
        while let Some(end) = text.iter().position(|byte| *byte == b'\n') {
            slices.apply(&serde_json::from_slice(text.drain(..=end).as_slice())?)?;
            changed(slices);
        }
    }
    Ok(())
}

/// Requests the slices. A gRPC channel is an HTTP/2 connection, and has the cluster's TLS settings. With TLS,
/// connecting takes a second, because the transport waits for the server to speak first and this port does not.
async fn get(cluster: &Cluster, host: Host, query: &str) -> anyhow::Result<Body> {
    let path = format!("/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices");
    let uri = format!("{path}?labelSelector=kubernetes.io%2Fservice-name%3D{SERVICE}{query}");
    let request = http::Request::get(uri).body(Body::empty())?;
    let mut channel = cluster.dial_port(host, HTTPS_PORT, CALL_TIMEOUT).await?;
    poll_fn(|context| channel.poll_ready(context)).await?;
    let response = channel.call(request).await?;
    ensure!(response.status() != http::StatusCode::GONE, Expired);
    ensure!(response.status().is_success(), "HTTP status {}", response.status());
    Ok(response.into_body())
}

/// Appends the next part of the body to `text`. Returns `false` at its end.
async fn read_more(body: &mut Body, text: &mut Vec<u8>) -> anyhow::Result<bool> {
    let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await else { return Ok(false) };
    let data: Bytes = frame?.into_data().unwrap_or_default();
    text.extend_from_slice(&data);
    ensure!(text.len() <= MAX_MESSAGE_BYTES, "a message is larger than {MAX_MESSAGE_BYTES} bytes");
    Ok(true)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn event(kind: &str, name: &str, revision: u64, address: &str) -> Value {
        let metadata = json!({"name": name, "resourceVersion": revision.to_string()});
        let endpoints = json!([{"addresses": [address], "conditions": {"ready": true}}]);
        json!({"type": kind, "object": {"metadata": metadata, "endpoints": endpoints}})
    }

    #[test]
    fn endpoint_counts_twice_until_its_old_slice_is_deleted() {
        let (mut slices, moved) = (Slices::default(), backend("10.245.0.1", true));
        slices.apply(&event("ADDED", "a", 1, "10.245.0.1")).unwrap();
        slices.apply(&event("ADDED", "b", 2, "10.245.0.2")).unwrap();
        slices.apply(&event("MODIFIED", "b", 3, "10.245.0.1")).unwrap();
        assert_eq!(slices.backends(), [moved, moved]);
        slices.apply(&event("DELETED", "a", 4, "10.245.0.1")).unwrap();
        assert_eq!((slices.backends(), slices.revision), (vec![moved], 4));
    }

    #[test]
    fn only_expiry_makes_the_watcher_list_again() {
        let error = |code| Slices::default().apply(&json!({"type": "ERROR", "object": {"code": code}})).unwrap_err();
        assert!(error(410).is::<Expired>() && !error(500).is::<Expired>());
    }
}
