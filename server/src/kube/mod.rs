//! The Kubernetes REST API, served from the same state as the gRPC API. kubectl, client-go and tools built on them work
//! unmodified against any server. This module only translates: admission, authorization, auditing and revisions are
//! implemented in `api`.
//!
//! A request is parsed (`request`), its effective identity is resolved (`impersonate`), and it is dispatched to `read`,
//! `watch`, `write`, `delete`, `review` or `document`, which builds an [`ApiResponse`]. The supporting modules are
//! pure: `view` (maps resources to stored objects), `table`, `accept`, `patch`, `fields` (server-side apply),
//! `openapi`, `discovery` and `protobuf`.

pub mod answer;
pub mod body;
pub mod failure;
pub mod render_cache;
pub mod request;
pub mod view;

mod delete;
mod derived;
mod document;
mod impersonate;
mod leases;
mod ranges;
mod read;
mod review;
mod watch;
mod write;

use crate::api::admit;
use crate::api::bearer::{Bearers, Until};
use crate::api::inflight_limit::{Busy, Held, Place};
use crate::api::objects::ObjectsService;
use crate::api::status;
use crate::cluster::Nodes;
use crate::kube::answer::Answer;
use crate::kube::failure::Failure;
use crate::kube::render_cache::Rendered;
use crate::kube::request::{Asked, Path, Target};
use crate::kube::write::Writing;
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::transport::listener::Caller;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, HeaderValue, Method, Response, header};
use axum::{Extension, Router};
use fairlead_kube::accept::{Endpoint, Wanted};
use fairlead_kube::{accept, fields, patch};
use fairlead_proto::manifest::Noted;
use futures::StreamExt as _;
use http_body::Frame;
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio_util::sync::CancellationToken;
use tonic::Code;

/// Time limit for receiving a request body.
const BODY_WITHIN: Duration = Duration::from_secs(30);
/// Time limit for draining a request body that the handler did not read.
const REST_WITHIN: Duration = Duration::from_secs(5);
/// An oversized body is read and discarded up to this multiple of the size limit.
const DROPPED: usize = 16;

/// The Kubernetes REST API of one server.
pub struct Kube {
    objects: ObjectsService,
    consensus: Consensus,
    nodes: Arc<Nodes>,
    rendered: Arc<Rendered>,
    busy: Arc<Busy>,
    bearers: Bearers,
    /// Cancelled to end all watches.
    cancel: CancellationToken,
}

impl Kube {
    /// Creates the REST API on top of the given services. Cancelling `cancel` ends its watches.
    #[must_use]
    pub fn new(
        objects: ObjectsService,
        (consensus, nodes): (Consensus, Arc<Nodes>),
        cancel: CancellationToken,
    ) -> Self {
        let busy: Arc<Busy> = Arc::default();
        let bearers = Bearers::new(consensus.clone(), busy.clone());
        Self { objects, consensus, nodes, rendered: Arc::default(), busy, bearers, cancel }
    }

    /// Returns the router for everything under `/api`, `/apis`, `/openapi` and `/version`. Unknown paths get
    /// Kubernetes' 404 `Status`.
    pub fn router(self) -> Router {
        Router::new().fallback(serve).with_state(Arc::new(self))
    }
}

