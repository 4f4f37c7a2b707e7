//! The `Objects` gRPC service: admits and proposes writes, and serves reads and watches.

use crate::api::address_warnings;
use crate::api::admit::{self, Admitted, Allowed, Draw};
use crate::api::answer::ObjectAnswer;
use crate::api::audit_log::Audit;
use crate::api::authz::{self, Verb};
use crate::api::guard::caller;
use crate::api::history;
use crate::api::list;
use crate::api::list_limit::{Turn, Turns};
use crate::api::status::{self, refused, unlisted};
use crate::api::watch::stream::STREAM_BUFFER;
use crate::controller::overlaps::StartupGate;
use crate::machine::{Snapshot, apply};
use crate::maintenance::quota::Space;
use crate::pki::Identity;
use crate::raft::Consensus;
use crate::raft::proposer::Writer;
use crate::runtime::metrics::kept;
use crate::runtime::time::{now_ms, stamp};
use fairlead_proto::convert;
use fairlead_proto::internal::v1::{Delete, Outcome, Put, command, put};
use fairlead_proto::model::Key;
use fairlead_proto::mutant::{self, Mutant};
use fairlead_proto::simulation::aside;
use fairlead_proto::v1::{
    ApplyRequest, Consistency, CreateRequest, DeleteRequest, GetRequest, Kind, ListRequest, ListResponse, Object,
    ObjectResponse, RevisionsRequest, RevisionsResponse, UpdateRequest, WatchRequest, WatchResponse, WriteEffect,
    WriteOptions, objects_server,
};
use futures::StreamExt as _;
use futures::stream::BoxStream;
use ipnet::IpNet;
use prost::Message as _;
use rand::Rng as _;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Response, Status};

/// Maximum number of merge attempts when concurrent writers keep changing the object.
const MERGE_ATTEMPTS: u32 = 16;
/// How long a request waits for a revision that this server has not reached yet, as in Kubernetes.
const FUTURE_REVISION: Duration = Duration::from_secs(3);

/// The caller and the options of a write.
type Asked<'a> = (&'a Identity, &'a WriteOptions);

/// Implements the `Objects` gRPC service.
#[derive(Clone)]
pub struct ObjectsService {
    pub(super) consensus: Consensus,
    pub(super) writer: Writer,
    pub(super) cancel: CancellationToken,
    /// The ranges allowed for `spec.externalIPs`.
    external_ips: Arc<[IpNet]>,
    pub(super) audit: Option<Arc<Audit>>,
    pub(super) space: Space,
    turns: Turns,
    gate: StartupGate,
}

impl ObjectsService {
    /// Creates the service. Cancelling `cancel` ends its watches.
    #[must_use]
    pub fn new(consensus: Consensus, writer: Writer, cancel: CancellationToken) -> Self {
        Self {
            consensus,
            writer,
            cancel,
            external_ips: Arc::new([]),
            audit: None,
            space: Space::default(),
            turns: Turns::default(),
            gate: StartupGate::default(),
        }
    }

    /// Sets the ranges allowed for `spec.externalIPs`.
    #[must_use]
    pub fn allowing_external_ips(mut self, ranges: Vec<IpNet>) -> Self {
        self.external_ips = ranges.into();
        self
    }

    /// Sets the quota and disk space check for writes.
    #[must_use]
    pub fn within(mut self, space: Space) -> Self {
        self.space = space;
        self
    }

    /// Sets the gate that delays Service writes while the server starts.
    #[must_use]
    pub fn behind(mut self, gate: StartupGate) -> Self {
        self.gate = gate;
        self
    }

    /// Sets the audit log.
    #[must_use]
    pub fn audited(mut self, audit: Option<Arc<Audit>>) -> Self {
        self.audit = audit;
        self
    }

    /// Runs the write `operation` if `identity` may write `key`, and records the result in the audit log before
    /// returning it.
    pub(super) async fn permitted(
        &self,
        who: &Identity,
        (rpc, key): (&str, &Key),
        work: Pin<&mut (dyn Future<Output = Result<ObjectAnswer, Status>> + Send)>,
    ) -> Result<ObjectAnswer, Status> {
        let done = match self.may(who, (Verb::Write, key)) {
            Ok(()) => work.await,
            Err(denied) => Err(denied),
        };
        if let Some(audit) = &self.audit {
            let object = done.as_ref().ok().and_then(|answer| answer.key.as_ref()).unwrap_or(key);
            let about = format!("{}/{}/{}", object.kind.plural(), object.namespace, object.name);
            audit.write_outcome((who, rpc), &about, done.as_ref().map(|answer| answer.rest.revision));
        }
        done
    }

