//! Paths and names of earlier releases that have changed since, kept for programs written against them.
//!
//! The modules below mirror the released module tree, and the real modules re-export them as hidden items. Do not use
//! them in this workspace. `jepsen/tests/released_api` checks that nothing is missing.
#![allow(missing_docs, clippy::all)]

pub(crate) mod adapters;
mod lease;
mod methods;

pub fn run(
    config: crate::Config,
    cancel: tokio_util::sync::CancellationToken,
    started: Option<tokio::sync::oneshot::Sender<crate::raft::Consensus>>,
) -> futures::future::BoxFuture<'static, Result<(), crate::ServerError>> {
    crate::run_with(config, crate::RunOptions::default(), cancel, started)
}

pub mod api {
    pub mod watches {}

    pub mod admit {
        pub use crate::api::admission::{
            AdmissionError as Refused, Admitted, ExternalAddressPolicy as Allowed, RandomValues as Draw, apply,
            apply_field_validation as judged, check_external_addresses as permit, create, decode,
            decode_error_message as undecodable, decode_value, update,
        };
    }

    pub mod answer {
        pub use crate::api::encoded_response::EncodedObjectResponse as ObjectAnswer;
    }

    pub mod authz {
        pub use crate::api::authz::{
            AccessClass as Class, authorize_rpc as call, highest_role as highest, rpc_name as name,
        };
        pub fn may(
            state: &crate::machine::State,
            identity: &crate::pki::identity::Identity,
            (verb, namespace): (crate::api::authz::Verb, &str),
        ) -> Result<(), tonic::Status> {
            crate::api::authz::authorize(state, identity, verb, namespace)
        }
        pub fn may_with(
            state: &crate::machine::State,
            identity: &crate::pki::identity::Identity,
            (verb, key): (crate::api::authz::Verb, &fairlead_proto::model::Key),
        ) -> Result<(), tonic::Status> {
            crate::api::authz::authorize_object(state, identity, verb, key)
        }
    }

    pub mod bearer {
        pub use crate::api::bearer::{
            BearerAuthenticator as Bearers, InterruptibleBody as Until, invalid_token_status as refused,
            presented_token as offered,
        };
    }

    pub mod busy {
        pub use crate::api::inflight_limit::{
            InflightLimiter as Busy, InflightPermit as Place, LargeBodyState as Large, PermitBody as Held,
            PrefetchedBody as Begun,
        };
    }

    pub mod cluster {
        pub use crate::cluster::{local_dataplane, own_status};
    }

    pub mod list {
        pub use crate::api::list::{
            ListError as Unlisted, ListPage as Listed, PageRequest as Page, check_selector_lengths as bounded,
            inconsistent_token as inconsistent, token_revision as begun_at,
        };
        pub fn list(
            snapshot: &crate::machine::Snapshot,
            request: &fairlead_proto::v1::ListRequest,
            since: u64,
        ) -> Result<fairlead_proto::v1::ListResponse, crate::api::list::ListError> {
            crate::api::list::stored_list(snapshot, request, since).map(crate::api::list::StoredPage::into_response)
        }
    }

    pub mod maintenance {
        pub use crate::api::maintenance::MAX_CONCURRENT_SNAPSHOTS as SNAPSHOTS;
    }

    pub mod past {
        pub use crate::api::history::{
            current_object as now, deleted_with_namespace as went_along, hidden_through as since, object_at as at,
        };
        pub fn revisions(
            snapshot: &crate::machine::Snapshot,
            key: &fairlead_proto::model::Key,
            (limit, since): (u32, u64),
        ) -> fairlead_proto::v1::RevisionsResponse {
            crate::api::history::list_revisions(snapshot, key, limit, since)
        }
    }

    pub mod served {
        pub use crate::api::fast_path::{FastPathService as Served, MAX_REQUEST_BYTES as MAX_REQUEST};
    }

    pub mod status {
        pub use crate::api::status::{
            admission_failed as refused, history_expired as forgotten, list_failed as unlisted,
            not_found_at as not_there, proposal_failed as not_decided, read_failed as unreadable,
            storage_full as no_room,
        };
    }

    pub mod turns {
        pub use crate::api::list_limit::{ListLimiter as Turns, ListPermit as Turn};
    }
}

