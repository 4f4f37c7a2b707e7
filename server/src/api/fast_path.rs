//! The fast path for the most frequent `Objects` RPCs.
//!
//! Objects are sent in their stored encoding, and each watch event is encoded once for all watchers. The input of a write
//! is decoded only after its caller has been authorized. All other methods and services go to the tonic servers.

use crate::api::admission::{Admitted, size, wire};
use crate::api::authz::Verb;
use crate::api::encoded_response::EncodedObjectResponse;
use crate::api::guard::too_many_requests;
use crate::api::list_limit::ListPermit;
use crate::api::objects::list_response::list_response;
use crate::api::objects::{ObjectsService, require_key};
use crate::api::status::{self, admission_failed};
use crate::api::{admission, history};
use crate::pki::Identity;
use crate::transport::grpc::call::Call;
use crate::transport::grpc::framed::{self, SendFuture};
use crate::transport::grpc::stream::MessageSender;
use crate::transport::listener::Caller;
use bytes::Bytes;
use fairlead_proto::v1::{GetRequest, Input, ListRequest, WatchRequest, WriteOptions};
use futures::StreamExt as _;
use http_body_util::{BodyStream, StreamBody};
use prost::Message;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

/// Maximum size of a client request in bytes, modelled on kube-apiserver's limit.
pub const MAX_REQUEST_BYTES: usize = 4 * 1024 * 1024;

/// A service that handles the frequent `Objects` RPCs itself and forwards all others.
#[derive(Clone)]
pub struct FastPathService {
    objects: Arc<ObjectsService>,
    fallback: Routes,
}

impl FastPathService {
    /// Creates the service. Calls that it does not handle go to `fallback`.
    #[must_use]
    pub fn new(objects: ObjectsService, fallback: Routes) -> Self {
        Self { objects: Arc::new(objects), fallback }
    }
}

/// Serves a unary call about one object with the given [`ObjectsService`] method.
macro_rules! serve_unary {
    ($objects:ident . $method:ident, $request:ident) => {{
        let mut call = counted_call(&$objects, $request);
        Box::pin(async move {
            let result = match call.single_message().await {
                Ok(message) => $objects.$method(&call.who, message).await,
                Err(error) => Err(error),
            };
            Ok(framed::unary_response(result.map(EncodedObjectResponse::into_framed)))
        })
    }};
}

impl Service<http::Request<Body>> for FastPathService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.fallback, cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let objects = self.objects.clone();
        match request.uri().path() {
            "/fairlead.v1.Objects/Get" => serve_unary!(objects.get_for, request),
            "/fairlead.v1.Objects/Create" => serve_unary!(objects.create_for, request),
            "/fairlead.v1.Objects/Apply" => serve_unary!(objects.apply_for, request),
            "/fairlead.v1.Objects/Update" => serve_unary!(objects.update_for, request),
            "/fairlead.v1.Objects/Delete" => serve_unary!(objects.delete_for, request),
            "/fairlead.v1.Objects/Watch" => Box::pin(async move {
                let call = counted_call(&objects, request);
                Ok(framed::streaming_response(|sender| watch(objects, call, sender)).await)
            }),
            "/fairlead.v1.Objects/List" => Box::pin(async move {
                Ok(list(&objects, counted_call(&objects, request)).await.unwrap_or_else(Status::into_http))
            }),
            _ => Box::pin(self.fallback.call(request)),
        }
    }
}

/// Wraps `request` in a call whose bytes count against its caller's limit as they arrive, until it is dropped.
fn counted_call<T: Message + Default>(objects: &ObjectsService, request: http::Request<Body>) -> Call<T> {
    let identity = request.extensions().get::<Caller>().map_or(Identity::Anonymous, |caller| caller.identity.clone());
    let mut received = objects.receive(&identity);
    let request = request.map(|body| {
        Body::new(StreamBody::new(BodyStream::new(body).map(move |frame| {
            let bytes = frame.as_ref().ok().and_then(|frame| frame.data_ref()).map_or(0, Bytes::len);
            if received.try_add(bytes) { frame } else { Err(too_many_requests(&identity)) }
        })))
    });
    Call::new(request, MAX_REQUEST_BYTES)
}

async fn watch(
    objects: Arc<ObjectsService>,
    mut call: Call<WatchRequest>,
    sender: MessageSender,
) -> Result<SendFuture, Status> {
    let request = call.single_message().await?;
    let (watcher, access_lost) = objects.watch_for(&call.who, request, sender).await?;
    Ok(Box::pin(async move { watcher.follow(objects.consensus.subscribe(), access_lost, &objects.cancel).await }))
}