async fn serve(
    State(kube): State<Arc<Kube>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Response<Body> {
    let begun = Instant::now();
    let (mut head, body) = request.into_parts();
    let body = Unread(Some(body));
    let who = kube.bearers.identify(&caller.identity, &mut head.headers).await;
    let headers = head.headers.clone();
    let done = match who {
        Ok(who) => match kube.busy.place(&who, head.method == Method::GET) {
            Some(place) => kube.answer(&who, (&head, body)).await.map(|(verb, reply)| (verb, reply, place)),
            None => Err(too_many()),
        },
        Err(refused) if refused.code() == Code::Unauthenticated => Err(Failure::unauthorized()),
        Err(unknown) => Err(unknown.into()),
    };
    let done = match done {
        Ok((verb, Reply::Answer(answer), place)) => {
            held(answer, &headers, place).await.map(|response| (verb, response))
        }
        Ok((verb, Reply::Stream(response), _)) => Ok((verb, response)),
        Err(failure) => Err(failure),
    };
    let (verb, mut response) = done.unwrap_or_else(|failure| ("other", refused(failure, &headers)));
    if is_deprecated(head.uri.path()) {
        response.headers_mut().append(header::WARNING, HeaderValue::from_static(ENDPOINTS_DEPRECATED));
    }
    let code = response.status().as_u16().to_string();
    metrics::counter!("fairlead_kube_requests_total", "verb" => verb, "code" => code).increment(1);
    metrics::histogram!("fairlead_kube_request_seconds", "verb" => verb).record(begun.elapsed().as_secs_f64());
    response
}

fn too_many() -> Failure {
    Failure::new(429, "TooManyRequests", "too many requests, please try again later").retry_after(1)
}

fn refused(failure: Failure, headers: &HeaderMap) -> Response<Body> {
    let wait = failure.details.get("retryAfterSeconds").and_then(Value::as_u64);
    let mut response = Answer::from(failure).response(headers);
    if let Some(seconds) = wait {
        response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
    }
    response
}

/// Builds the HTTP response for a client that sent `headers`, and counts its body against the in-flight limit until the
/// client has read it. Fails with 429 if too many response bytes are already waiting to be read.
async fn held(answer: Answer, headers: &HeaderMap, mut place: Place) -> Result<Response<Body>, Failure> {
    if !place.weigh(answer.body.len()) {
        return Err(too_many());
    }
    let response = if answer.is_long() {
        // Compression is slow, so keep it off the async worker threads.
        let headers = headers.clone();
        let compressed = tokio::task::spawn_blocking(move || answer.response(&headers)).await;
        compressed.map_err(|error| Failure::new(500, "InternalError", error.to_string()))?
    } else {
        answer.response(headers)
    };
    Ok(response.map(|body| Body::new(Held::new(body, place))))
}

/// The deprecation warning that kube-apiserver sends for v1 Endpoints (KEP-4974).
const ENDPOINTS_DEPRECATED: &str =
    "299 - \"v1 Endpoints is deprecated in v1.33+; use discovery.k8s.io/v1 EndpointSlice\"";

fn is_deprecated(path: &str) -> bool {
    matches!(request::path(path), Ok(Path::Objects(target)) if target.resource.kind == "Endpoints")
}

/// A handler's result: a complete response or a watch stream.
enum Reply {
    Answer(Answer),
    Stream(Response<Body>),
}

impl Kube {
    async fn answer(
        &self,
        who: &Identity,
        (head, body): (&axum::http::request::Parts, Unread),
    ) -> Result<(&'static str, Reply), Failure> {
        let path = request::path(head.uri.path())?;
        let asked = request::query(&head.method, head.uri.query().unwrap_or_default())?;
        if *who == Identity::Anonymous && head.uri.path() != "/version" {
            return Err(Failure::unauthorized());
        }
        let accepted = text(&head.headers, header::ACCEPT);
        let target = match path {
            Path::Document(segments) => {
                if head.method != Method::GET && head.method != Method::HEAD {
                    return Err(Failure::no_such_path());
                }
                return Ok(("document", Reply::Answer(document::answer(&segments, accepted)?)));
            }
            Path::Objects(target) => target,
        };
        let endpoint = if asked.watch { Endpoint::Watch } else { Endpoint::Objects };
        let wanted = accept::wanted(accepted, endpoint)?;
        let verb = verb(&head.method, &target, &asked)?;
        let acting = impersonate::acting(&self.consensus.local().state, who, &head.headers)?;
        match (verb, wanted) {
            ("list", Wanted::PartialObjectMetadata { .. }) => {
                return Err(Failure::not_acceptable(accept::LIST_AS_PARTIAL));
            }
            ("get", Wanted::PartialObjectMetadataList { .. }) => {
                return Err(Failure::not_acceptable(accept::OBJECT_AS_PARTIAL_LIST));
            }
            _ => {}
        }
        let done = match verb {
            "watch" => {
                let watching = self.watch(&acting, &target, (&asked, wanted)).await;
                watching.map(|watching| Reply::Stream(self.while_good(who, watching)))
            }
            "list" => self.list(&acting, &target, (&asked, wanted)).await.map(Reply::Answer),
            "get" => self.get(&acting, &target, (&asked, wanted)).await.map(Reply::Answer),
            _ => {
                let manager = fields::manager_of(&asked.manager, text(&head.headers, header::USER_AGENT));
                let writing = Writing { verb, who: &acting, target: &target, asked: &asked, wanted, manager };
                self.write(&writing, (head, body)).await.map(Reply::Answer)
            }
        };
        let reply = done.map_err(|failure| denied(failure, &acting, (verb, &target)))?;
        Ok((verb, shaped(reply, (&asked, wanted))))
    }

    /// Wraps a watch stream so that it ends with an `Unauthorized` event once the caller's bearer token is no longer
    /// valid.
    fn while_good(&self, who: &Identity, stream: Response<Body>) -> Response<Body> {
        if who.token().is_none() {
            return stream;
        }
        let last = Frame::data(watch::error(&Failure::unauthorized()));
        stream.map(|body| Body::new(Until::new(body, self.bearers.clone().over(who.clone()), last)))
    }

    async fn write(
        &self,
        writing: &Writing<'_>,
        (head, mut body): (&axum::http::request::Parts, Unread),
    ) -> Result<Answer, Failure> {
        let media_type = body::media_type(head.headers.get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()));
        let verb = writing.verb;
        let given = decoded(verb, &media_type, &read_body(body.0.take().unwrap_or_default()).await?)?;
        if matches!(verb, "delete" | "deletecollection") {
            let options = given.value;
            return if verb == "delete" {
                self.delete(writing, &options).await
            } else {
                self.delete_all(writing, &options).await
            };
        }
        let resource = writing.target.resource;
        let faults = given.duplicates.iter().map(|path| format!("duplicate field {path:?}")).collect();
        let warnings = admit::judged(resource.kind, faults, writing.asked.validation).map_err(status::refused)?;
        let answer = match verb {
            "create" => {
                let given = write::whole(given.value, writing.target)?;
                let state = self.consensus.local();
                match review::answer(&state.state, writing.who, (resource.plural, given.clone())) {
                    Some(reviewed) => Answer::json(&reviewed?).with_code(201),
                    None => self.create(writing, given).await?,
                }
            }
            "update" => self.update(writing, given.value).await?,
            _ => self.patch(writing, &media_type, given.value).await?,
        };
        Ok(answer.warning(warnings))
    }
}