pub mod audit {
    pub use crate::api::audit_log::{Audit, Record};
}

pub mod controller {

    pub mod apiservers {
        pub use crate::controller::apiservers::{
            ServerTracker as Heard, first_address as address, plan_writes as wanted,
        };
    }

    pub mod audit {
        pub use crate::controller::consistency_check::{Comparison as Verdict, Digests, compare_digests as judge, run};
    }

    pub mod events {
        pub use crate::controller::events::expired_events as stale;
    }

    pub mod lease {
        pub use crate::compat::lease::{evaluate_leases, evaluate_leases as judge, expire_leases};
        pub use crate::controller::lease::LeaseDecision as Judgement;
        pub use crate::runtime::alarms::{ALARMS, Alarms};
        pub async fn run(
            consensus: crate::raft::Consensus,
            proposer: crate::raft::proposer::Proposer,
            (progress, alarms): (
                std::sync::Arc<crate::sync::node_progress::ProgressTable>,
                std::sync::Arc<crate::runtime::alarms::Alarms>,
            ),
            cancel: tokio_util::sync::CancellationToken,
        ) {
            expire_leases(consensus, proposer, progress, alarms, cancel).await
        }
    }
}

pub mod discover {
    pub use crate::http::prometheus_sd::{Discovery, router};
}

pub mod dns {
    pub use crate::compat::adapters::{LocalFn, ReadFn, Server};
    pub use fairlead_server_dns::{Config, DnsError, ReadFailed, StalePolicy};

    pub mod answer {
        pub use crate::compat::adapters::answer;
        pub use fairlead_server_dns::answer::{Answer, MAX_RECORDS as MOST_RECORDS, Query, SCHEMA_VERSION};
    }

    pub mod message {
        pub use crate::compat::adapters::{View, reply};
        pub use fairlead_server_dns::compat::message::receive;
        pub use fairlead_server_dns::message::{
            MAX_UDP_BYTES as LARGEST_UDP, Origin as Via, Question, Received, UnavailableReason as Lack,
        };
    }

    pub mod zone {
        pub use fairlead_server_dns::zone::{BadZone, Zone, ZoneName as Place};
    }
}

pub mod grpc {
    pub use crate::transport::grpc::{Limits, Services};
    pub async fn serve(
        listener: impl futures::Stream<Item = crate::transport::listener::Connection> + Unpin,
        (router, limits): (impl crate::transport::grpc::Services, crate::transport::grpc::Limits),
        cancel: tokio_util::sync::CancellationToken,
    ) {
        crate::transport::grpc::run_server(listener, router, limits, cancel).await
    }

    pub mod call {
        pub use crate::transport::grpc::call::{Call, Deframer as Pieces};
    }

    pub mod cork {
        pub use crate::transport::grpc::cork::{Cork, Corked, corked};
    }

    pub mod framed {
        pub use crate::transport::grpc::framed::{
            Framed, SendFuture as Sends, streaming_response as many, unary_response as one,
        };
    }

    pub mod stream {
        pub use crate::transport::grpc::stream::MessageSender as Outlet;
    }
}

pub mod http {
    pub use crate::runtime::metrics::RenderMetrics;
    pub async fn serve(
        listener: crate::transport::listener::HttpListener,
        (router, limits): (axum::Router, crate::http::Limits),
        cancel: tokio_util::sync::CancellationToken,
    ) -> std::io::Result<()> {
        crate::http::run_server(listener, router, limits, cancel).await
    }
}

pub mod kube {
    pub use crate::kube::RestApi as Kube;

    pub mod accept {
        pub use fairlead_kube::accept::{
            LIST_AS_PARTIAL, MetaVersion as Version, NotAcceptable, OBJECT_AS_PARTIAL_LIST, ResponseFormat as Wanted,
            RouteKind as Endpoint, negotiate as wanted,
        };
    }

    pub mod answer {
        pub use crate::kube::response::ApiResponse as Answer;
    }

    pub mod body {
        pub use crate::kube::body::decode_json as json;
    }

    pub mod discovery {
        pub use fairlead_kube::discovery::{
            AGGREGATED, BuildInfo as Build, aggregated_core, aggregated_groups, api_group, api_groups, api_resources,
            api_versions, version,
        };
    }