    /// Checks whether `identity` may perform a verb on an object, according to this server's local state.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    pub fn may(&self, who: &Identity, what: (Verb, &Key)) -> Result<(), Status> {
        authz::may_with(&self.consensus.local().state, who, what)
    }

    /// Serves a list request. Also returns the [`ListPermit`], so that the caller can hold it while encoding the
    /// response.
    pub(super) async fn listed(&self, who: &Identity, request: ListRequest) -> Result<(ListResponse, Turn), Status> {
        self.may(who, (Verb::Read, &Key::new(request.kind(), place(request.kind(), &request.namespace), "")))?;
        let consistency = if mutant::is_on(Mutant::StaleList) { Consistency::Local } else { request.consistency() };
        let snapshot = match list::begun_at(&request.continue_token).map_err(unlisted)? {
            0 => self.read_as(consistency, request.min_revision).await?,
            begun => self.reached(begun).await?,
        };
        // A list can copy thousands of objects, so limit the concurrency and stay off the runtime threads that serve
        // Raft and other requests.
        let turn = self.turn(who).await?;
        let since = history::since(&snapshot, who, &request.namespace);
        let listed = aside(move || list::list(&snapshot, &request, since)).await;
        let mut listed = listed.map_err(|error| Status::internal(error.to_string()))?.map_err(unlisted)?;
        if mutant::is_on(Mutant::TornList) {
            self.tear(&mut listed).await?;
        }
        Ok((listed, turn))
    }

    /// Returns the external addresses that `identity` may assign to Services.
    fn allowed(&self, who: &Identity) -> Allowed<'_> {
        let balancers = authz::may(&self.consensus.local().state, who, (Verb::Write, "")).is_ok();
        Allowed { ranges: &self.external_ips, balancers }
    }

    async fn write(&self, (who, options): Asked<'_>, command: command::Kind) -> Result<Outcome, Status> {
        if is_service_write(&command) {
            self.gate.pass().await;
        }
        let outcome = if options.dry_run {
            // Run the real state machine on a throwaway copy of the state.
            let mut copy = self.read().await?.state.clone();
            apply(&mut copy, stamp(command, None)).answer()
        } else if let (true, Some(why)) = (takes_room(&command), self.space.refuses()) {
            return Err(status::no_room(&why));
        } else {
            let request_id = options.request_id.clone();
            if request_id.as_ref().is_some_and(|id| id.client.is_empty() || id.client.len() > 64 || id.sequence == 0) {
                return Err(status::bad_request(
                    "a request ID must have a client name of 1 to 64 bytes and a sequence number of at least 1",
                ));
            }
            let done = self.writer.propose_for(who, request_id, command).await;
            done.map_err(|error| status::not_decided(&error))?
        };
        let writes = match outcome.rejection {
            Some(_) => kept!(Counter = metrics::counter!("fairlead_api_writes_total", "rejected" => "true")),
            None => kept!(Counter = metrics::counter!("fairlead_api_writes_total", "rejected" => "false")),
        };
        writes.increment(1);
        Ok(outcome)
    }

    pub(super) async fn read(&self) -> Result<Arc<Snapshot>, Status> {
        self.consensus.read().await.map_err(|error| status::unreadable(&error))
    }

    pub(super) async fn read_as(&self, consistency: Consistency, min_revision: u64) -> Result<Arc<Snapshot>, Status> {
        match consistency {
            Consistency::Linearizable if min_revision == 0 => self.read().await,
            Consistency::Linearizable => {
                self.consensus.read_at_least(min_revision).await.map_err(|error| status::unreadable(&error))
            }
            Consistency::Local => {
                let snapshot = self.consensus.local();
                if snapshot.state.revision() >= min_revision {
                    return Ok(snapshot);
                }
                self.consensus.read_at_least(min_revision).await.map_err(|error| status::unreadable(&error))
            }
        }
    }

    /// Injects the bug for [`Mutant::TornList`]: replaces every second item with its value from a later revision.
    async fn tear(&self, listed: &mut ListResponse) -> Result<(), Status> {
        tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        let later = self.read().await?;
        for object in listed.items.iter_mut().skip(1).step_by(2) {
            if let Some(now) = later.state.get(&object.key()) {
                *object = Arc::unwrap_or_clone(now);
            }
        }
        Ok(())
    }

    /// Returns the current object at `key`, or `NOT_FOUND` if it is missing or was last written at or before revision
    /// `since`.
    pub(super) fn live(snapshot: &Snapshot, key: &Key, since: u64) -> Result<Arc<Object>, Status> {
        let live = history::now(snapshot, key).filter(|object| object.metadata().revision > since);
        live.ok_or_else(|| status::not_found(key, snapshot.state.revision()))
    }

    async fn put(&self, asked: Asked<'_>, put: Put, live: Option<&Object>) -> Result<Outcome, Status> {
        admit::permit(&put, live, self.allowed(asked.0)).map_err(refused)?;
        self.write(asked, command::Kind::Put(put)).await
    }

    /// Waits for a permit to build a list. Lists can render thousands of objects, so only a few run concurrently.
    ///
    /// # Errors
    /// Returns `UNAVAILABLE` if the limiter is closed.
    pub async fn turn(&self, who: &Identity) -> Result<Turn, Status> {
        self.turns.take(who).await.map_err(|_| Status::unavailable("the server is shutting down"))
    }

    /// Returns a snapshot at or after `revision`, waiting briefly if this server has not reached it.
    ///
    /// # Errors
    /// Returns `DEADLINE_EXCEEDED` if the revision is not reached in time.
    pub async fn reached(&self, revision: u64) -> Result<Arc<Snapshot>, Status> {
        let known = self.consensus.local();
        if known.state.revision() >= revision {
            return Ok(known);
        }
        match tokio::time::timeout(FUTURE_REVISION, self.consensus.read_at_least(revision)).await {
            Ok(Ok(snapshot)) => Ok(snapshot),
            _ => Err(status::future_revision(revision, self.consensus.local().state.revision())),
        }
    }

    /// Creates an object on behalf of `identity`.
    ///
    /// # Errors
    /// Fails if the caller is not authorized or the write is rejected. See [`status`] for the codes.
    pub async fn create_admitted(
        &self,
        who: &Identity,
        (admitted, options): (&Admitted, &WriteOptions),
    ) -> Result<ObjectAnswer, Status> {
        let work = pin!(async {
            let put = admit::create(admitted, draw()).map_err(refused)?;
            let outcome = self.put((who, options), put, None).await?;
            self.answer(outcome, admitted, who)
        });
        self.permitted(who, ("Create", &admitted.object.key()), work).await
    }

    /// Replaces an object on behalf of `identity`.
    ///
    /// # Errors
    /// Fails if the caller is not authorized or the write is rejected. See [`status`] for the codes.
    pub async fn update_admitted(
        &self,
        who: &Identity,
        (admitted, options): (&Admitted, &WriteOptions),
    ) -> Result<ObjectAnswer, Status> {
        let work = pin!(async {
            if let Some(outcome) = self.update_as_known(admitted, (who, options)).await? {
                return self.answer(outcome, admitted, who);
            }
            let snapshot = self.read().await?;
            let live = Self::live(&snapshot, &admitted.object.key(), 0)?;
            let put = admit::update(admitted, &live, options.status).map_err(refused)?;
            let outcome = self.put((who, options), put, Some(&live)).await?;
            self.answer(outcome, admitted, who)
        });
        self.permitted(who, ("Update", &admitted.object.key()), work).await
    }

    /// Deletes an object on behalf of `identity`.
    ///
    /// # Errors
    /// Fails if the caller is not authorized or a precondition is not met. See [`status`] for the codes.
    pub async fn delete_for(&self, who: &Identity, request: DeleteRequest) -> Result<ObjectAnswer, Status> {
        let options = request.options.unwrap_or_default();
        let key = known_key(request.key.as_ref())?;
        let conditional = !request.uid.is_empty() || request.revision != 0;
        let delete = Delete {
            key: Some(key.to_wire()),
            expect_uid: request.uid,
            expect_revision: request.revision,
            grace_period_seconds: request.grace_period_seconds,
        };
        let work = pin!(async {
            let outcome = self.write((who, &options), command::Kind::Delete(delete)).await?;
            let done = ObjectAnswer::decided(outcome, Vec::new());
            let gone = done.as_ref().is_err_and(|refused| refused.code() == Code::NotFound) && !conditional;
            let last = if gone { history::went_along(&*self.read().await?, &key, now_ms()) } else { None };
            let Some(last) = last else { return done };
            let rest = ObjectResponse { effect: WriteEffect::Deleted.into(), ..ObjectResponse::default() };
            Ok(ObjectAnswer { key: None, object: last.encode_to_vec().into(), rest })
        });
        self.permitted(who, ("Delete", &key), work).await
    }

    /// Tries the update against this member's local copy of the object, which saves a linearizable read. A revision
    /// precondition proves at commit time that the copy was current.
    ///
    /// Returns `None` if the copy may be stale or admission rejects the update. Nothing was written in that case, and
    /// the caller must retry after a linearizable read.
    async fn update_as_known(&self, admitted: &Admitted, asked: Asked<'_>) -> Result<Option<Outcome>, Status> {
        let options = asked.1;
        let Some(live) = self.consensus.local().state.get(&admitted.object.key()) else {
            return Ok(None);
        };
        let expected = admitted.object.metadata().revision;
        if expected != 0 && expected != live.metadata().revision {
            return Ok(None);
        }
        let Ok(mut put) = admit::update(admitted, &live, options.status) else {
            return Ok(None);
        };
        if admit::permit(&put, Some(&live), self.allowed(asked.0)).is_err() {
            return Ok(None);
        }
        put.precondition = Some(put::Precondition::ExpectRevision(live.metadata().revision));
        let outcome = self.write(asked, command::Kind::Put(put)).await?;
        let is_newer = outcome.rejection.as_ref().is_some_and(|rejection| {
            use fairlead_proto::internal::v1::rejection::Code;
            matches!(rejection.code(), Code::Conflict | Code::NotFound)
        });
        Ok(Some(outcome).filter(|_| !is_newer))
    }

    /// Builds the response to a write, adding warnings about the stored object.
    fn answer(&self, outcome: Outcome, admitted: &Admitted, who: &Identity) -> Result<ObjectAnswer, Status> {
        let mut warnings = admitted.warnings.clone();
        if !outcome.object.is_empty() {
            let state = &self.consensus.local().state;
            let object = state.decoded(outcome.key.as_ref(), &outcome.object);
            warnings.extend(convert::warnings(&object));
            warnings.extend(address_warnings::warnings(state, &object, |place| {
                authz::may(state, who, (Verb::Read, place)).is_ok()
            }));
            warnings.extend(address_warnings::ignored_status(&admitted.object, &object));
        }
        ObjectAnswer::decided(outcome, warnings)
    }

    /// Performs an apply: merges and proposes, and retries if a concurrent write changed the object.
    pub(super) async fn merge(&self, admitted: &Admitted, asked: Asked<'_>) -> Result<ObjectAnswer, Status> {
        let options = asked.1;
        let key = admitted.object.key();
        let conditional = admitted.object.metadata().revision != 0;
        let mut snapshot = self.consensus.local();
        for attempt in 0..MERGE_ATTEMPTS {
            let live = snapshot.state.get(&key);
            let permitted = admit::apply(admitted, live.as_deref(), draw(), options.status).and_then(|merged| {
                admit::permit(&merged.0, live.as_deref(), self.allowed(asked.0))?;
                Ok(merged)
            });
            let (put, effect) = match permitted {
                Ok(merged) => merged,
                // The first attempt uses local state, which may be stale. Read again before rejecting the request.
                Err(_) if attempt == 0 => {
                    snapshot = self.read().await?;
                    continue;
                }
                Err(why) => return Err(refused(why)),
            };
            let outcome = self.write(asked, command::Kind::Put(put)).await?;
            let raced = outcome.rejection.as_ref().is_some_and(|rejection| {
                use fairlead_proto::internal::v1::rejection::Code;
                match rejection.code() {
                    Code::Conflict => !conditional,
                    Code::AlreadyExists => effect == WriteEffect::Created,
                    Code::NotFound => live.is_some(),
                    _ => false,
                }
            });
            if !raced || attempt + 1 == MERGE_ATTEMPTS {
                return self.answer(outcome, admitted, asked.0);
            }
            snapshot = self.read().await?;
        }
        Err(status::bad_request("apply failed: no merge was attempted"))
    }
}