/// Decodes the body of a write request according to its verb and media type.
fn decoded(verb: &str, media_type: &str, bytes: &[u8]) -> Result<Noted, Failure> {
    match verb {
        "patch" if patch::Type::of_content_type(media_type).is_some() => body::json(bytes),
        "patch" if media_type != write::APPLY => Err(Failure::media_type(write::PATCHES)),
        "delete" | "deletecollection" if bytes.is_empty() => Ok(json!({}).into()),
        _ => body::decode(media_type, bytes),
    }
}

/// Rewrites an authorization failure in Kubernetes' wording, followed by the original message, which names the missing
/// role. Other failures, including 403s that already name their object, are returned unchanged.
fn denied(failure: Failure, who: &Identity, (verb, target): (&str, &Target)) -> Failure {
    if failure.code != 403 || !failure.details.is_empty() {
        return failure;
    }
    let (group, plural) = (target.resource.group, target.resource.plural);
    let part = if target.subresource.is_empty() { String::new() } else { format!("/{}", target.subresource) };
    let sentence = failure::cannot(who, (verb, &format!("{plural}{part}")), (group, &target.namespace));
    failure::forbidden((group, plural), &target.name, &format!("{sentence}: {}", failure.message))
}

/// Maps a request to its Kubernetes verb. Fails with 405 if the target resource does not support that verb.
fn verb(method: &Method, target: &Target, asked: &Asked) -> Result<&'static str, Failure> {
    let verb = match (method, target.name.is_empty()) {
        (&Method::GET, _) if asked.watch => "watch",
        (&Method::GET, true) => "list",
        (&Method::GET, false) => "get",
        (&Method::POST, true) => "create",
        (&Method::PUT, false) => "update",
        (&Method::PATCH, false) => "patch",
        (&Method::DELETE, true) => "deletecollection",
        (&Method::DELETE, false) => "delete",
        _ => return Err(Failure::no_such_verb()),
    };
    // For a namespaced resource, `create` and `deletecollection` require a namespace.
    if target.resource.namespaced && target.namespace.is_empty() && matches!(verb, "create" | "deletecollection") {
        return Err(Failure::no_such_verb());
    }
    let allowed = match target.resource.subresource(&target.subresource) {
        Some(part) => part.verbs.contains(&verb),
        None => target.resource.can(verb),
    };
    if allowed { Ok(verb) } else { Err(Failure::no_such_verb()) }
}