    pub mod failure {
        pub use crate::kube::failure::{delete_success as success, patch_failure as refused_patch};
        pub fn cannot(
            identity: &crate::pki::identity::Identity,
            (verb, resource): (&str, &str),
            location: (&str, &str),
        ) -> String {
            crate::kube::failure::forbidden_message(identity, verb, resource, location)
        }
    }

    pub mod fields {
        pub use fairlead_kube::fields::{
            ApplyError as Refused, Conflict, Conflicts, FieldPath as Path, FieldSet as Set, MAX_DEPTH,
            MAX_MANAGER_NAME_BYTES as MANAGER_MAX, MAX_UPDATE_ENTRIES as UPDATES_MAX, ManagedFields as Managers,
            ManagedFieldsEntry as Entry, Number, Operation, PathElement as Step, Scalar, WriteContext as By, apply,
            last_applied, owned_fields as owned, resolve_manager_name as manager_of, update,
            validate_manager_name as check_manager,
        };
    }

    pub mod kinds {
        pub use fairlead_kube::kinds::{Kind, Subresource, at_path, group_version, group_versions, kinds, of_object};
    }

    pub mod mistyped {
        pub use fairlead_kube::type_errors::describe_first as first;
    }

    pub mod openapi {
        pub use fairlead_kube::openapi::{
            V2_PROTOBUF, V2_PROTOBUF_ACCEPT as V2_PROTOBUF_ASKED, definition_name as definition_of, definitions, hash,
            v2, v2_protobuf, v2_text, v3, v3_index, v3_key, v3_text,
        };
    }

    pub mod patch {
        pub use fairlead_kube::patch::{
            MAX_COPIED_BYTES as MAX_COPIED, MAX_DEPTH, MAX_OPERATIONS, MAX_STEPS, PatchError as Refused,
            PatchType as Type, apply,
        };
    }

    pub mod place {
        pub use fairlead_kube::schema_cursor::{Definitions, ListType as List, SchemaCursor as Place};
    }

    pub mod protobuf {
        pub use fairlead_kube::protobuf::{decode, kinds};
    }

    pub mod rendered {
        pub use crate::kube::render_cache::{ItemFormat as Form, RenderCache as Rendered};
        pub fn bytes(kind: fairlead_kube::compat::table::Of, form: Form, value: &serde_json::Value) -> bytes::Bytes {
            crate::kube::render_cache::serialize(kind.into(), form, value)
        }
    }

    pub mod request {
        pub use crate::kube::request::{
            ApiPath as Path, QueryOptions as Asked, ReadRevision as Revision, parse_dry_run as dry_run,
            parse_path as path, parse_query as query,
        };
    }

    pub mod table {
        pub use fairlead_kube::compat::table::*;
        pub use fairlead_kube::table::{
            IncludeObject as Include, TableOptions as Shape, format_age as age, human_duration,
            partial_metadata as partial,
        };
    }

    pub mod view {
        pub use crate::kube::view::{
            EventObject as Seen, ViewSelector as Selected, find_derived_slice as rendered_slice,
            namespaced_name as key_of,
        };
    }
}

pub mod maintenance {

    pub mod backups {
        use crate::maintenance::backups::{Options, Schedule, run_with};
        use crate::raft::Consensus;
        use crate::runtime::alarms::Alarms;
        use std::sync::Arc;
        use tokio::sync::watch;
        use tokio_util::sync::CancellationToken;

        pub async fn run(consensus: Consensus, schedule: Schedule, alarms: Arc<Alarms>, cancel: CancellationToken) {
            run_with(consensus, schedule, Options::default(), alarms, watch::Sender::default(), cancel).await;
        }
    }
}

pub mod metrics {
    pub fn sample(
        (consensus, nodes): (&crate::raft::Consensus, &crate::cluster::Nodes),
        limits: crate::maintenance::quota::Limits,
        certificates: Option<&crate::maintenance::certificates::MemberCertificates>,
    ) {
        crate::metrics::update_gauges(consensus, nodes, limits, certificates)
    }
}

pub mod names {
    pub use crate::cluster::Addresses;
    pub use crate::config::advertise::{advertised_address as reachable, certificate_names, https_address};
}