/// Decodes a response for in-process callers. Network requests go through `FastPathService`, which sends objects
/// without decoding them.
fn told(answer: Result<ObjectAnswer, Status>) -> Result<Response<ObjectResponse>, Status> {
    answer.map(|answer| Response::new(answer.response()))
}

#[tonic::async_trait]
impl objects_server::Objects for ObjectsService {
    type WatchStream = BoxStream<'static, Result<WatchResponse, Status>>;

    async fn create(&self, request: Request<CreateRequest>) -> Result<Response<ObjectResponse>, Status> {
        told(self.create_for(&caller(&request), request.into_inner()).await)
    }

    async fn apply(&self, request: Request<ApplyRequest>) -> Result<Response<ObjectResponse>, Status> {
        told(self.apply_for(&caller(&request), request.into_inner()).await)
    }

    async fn update(&self, request: Request<UpdateRequest>) -> Result<Response<ObjectResponse>, Status> {
        told(self.update_for(&caller(&request), request.into_inner()).await)
    }

    async fn delete(&self, request: Request<DeleteRequest>) -> Result<Response<ObjectResponse>, Status> {
        told(self.delete_for(&caller(&request), request.into_inner()).await)
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<ObjectResponse>, Status> {
        told(self.get_for(&caller(&request), request.into_inner()).await)
    }

    /// Serves in-process callers only. See [`into_tonic_response`].
    async fn list(&self, request: Request<ListRequest>) -> Result<Response<ListResponse>, Status> {
        let (listed, _permit) = self.listed(&caller(&request), request.into_inner()).await?;
        Ok(Response::new(listed))
    }

    async fn revisions(&self, request: Request<RevisionsRequest>) -> Result<Response<RevisionsResponse>, Status> {
        let who = caller(&request);
        let request = request.into_inner();
        let key = known_key(request.key.as_ref())?;
        self.may(&who, (Verb::Read, &key))?;
        let snapshot = self.read().await?;
        let found =
            history::revisions(&snapshot, &key, (request.limit, history::since(&snapshot, &who, &key.namespace)));
        if found.revisions.is_empty() {
            return Err(status::not_found(&key, found.revision));
        }
        Ok(Response::new(found))
    }

    /// Serves in-process callers only. See [`into_tonic_response`].
    async fn watch(&self, request: Request<WatchRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let who = caller(&request);
        let (to, answers) = mpsc::channel(STREAM_BUFFER);
        let (watcher, lost) = self.watch_for(&who, request.into_inner(), to).await?;
        tokio::spawn(watcher.run(self.consensus.subscribe(), lost, self.cancel.clone()));
        Ok(Response::new(ReceiverStream::new(answers).map(|answer| answer?.message()).boxed()))
    }
}

fn is_service_write(command: &command::Kind) -> bool {
    matches!(command, command::Kind::Put(put) if put.object.as_ref().is_some_and(|object| object.as_service().is_some()))
}

/// Returns whether `command` is subject to the quota and disk space check. Nodes are exempt: they are few, and draining
/// one must work even when storage is full.
fn takes_room(command: &command::Kind) -> bool {
    let command::Kind::Put(put) = command else { return false };
    put.object.as_ref().is_none_or(|object| object.object_kind() != Kind::Node)
}

/// Converts a wire key, checking that it identifies exactly one object.
pub(super) fn known_key(key: Option<&fairlead_proto::v1::ObjectKey>) -> Result<Key, Status> {
    let key = key.map(Key::from_wire).ok_or_else(|| status::bad_request("an object key is required"))?;
    if key.kind == Kind::Unspecified || key.name.is_empty() {
        return Err(status::bad_request("the object key must have a kind and a name"));
    }
    if key.kind.is_namespaced() && key.namespace.is_empty() {
        return Err(status::bad_request(format!("a namespace is required for an object of kind {}", key.kind.title())));
    }
    Ok(key)
}

/// Returns the namespace of a list or watch. It is empty for cluster-scoped kinds, whatever was requested.
pub(super) fn place(kind: Kind, namespace: &str) -> &str {
    if kind.is_namespaced() { namespace } else { "" }
}

/// Generates the random values for admission, which must itself be deterministic.
fn draw() -> Draw {
    // The Kubernetes alphabet for generated names: no vowels and no look-alike characters.
    const ALPHABET: &[u8] = b"bcdfghjklmnpqrstvwxz2456789";
    let mut random = rand::rng();
    let suffix = (0..5).map(|_| char::from(ALPHABET[random.random_range(0..ALPHABET.len())])).collect();
    Draw { uid: uuid::Uuid::new_v4().to_string(), suffix }
}
