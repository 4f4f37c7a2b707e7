//! Requests to the Kubernetes REST API. Responses are not parsed, so that the client takes little CPU from the servers.

use crate::raw_grpc::Connection;
use anyhow::{Context as _, bail, ensure};
use bytes::Bytes;
use fairlead_proto::tls::Credentials;
use h2::RecvStream;

const WATCHES_PER_CONNECTION: usize = 100;

/// The servers, and how to authenticate to them.
pub struct Api {
    pub servers: Vec<String>,
    pub credentials: Option<Credentials>,
}

impl Api {
    /// Opens connection number `index`. Consecutive connections go to different servers.
    pub async fn connect(&self, index: usize) -> anyhow::Result<Connection> {
        Connection::open_as(&self.servers[index % self.servers.len()], self.credentials.as_ref()).await
    }
}

/// One request from standard input. The body of a `PATCH` is a JSON merge patch.
#[derive(serde::Deserialize)]
pub struct Request {
    method: String,
    path: String,
    #[serde(default)]
    pub body: String,
}

/// Reads standard input, which has one JSON array of requests per line.
pub fn read_lines() -> anyhow::Result<Vec<Vec<Request>>> {
    std::io::stdin().lines().map(|line| Ok(serde_json::from_str(&line?)?)).collect()
}

impl Request {
    /// Returns the body of a successful response.
    async fn send(&self, connection: &mut Connection, body: String) -> anyhow::Result<RecvStream> {
        let content_type = if self.method == "PATCH" { "application/merge-patch+json" } else { "application/json" };
        let head = http::Request::builder()
            .method(self.method.as_str())
            .header(http::header::CONTENT_TYPE, http::HeaderValue::from_static(content_type))
            .header(http::header::ACCEPT, http::HeaderValue::from_static("application/json"));
        let (head, response) = connection.request(head, &self.path, body.into()).await?.into_parts();
        if !head.status.is_success() {
            bail!("{} {}: {}: {}", self.method, self.path, head.status, read_to_end(response).await?);
        }
        Ok(response)
    }

    /// Sends this request with `body`, and returns the `resourceVersion` of the object in the response.
    pub async fn write_with(&self, connection: &mut Connection, body: String) -> anyhow::Result<u64> {
        let object = read_to_end(self.send(connection, body).await?).await?;
        let version = object.split_once(r#""resourceVersion":""#).and_then(|(_, rest)| rest.split_once('"'));
        Ok(version.with_context(|| format!("{}: no resourceVersion in {object}", self.path))?.0.parse()?)
    }

    /// Like [`Self::write_with`], with the request's own body.
    pub async fn write(&self, connection: &mut Connection) -> anyhow::Result<u64> {
        self.write_with(connection, self.body.clone()).await
    }
}

async fn next_chunk(stream: &mut RecvStream) -> anyhow::Result<Option<Bytes>> {
    let chunk = stream.data().await.transpose()?;
    stream.flow_control().release_capacity(chunk.as_ref().map_or(0, Bytes::len))?;
    Ok(chunk)
}

async fn read_to_end(mut stream: RecvStream) -> anyhow::Result<String> {
    let mut body = Vec::new();
    while let Some(chunk) = next_chunk(&mut stream).await? {
        body.extend_from_slice(&chunk);
    }
    Ok(String::from_utf8(body)?)
}

/// Keeps watches open. It returns only with an error, when one of them ends.
pub async fn watch(api: &Api, requests: impl Iterator<Item = Request>) -> anyhow::Result<()> {
    let requests: Vec<Request> = requests.collect();
    ensure!(!requests.is_empty(), "no watches");
    let mut connections = Vec::new();
    for index in 0..requests.len().div_ceil(WATCHES_PER_CONNECTION).max(api.servers.len()) {
        connections.push(api.connect(index).await?);
    }
    let mut watches = tokio::task::JoinSet::new();
    for (request, mut connection) in requests.iter().zip(connections.iter().cloned().cycle()) {
        let mut events = request.send(&mut connection, String::new()).await?;
        watches.spawn(async move {
            while next_chunk(&mut events).await?.is_some() {}
            anyhow::Ok(())
        });
    }
    println!("ready");
    bail!("a watch has ended: {:?}", watches.join_next().await)
}