pub mod nodes {
    pub use crate::cluster::{NodeOverview as Shown, Nodes, PeerApiHandler as PeerFace};
}

pub mod pki {

    pub mod authority {
        pub use crate::pki::authority::MAX_GENERATIONS as GENERATIONS;
        pub fn sign(
            authorities: &[fairlead_proto::internal::v1::Authority],
            subject: &crate::pki::authority::Subject,
            request: &str,
            (now_ms, lifetime): (u64, std::time::Duration),
        ) -> Result<String, crate::pki::authority::SignError> {
            crate::pki::authority::sign_request(authorities, subject, request, now_ms, lifetime)
        }
    }

    pub mod files {
        pub use crate::pki::files::PkiDir as Folder;
    }

    pub mod identity {
        pub use crate::pki::identity::{
            ADMINS_GROUP as ADMINS, AuthMethod as Proof, MEMBERS_GROUP as MEMBERS, NODES_GROUP as NODES,
            RESERVED_PREFIXES as RESERVED, name_error as bad_name,
        };
    }

    pub mod keeper {
        pub use crate::maintenance::certificates::{
            MemberCertificates as Keeper, PkiConfig, PkiError, admin_config, init,
        };
        pub use crate::pki::authority::authorities;
        pub fn client_config(
            (cluster, user): (&str, &str),
            servers: &[String],
            credentials: &fairlead_proto::tls::Credentials,
        ) -> String {
            crate::maintenance::certificates::render_client_config(cluster, user, servers, credentials)
        }
    }

    pub mod listener {
        pub use crate::compat::transport::listener::connections;
        pub use crate::transport::listener::{Caller, Connection, HttpListener, ListenSocket as Port, Security};
    }
}

pub mod raft {

    pub mod joined {
        pub use crate::storage::joined::JoinRecord as Joined;
    }

    pub mod membership {
        pub use crate::raft::membership::describe_member_outside_raft as why_lost;
    }

    pub mod types {
        pub use crate::storage::raft_types::{
            EncodedEntry as Logged, Entry, LogId, MemberAddress, Membership, SnapshotMeta, StoredMembership,
            TypeConfig, Vote, member_id,
        };
    }
}

pub mod seats {
    pub use crate::transport::connection_limit::{
        ConnectionLimit as Seats, ConnectionSlot as Seat, InFlightCount as Requests, track_in_flight as seated,
    };
}

pub mod storage {
    pub use crate::storage::{IncomingSnapshot as Incoming, OpenTracker as Held, RejoinMarker as EndOfReturn};

    pub mod backup {
        pub use crate::storage::backup::{
            BackupInfo as Contents, cluster_identity as founding, read_restore_id as mark,
            write_restore_id as write_mark,
        };
        pub async fn restore(
            backup: &std::path::Path,
            data_dir: &std::path::Path,
            (name, initial_cluster): (&str, &[(String, String)]),
            revision_bump: u64,
        ) -> Result<u64, crate::storage::backup::RestoreError> {
            restore_data_dir(backup, data_dir, name, initial_cluster, revision_bump).await
        }
        pub async fn restore_data_dir(
            backup: &std::path::Path,
            data_dir: &std::path::Path,
            name: &str,
            initial_cluster: &[(String, String)],
            revision_bump: u64,
        ) -> Result<u64, crate::storage::backup::RestoreError> {
            use crate::storage::backup::restore_data_dir_with;
            restore_data_dir_with(backup, &Default::default(), data_dir, name, initial_cluster, revision_bump).await
        }
        pub fn inspect(path: &std::path::Path) -> std::io::Result<crate::storage::backup::BackupInfo> {
            crate::storage::backup::inspect_with(path, &Default::default())
        }
        pub fn write(
            writer: impl std::io::Write,
            snapshot: &crate::machine::Snapshot,
            position: (u64, u64),
        ) -> std::io::Result<()> {
            crate::storage::backup::write_with_domain(writer, snapshot, position, "")
        }
    }