/// Converts a buffered response to YAML or indented JSON if the client requested that.
fn shaped(reply: Reply, (asked, wanted): (&Asked, Wanted)) -> Reply {
    match reply {
        Reply::Answer(answer) if wanted == Wanted::Yaml => Reply::Answer(answer.yaml()),
        Reply::Answer(answer) if asked.pretty => Reply::Answer(answer.pretty()),
        reply => reply,
    }
}

/// A request body that is drained in the background, within size and time limits, if it is dropped unread. Closing the
/// stream while the client is still sending would look like a transport error to the client.
struct Unread(Option<Body>);

impl Drop for Unread {
    fn drop(&mut self) {
        if let Some(body) = self.0.take().filter(|body| !http_body::Body::is_end_stream(body)) {
            tokio::spawn(tokio::time::timeout(REST_WITHIN, read_within(body, body::MAX_BODY / DROPPED)));
        }
    }
}

async fn read_body(body: Body) -> Result<Vec<u8>, Failure> {
    let read = tokio::time::timeout(BODY_WITHIN, read_within(body, body::MAX_BODY)).await;
    read.map_err(|_| Failure::new(408, "Timeout", "timed out after 30s waiting for the request body"))?
}

/// Reads a body of at most `limit` bytes. An oversized body is still read and discarded, up to [`DRAIN_FACTOR`] times
/// the limit, because many clients read the response only after sending the whole request.
async fn read_within(body: Body, most: usize) -> Result<Vec<u8>, Failure> {
    let (mut pieces, mut read, mut length) = (body.into_data_stream(), Vec::new(), 0_usize);
    while let Some(piece) = pieces.next().await {
        let piece = piece.map_err(|error| Failure::bad_request(format!("failed to read the request body: {error}")))?;
        length = length.saturating_add(piece.len());
        if length <= most {
            read.extend_from_slice(&piece);
        } else if length > most.saturating_mul(DROPPED) {
            break;
        } else {
            read = Vec::new();
        }
    }
    if length <= most {
        return Ok(read);
    }
    Err(Failure::new(413, "RequestEntityTooLarge", format!("Request entity too large: limit is {most}")))
}

fn text(headers: &HeaderMap, name: header::HeaderName) -> &str {
    headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn resolves_only_verbs_the_resource_supports() {
        let of = |method: Method, path: &str, query: &str| {
            let Path::Objects(target) = request::path(path).unwrap() else { panic!("{path}") };
            verb(&method, &target, &request::query(&method, query).unwrap()).map_err(|refused| refused.code)
        };
        let (all, one) = ("/api/v1/namespaces/a/services", "/api/v1/namespaces/a/services/web");
        assert_eq!(of(Method::GET, all, ""), Ok("list"));
        assert_eq!(of(Method::GET, all, "watch=1"), Ok("watch"));
        assert_eq!(of(Method::GET, one, ""), Ok("get"));
        assert_eq!(of(Method::DELETE, all, ""), Ok("deletecollection"));
        assert_eq!(of(Method::PATCH, &format!("{one}/status"), ""), Ok("patch"));
        for (method, path) in [
            (Method::POST, one),
            (Method::PUT, all),
            (Method::POST, "/api/v1/services"),
            (Method::DELETE, "/api/v1/services"),
            (Method::DELETE, "/api/v1/namespaces"),
            (Method::DELETE, "/api/v1/namespaces/a/services/web/status"),
            (Method::PUT, "/apis/coordination.k8s.io/v1/namespaces/a/leases/x"),
            (Method::GET, "/apis/authorization.k8s.io/v1/selfsubjectaccessreviews"),
            (Method::OPTIONS, all),
        ] {
            assert_eq!(of(method.clone(), path, ""), Err(405), "{method} {path}");
        }
    }
}
