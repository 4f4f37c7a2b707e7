//! The fast path for the most frequent `Objects` RPCs.
//!
//! Single objects are sent in their stored encoding, and each watch event is encoded once for all watchers. Lists are
//! encoded off the runtime threads, and up front so that their size can be counted against the caller's limit. All
//! other methods and services go to the tonic servers.

use crate::api::answer::ObjectAnswer;
use crate::api::authz::Verb;
use crate::api::objects::{ObjectsService, known_key};
use crate::api::status::{self, refused};
use crate::api::{admit, history};
use crate::pki::Identity;
use crate::transport::grpc::call::Call;
use crate::transport::grpc::framed::{self, Framed, Sends};
use crate::transport::grpc::stream::Outlet;
use fairlead_proto::simulation::aside;
use fairlead_proto::v1::{ApplyRequest, CreateRequest, GetRequest, ListRequest, UpdateRequest, WatchRequest};
use prost::Message as _;
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::service::Routes;
use tower::Service;

/// Maximum size of a client request in bytes, modelled on kube-apiserver's limit.
pub const MAX_REQUEST: usize = 4 * 1024 * 1024;

/// A service that handles the frequent `Objects` RPCs itself and forwards all others.
#[derive(Clone)]
pub struct Served {
    objects: Arc<ObjectsService>,
    others: Routes,
}

impl Served {
    /// Creates the service. Calls that it does not handle go to `fallback`.
    #[must_use]
    pub fn new(objects: ObjectsService, others: Routes) -> Self {
        Self { objects: Arc::new(objects), others }
    }
}

/// Serves a unary call about one object with the given [`ObjectsService`] method.
macro_rules! serve_unary {
    ($objects:ident . $method:ident, $request:ident) => {{
        let mut call = Call::new($request, MAX_REQUEST);
        Box::pin(async move {
            let result = match call.only().await {
                Ok(message) => $objects.$method(&call.who, message).await,
                Err(error) => Err(error),
            };
            Ok(framed::one(result.map(ObjectAnswer::framed)))
        })
    }};
}

impl Service<http::Request<Body>> for Served {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Infallible>> + Send>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Service::<http::Request<Body>>::poll_ready(&mut self.others, cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let objects = self.objects.clone();
        match request.uri().path() {
            "/fairlead.v1.Objects/Get" => serve_unary!(objects.get_for, request),
            "/fairlead.v1.Objects/Create" => serve_unary!(objects.create_for, request),
            "/fairlead.v1.Objects/Apply" => serve_unary!(objects.apply_for, request),
            "/fairlead.v1.Objects/Update" => serve_unary!(objects.update_for, request),
            "/fairlead.v1.Objects/Delete" => serve_unary!(objects.delete_for, request),
            "/fairlead.v1.Objects/Watch" => {
                Box::pin(
                    async move { Ok(framed::many(|to| watch(objects, Call::new(request, MAX_REQUEST), to)).await) },
                )
            }
            "/fairlead.v1.Objects/List" => {
                Box::pin(async move { Ok(framed::one(list(&objects, Call::new(request, MAX_REQUEST)).await)) })
            }
            _ => Box::pin(self.others.call(request)),
        }
    }
}

async fn watch(objects: Arc<ObjectsService>, mut call: Call<WatchRequest>, to: Outlet) -> Result<Sends, Status> {
    let asked = call.only().await?;
    let (watcher, lost) = objects.watch_for(&call.who, asked, to).await?;
    Ok(Box::pin(async move { watcher.follow(objects.consensus.subscribe(), lost, &objects.cancel).await }))
}

async fn list(objects: &ObjectsService, mut call: Call<ListRequest>) -> Result<Framed, Status> {
    let asked = call.only().await?;
    let (listed, _permit) = objects.listed(&call.who, asked).await?;
    aside(move || Framed::of(&listed)).await.map_err(|error| Status::internal(error.to_string()))
}

/// The single-object methods, shared by the fast path and the tonic service.
impl ObjectsService {
    pub(super) async fn create_for(&self, who: &Identity, request: CreateRequest) -> Result<ObjectAnswer, Status> {
        let options = request.options.unwrap_or_default();
        let admitted = admit::decode(request.input, &options).map_err(refused)?;
        self.create_admitted(who, (&admitted, &options)).await
    }

    pub(super) async fn apply_for(&self, who: &Identity, request: ApplyRequest) -> Result<ObjectAnswer, Status> {
        let options = request.options.unwrap_or_default();
        let admitted = admit::decode(request.input, &options).map_err(refused)?;
        self.permitted(who, ("Apply", &admitted.object.key()), pin!(self.merge(&admitted, (who, &options)))).await
    }

    pub(super) async fn update_for(&self, who: &Identity, request: UpdateRequest) -> Result<ObjectAnswer, Status> {
        let options = request.options.unwrap_or_default();
        let admitted = admit::decode(request.input, &options).map_err(refused)?;
        self.update_admitted(who, (&admitted, &options)).await
    }

    pub(super) async fn get_for(&self, who: &Identity, request: GetRequest) -> Result<ObjectAnswer, Status> {
        let key = known_key(request.key.as_ref())?;
        self.may(who, (Verb::Read, &key))?;
        let snapshot = self.read_as(request.consistency(), request.min_revision).await?;
        let revision = snapshot.state.revision();
        let since = history::since(&snapshot, who, &key.namespace);
        let object = match request.at_revision {
            0 if since == 0
                && let Some(packed) = snapshot.state.packed(&key) =>
            {
                return Ok(ObjectAnswer::read(packed.shared(), revision));
            }
            0 => Self::live(&snapshot, &key, since)?,
            future if future > revision => {
                // Unless the read was local, a quorum confirmed the current revision, so a retry would not help.
                return Err(status::bad_request(format!("Too large resource version: {future}, current: {revision}")));
            }
            past if past < since => return Err(status::forgotten(past, since)),
            past => history::at(&snapshot, &key, past)
                .map_err(|compacted| status::forgotten(past, compacted.oldest))?
                .ok_or_else(|| status::not_there(&key, past))?,
        };
        Ok(ObjectAnswer::read(object.encode_to_vec().into(), revision))
    }
}