    pub mod codec {
        pub use crate::storage::codec::{
            decode_entry as to_entry, decode_log_id as to_log_id, decode_log_record as to_log_record,
            decode_membership as to_membership, decode_snapshot_meta as to_snapshot_meta,
            decode_stored_membership as to_stored_membership, decode_vote as to_vote, encode_entry as entry,
            encode_log_id as log_id, encode_log_record as log_record, encode_membership as membership,
            encode_snapshot_meta as snapshot_meta, encode_stored_membership as stored_membership, encode_vote as vote,
        };
    }

    pub mod recover {
        pub use crate::storage::recover::{RecoveryReport as Recovered, read_former_fingerprints as former};
    }
}

pub mod sync {

    pub mod board {
        pub use crate::sync::node_progress::{AgentStatus as Word, ProgressTable as Board};
    }

    pub mod delta {
        pub use crate::sync::delta::{empty_delta as step, split_into_parts as parts};
    }

    pub mod drift {
        pub use crate::sync::drift::{DriftLog as Drifts, MAX_EVENTS as KEPT};
    }

    pub mod item {
        pub use crate::sync::view_items::{node_endpoint, node_item, pod_item, service_item};
    }

    pub mod links {
        pub use crate::sync::stream_registry::StreamRegistry as Links;
    }

    pub mod newest {
        pub use crate::sync::cache_updater::{LatestCache as Newest, run_updater as keep};
    }

    pub mod reach {
        pub use crate::sync::quorum_check::monitor as watch;
    }

    pub mod stamped {
        pub use crate::sync::delta_cache::DeltaCache as Stamped;
    }

    pub mod told {
        pub use crate::sync::encoded_delta::EncodedDelta as Told;
    }

    pub mod twins {
        pub use crate::sync::duplicate_agents::DuplicateAgents as Twins;
    }
}

pub mod tasks {
    pub use fairlead_proto::tasks::{Ended, Tasks};
}

pub mod traced {
    pub use crate::runtime::trace_contexts::TraceContexts as Traced;
}

pub mod tracer {
    pub use crate::transport::trace_layer::{TraceLayer as Tracer, TraceService as Spanned};
}

pub mod transport {

    pub mod listener {
        use crate::pki::revocation::RevocationList;
        use crate::runtime::open_files::Port;
        use crate::transport::listener::{Connection, ListenSocket, Security, port_connections};
        use tokio_stream::wrappers::ReceiverStream;

        pub fn connections(listener: ListenSocket, security: Security) -> ReceiverStream<Connection> {
            revocable_connections(listener, security, None)
        }
        pub fn revocable_connections(
            listener: ListenSocket,
            security: Security,
            revocations: Option<RevocationList>,
        ) -> ReceiverStream<Connection> {
            port_connections(listener, security, revocations, Port::Grpc)
        }
    }
}

pub mod upkeep {

    pub mod backups {
        pub use crate::compat::maintenance::backups::run;
        pub use crate::maintenance::backups::Schedule;
    }

    pub mod space {
        pub use crate::maintenance::quota::{
            Limits, QuotaGate as Space, StorageUsage as Seen, UsageDecision as Verdict, evaluate_usage as judge,
        };
        pub use crate::storage::disk::free_disk_bytes as free;
        pub async fn run(
            consensus: crate::raft::Consensus,
            limits: crate::maintenance::quota::Limits,
            (gate, alarms): (crate::maintenance::quota::QuotaGate, std::sync::Arc<crate::runtime::alarms::Alarms>),
            cancel: tokio_util::sync::CancellationToken,
        ) {
            crate::maintenance::quota::monitor(consensus, limits, gate, alarms, cancel).await
        }
    }
}

pub mod watch {

    pub mod happened {
        pub use crate::api::watch::events::{
            describe_change as told, event_for_change as event, events, find_event as named,
        };
    }

    pub mod history {
        pub use crate::machine::history::{
            Compacted, History, HistoryError, HistoryLoader as Restoring, MAX_HISTORY_BYTES as WINDOW_BYTES,
            MAX_HISTORY_EVENTS as WINDOW,
        };
    }

    pub mod stream {
        pub use crate::api::watch::stream::{
            STREAM_BUFFER, WatchSink as To, WatchView as Lens, Watcher, selected_objects as selected,
            watch_event as seen,
        };
    }
}

pub mod write {
    pub use crate::raft::proposer::Proposer as Writer;
    pub use crate::runtime::time::{now_ms, rfc3339, stamp};
}
