//! The gRPC methods of the `Objects` service.

use super::{ObjectsService, require_key};
use crate::api::authz::Verb;
use crate::api::encoded_response::EncodedObjectResponse;
use crate::api::fast_path::EncodedWrite;
use crate::api::guard::caller;
use crate::api::history;
use crate::api::status::{self};
use crate::api::watch::stream::STREAM_BUFFER;
use fairlead_proto::v1::{
    ApplyRequest, CreateRequest, DeleteRequest, GetRequest, ListRequest, ListResponse, ObjectResponse,
    RevisionsRequest, RevisionsResponse, UpdateRequest, WatchRequest, WatchResponse, objects_server,
};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

/// Decodes a response for in-process callers. Network requests go through `FastPathService`, which sends objects
/// without decoding them.
fn into_tonic_response(response: Result<EncodedObjectResponse, Status>) -> Result<Response<ObjectResponse>, Status> {
    response.map(|response| Response::new(response.into_response()))
}

#[tonic::async_trait]
impl objects_server::Objects for ObjectsService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<ObjectResponse>, Status> {
        let write = EncodedWrite::new(request.get_ref().input.as_ref(), request.get_ref().options.clone());
        into_tonic_response(self.create_for(&caller(&request), write).await)
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ObjectResponse>, Status> {
        let write = EncodedWrite::new(request.get_ref().input.as_ref(), request.get_ref().options.clone());
        into_tonic_response(self.apply_for(&caller(&request), write).await)
    }

    async fn update(&self, request: Request<UpdateRequest>) -> Result<Response<ObjectResponse>, Status> {
        let write = EncodedWrite::new(request.get_ref().input.as_ref(), request.get_ref().options.clone());
        into_tonic_response(self.update_for(&caller(&request), write).await)
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<ObjectResponse>, Status> {
        into_tonic_response(self.delete_for(&caller(&request), request.into_inner()).await)
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<ObjectResponse>, Status> {
        into_tonic_response(self.get_for(&caller(&request), request.into_inner()).await)
    }

    /// Serves in-process callers only. See `into_tonic_response`.
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let (response, _permit) = self.list_for(&caller(&request), request.into_inner()).await?;
        Ok(Response::new(response.into_response()))
    }

    async fn revisions(&self, request: Request<RevisionsRequest>) -> Result<Response<RevisionsResponse>, Status> {
        let identity = caller(&request);
        let request = request.into_inner();
        let key = require_key(request.key.as_ref())?;
        self.authorize_audited(&identity, "Revisions", Verb::Read, &key)?;
        let snapshot = self.read().await?;
        let since = history::hidden_through(&snapshot, &identity, &key.namespace);
        let wanted = key.clone();
        let list = move || history::list_revisions(&snapshot, &wanted, request.limit, since);
        let response = self.list_limiter.run(&identity, list).await?;
        if response.revisions.is_empty() {
            return Err(status::not_found(&key, response.revision));
        }
        Ok(Response::new(response))
    }

    /// Serves in-process callers only. See `into_tonic_response`.
    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let identity = caller(&request);
        let (sender, receiver) = mpsc::channel(STREAM_BUFFER);
        let (watcher, access_lost) = self.watch_for(&identity, request.into_inner(), sender).await?;
        tokio::spawn(watcher.run(self.consensus.subscribe(), access_lost, self.cancel.clone()));
        Ok(Response::new(ReceiverStream::new(receiver).map(|response| response?.message()).boxed()))
    }
}