async fn list(objects: &ObjectsService, mut call: Call<ListRequest>) -> Result<http::Response<Body>, Status> {
    let request = call.single_message().await?;
    let (page, permit) = objects.list_for(&call.who, request).await?;
    let (response, _permit) = permit.run(move || list_response(page)).await?;
    Ok(response)
}

/// A `CreateRequest`, `ApplyRequest` or `UpdateRequest` whose input is not decoded yet.
#[derive(Message)]
pub(super) struct EncodedWrite {
    #[prost(bytes = "bytes", tag = "1")]
    input: Bytes,
    #[prost(message, optional, tag = "2")]
    options: Option<WriteOptions>,
}

impl EncodedWrite {
    pub(super) fn new(input: Option<&Input>, options: Option<WriteOptions>) -> Self {
        Self { input: input.map(Input::encode_to_vec).unwrap_or_default().into(), options }
    }
}

/// The single-object methods, shared by the fast path and the tonic service.
impl ObjectsService {
    /// Authorizes a write, then checks its size, then decodes it. The permit must be held until the write is done.
    async fn admit(
        &self,
        identity: &Identity,
        rpc: &str,
        request: EncodedWrite,
    ) -> Result<(Admitted, WriteOptions, Option<ListPermit>), Status> {
        let (input, options) = (request.input, request.options.unwrap_or_default());
        let key = wire::input_key(&input, &options).map_err(admission_failed)?;
        self.authorize_audited(identity, rpc, Verb::Write, &key)?;
        let permit = self.acquire_write_permit(identity, &key, input.len()).await;
        let stored = self.consensus.local_snapshot().state.get(&key);
        size::check_input(&input, &key, stored.as_deref()).map_err(admission_failed)?;
        let input = Input::decode(input).map_err(|error| Status::internal(error.to_string()))?;
        let admitted =
            admission::decode_replacing(Some(input), &options, stored.as_deref()).map_err(admission_failed)?;
        Ok((admitted, options, permit))
    }

    pub(super) async fn create_for(
        &self,
        identity: &Identity,
        request: EncodedWrite,
    ) -> Result<EncodedObjectResponse, Status> {
        let (admitted, options, _permit) = self.admit(identity, "Create", request).await?;
        self.create_object(identity, &admitted, &options).await
    }

    pub(super) async fn apply_for(
        &self,
        identity: &Identity,
        request: EncodedWrite,
    ) -> Result<EncodedObjectResponse, Status> {
        let (admitted, options, _permit) = self.admit(identity, "Apply", request).await?;
        self.authorize_and_audit(
            identity,
            "Apply",
            &admitted.object.key(),
            options.dry_run,
            pin!(self.merge_and_write(&admitted, identity, &options)),
        )
        .await
    }

    pub(super) async fn update_for(
        &self,
        identity: &Identity,
        request: EncodedWrite,
    ) -> Result<EncodedObjectResponse, Status> {
        let (admitted, options, _permit) = self.admit(identity, "Update", request).await?;
        self.update_object(identity, &admitted, &options).await
    }

    pub(super) async fn get_for(
        &self,
        identity: &Identity,
        request: GetRequest,
    ) -> Result<EncodedObjectResponse, Status> {
        let key = require_key(request.key.as_ref())?;
        self.authorize_audited(identity, "Get", Verb::Read, &key)?;
        let snapshot = self.read_with_consistency(request.consistency(), request.min_revision).await?;
        let revision = snapshot.state.revision();
        let since = history::hidden_through(&snapshot, identity, &key.namespace);
        let object = match request.at_revision {
            0 if since == 0
                && let Some(packed) = snapshot.state.packed(&key) =>
            {
                let bytes = if packed.as_large().is_some() {
                    // Unlike other objects, it is encoded for each request.
                    let large = packed.clone();
                    self.list_limiter.run(identity, move || large.to_shared_bytes()).await?
                } else {
                    packed.to_shared_bytes()
                };
                return Ok(EncodedObjectResponse::from_read(bytes, revision));
            }
            0 => Self::live_object(&snapshot, &key, since)?,
            future if future > revision => {
                // Unless the read was local, a quorum confirmed the current revision, so a retry would not help.
                return Err(status::bad_request(format!("Too large resource version: {future}, current: {revision}")));
            }
            past if past < since => return Err(status::history_expired(past, since)),
            past => {
                let wanted = key.clone();
                let found = self.list_limiter.run(identity, move || history::object_at(&snapshot, &wanted, past));
                let found = found.await?.map_err(|compacted| status::history_expired(past, compacted.oldest))?;
                found.ok_or_else(|| status::not_found_at(&key, past))?
            }
        };
        Ok(EncodedObjectResponse::from_read(object.encode_to_vec().into(), revision))
    }
}
