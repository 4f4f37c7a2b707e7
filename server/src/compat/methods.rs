//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::api::encoded_response::EncodedObjectResponse {
    pub fn read(object: prost::bytes::Bytes, revision: u64) -> Self {
        Self::from_read(object, revision)
    }
    pub fn decided(
        outcome: fairlead_proto::internal::v1::Outcome,
        warnings: Vec<String>,
    ) -> Result<Self, tonic::Status> {
        Self::from_outcome(outcome, warnings)
    }
    pub fn decoded(&self) -> fairlead_proto::model::ObjectRef {
        Self::decode(self)
    }
    pub fn response(self) -> fairlead_proto::v1::ObjectResponse {
        Self::into_response(self)
    }
    pub fn framed(self) -> crate::transport::grpc::framed::Framed {
        Self::into_framed(self)
    }
}

#[doc(hidden)]
impl crate::api::authz::Verb {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::api::authz::Role {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::api::bearer::BearerAuthenticator {
    pub async fn identify(
        &self,
        certificate_identity: &crate::pki::identity::Identity,
        headers: &mut http::HeaderMap,
    ) -> Result<crate::pki::identity::Identity, tonic::Status> {
        Self::authenticate(self, certificate_identity, headers).await
    }
    pub async fn over(self, identity: crate::pki::identity::Identity) {
        Self::wait_until_invalid(self, identity).await
    }
}

#[doc(hidden)]
impl crate::api::inflight_limit::InflightLimiter {
    pub fn place(
        self: &std::sync::Arc<Self>,
        identity: &crate::pki::identity::Identity,
        read_only: bool,
    ) -> Option<crate::api::inflight_limit::InflightPermit> {
        Self::try_acquire(self, identity, read_only)
    }
}

#[doc(hidden)]
impl crate::api::inflight_limit::InflightPermit {
    pub fn weigh(&mut self, bytes: usize) -> bool {
        Self::try_reserve(self, bytes)
    }
}

#[doc(hidden)]
impl crate::api::objects::ObjectsService {
    pub fn allowing_external_ips(self, ranges: Vec<ipnet::IpNet>) -> Self {
        Self::with_external_ips(self, ranges)
    }
    pub fn within(self, quota: crate::maintenance::quota::QuotaGate) -> Self {
        Self::with_quota(self, quota)
    }
    pub fn audited(self, audit: Option<std::sync::Arc<crate::api::audit_log::Audit>>) -> Self {
        Self::with_audit_log(self, audit)
    }
    pub fn may(
        &self,
        identity: &crate::pki::identity::Identity,
        (verb, key): (crate::api::authz::Verb, &fairlead_proto::model::Key),
    ) -> Result<(), tonic::Status> {
        Self::authorize(self, identity, verb, key)
    }
    pub async fn turn(
        &self,
        identity: &crate::pki::identity::Identity,
    ) -> Result<crate::api::list_limit::ListPermit, tonic::Status> {
        Self::acquire_list_permit(self, identity).await
    }
    pub async fn reached(&self, revision: u64) -> Result<std::sync::Arc<crate::machine::Snapshot>, tonic::Status> {
        Self::wait_for_revision(self, revision).await
    }
    pub async fn create_admitted(
        &self,
        identity: &crate::pki::identity::Identity,
        (admitted, options): (&crate::api::admission::Admitted, &fairlead_proto::v1::WriteOptions),
    ) -> Result<crate::api::encoded_response::EncodedObjectResponse, tonic::Status> {
        Self::create_object(self, identity, admitted, options).await
    }
    pub async fn update_admitted(
        &self,
        identity: &crate::pki::identity::Identity,
        (admitted, options): (&crate::api::admission::Admitted, &fairlead_proto::v1::WriteOptions),
    ) -> Result<crate::api::encoded_response::EncodedObjectResponse, tonic::Status> {
        Self::update_object(self, identity, admitted, options).await
    }
}

#[doc(hidden)]
impl crate::api::list_limit::ListLimiter {
    pub async fn take(
        &self,
        identity: &crate::pki::identity::Identity,
    ) -> Result<crate::api::list_limit::ListPermit, tokio::sync::AcquireError> {
        Self::acquire(self, identity).await
    }
}

#[doc(hidden)]
impl crate::api::workloads::WorkloadsService {
    pub fn of(objects: &crate::api::objects::ObjectsService) -> Self {
        Self::from_objects(objects)
    }
}

#[doc(hidden)]
impl crate::api::audit_log::Audit {
    pub fn alarm(&self, member: &str, alarms: std::sync::Arc<crate::runtime::alarms::Alarms>) {
        Self::set_alarms(self, member, alarms)
    }
    pub fn write_outcome(
        &self,
        (identity, rpc): (&crate::pki::identity::Identity, &str),
        object: &str,
        outcome: Result<u64, &tonic::Status>,
    ) {
        Self::record_outcome(self, identity, rpc, object, outcome)
    }
}

#[doc(hidden)]
impl crate::config::Config {
    pub fn shown(&self) -> serde_json::Value {
        Self::to_redacted_json(self)
    }
}

#[doc(hidden)]
impl crate::controller::apiservers::ServerTracker {
    pub fn round(
        &mut self,
        term: u64,
        responses: &std::collections::BTreeMap<u64, Option<fairlead_proto::v1::MemberStatus>>,
    ) -> std::collections::BTreeSet<std::net::SocketAddr> {
        Self::record_poll(self, term, responses)
    }
}

#[doc(hidden)]
impl<T: prost::Message + Default> crate::transport::grpc::call::Call<T> {
    pub async fn only(&mut self) -> Result<T, tonic::Status> {
        Self::single_message(self).await
    }
}

#[doc(hidden)]
impl<T: tokio::io::AsyncWrite + Unpin> crate::transport::grpc::cork::Cork<T> {
    pub async fn around<F: Future>(&self, connection: F) -> std::io::Result<F::Output> {
        Self::drive::<F>(self, connection).await
    }
}

#[doc(hidden)]
impl crate::transport::grpc::framed::Framed {
    pub fn of(message: &impl prost::Message) -> Self {
        Self::encode(message)
    }
    pub fn with_field((tag, encoded): (u32, &prost::bytes::Bytes), rest: &impl prost::Message) -> Self {
        Self::with_encoded_field(tag, encoded, rest)
    }
    pub fn of_field((tag, encoded): (u32, &prost::bytes::Bytes), rest: &impl prost::Message) -> Self {
        Self::nested_in_field(tag, encoded, rest)
    }
}

#[doc(hidden)]
impl crate::http::Limits {
    pub const SCRAPED: Self = Self::METRICS;
    pub const SERVED: Self = Self::REST_API;
}

#[doc(hidden)]
impl crate::kube::response::ApiResponse {
    pub fn bytes(body: prost::bytes::Bytes) -> Self {
        Self::json_bytes(body)
    }
    pub fn warning(self, warnings: Vec<String>) -> Self {
        Self::with_warnings(self, warnings)
    }
    pub fn yaml(self) -> Self {
        Self::into_yaml(self)
    }
    pub fn pretty(self) -> Self {
        Self::into_pretty(self)
    }
    pub fn is_long(&self) -> bool {
        Self::is_large(self)
    }
    pub fn response(self, request_headers: &http::HeaderMap) -> http::Response<axum::body::Body> {
        Self::into_http(self, request_headers)
    }
}

#[doc(hidden)]
impl crate::kube::failure::Failure {
    pub fn no_such_verb() -> Self {
        Self::method_not_allowed()
    }
    pub fn media_type(accepted: &str) -> Self {
        Self::unsupported_media_type(accepted)
    }
}

#[doc(hidden)]
impl crate::kube::render_cache::RenderCache {
    pub fn all(
        &self,
        (view, format): (crate::kube::view::View, crate::kube::render_cache::ItemFormat),
        objects: &[fairlead_proto::model::ObjectRef],
    ) -> Vec<prost::bytes::Bytes> {
        Self::get_or_render(self, view, format, objects)
    }
}

#[doc(hidden)]
impl crate::kube::view::View {
    pub fn of(resource: &fairlead_kube::kinds::Kind) -> Option<Self> {
        Self::for_resource(resource)
    }
    pub fn kinds(self) -> Vec<fairlead_proto::v1::Kind> {
        Self::source_kinds(self)
    }
    pub fn own(self) -> Option<fairlead_proto::v1::Kind> {
        Self::stored_kind(self)
    }
    pub fn shows(self, kind: fairlead_proto::v1::Kind) -> bool {
        Self::serves_directly(self, kind)
    }
    pub fn table(self) -> fairlead_kube::compat::table::Of {
        Self::table_kind(self).into()
    }
}

#[doc(hidden)]
impl crate::kube::view::ViewSelector {
    pub fn of_made(selectors: (&str, &str)) -> Result<Self, crate::api::list::ListError> {
        Self::for_synthetic(selectors)
    }
    pub fn since(&mut self, revision: u64) {
        Self::set_since(self, revision)
    }
    pub fn named(self, name: &str) -> Self {
        Self::with_name(self, name)
    }
    pub fn changed(
        &self,
        change: &crate::machine::Change,
    ) -> Vec<(fairlead_proto::v1::EventType, crate::kube::view::EventObject)> {
        Self::events_for(self, change)
    }
}

#[doc(hidden)]
impl crate::kube::RestApi {
    pub fn new(
        objects: crate::api::objects::ObjectsService,
        (consensus, nodes): (crate::raft::Consensus, std::sync::Arc<crate::cluster::Nodes>),
        cancel: tokio_util::sync::CancellationToken,
    ) -> Self {
        Self::from_parts(objects, consensus, nodes, cancel)
    }
}

#[doc(hidden)]
impl crate::cluster::Nodes {
    pub fn local(&self) -> usize {
        Self::local_count(self)
    }
    pub async fn board(&self) -> crate::cluster::NodeOverview {
        Self::overview(self).await
    }
    pub async fn report(self: std::sync::Arc<Self>, cancel: tokio_util::sync::CancellationToken) {
        Self::run_reporter(self, cancel).await
    }
}

#[doc(hidden)]
impl crate::cluster::PeerApiHandler {
    pub fn complete(
        &self,
        nodes: std::sync::Arc<crate::cluster::Nodes>,
        sessions: std::sync::Arc<crate::sync::session::Sessions>,
    ) {
        Self::initialize(self, nodes, sessions)
    }
}

#[doc(hidden)]
impl crate::pki::authority::Purpose {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::pki::files::PkiDir {
    pub fn of(data_dir: &std::path::Path) -> std::io::Result<Self> {
        Self::open(data_dir)
    }
    pub fn authorities(&self) -> std::path::PathBuf {
        Self::ca_dir(self)
    }
    pub fn keep(
        &self,
        purpose: crate::pki::authority::Purpose,
        credentials: &fairlead_proto::tls::Credentials,
    ) -> std::io::Result<()> {
        Self::save_credentials(self, purpose, credentials)
    }
    pub fn put_authority(&self, authority: &fairlead_proto::internal::v1::Authority) -> std::io::Result<()> {
        Self::save_authority(self, authority)
    }
    pub fn drop_authorities(&self) -> std::io::Result<()> {
        Self::remove_authorities(self)
    }
}

#[doc(hidden)]
impl crate::pki::identity::Identity {
    pub fn of_certificate(certificate: &rustls::pki_types::CertificateDer<'_>) -> Self {
        Self::from_certificate(certificate)
    }
    pub fn person(&self) -> Self {
        Self::principal(self)
    }
}

#[doc(hidden)]
impl crate::maintenance::certificates::MemberCertificates {
    pub fn joined(
        config: crate::maintenance::certificates::PkiConfig,
        current: [fairlead_proto::tls::Credentials; 2],
    ) -> Result<Self, crate::maintenance::certificates::PkiError> {
        Self::from_enrollment(config, current)
    }
    pub fn is_there(data_dir: &std::path::Path) -> Result<bool, crate::maintenance::certificates::PkiError> {
        Self::exists_in(data_dir)
    }
    pub fn life(&self) -> std::time::Duration {
        Self::lifetime(self)
    }
}

#[doc(hidden)]
impl crate::storage::joined::JoinRecord {
    pub fn note_start(&self, data_dir: &std::path::Path) -> std::io::Result<()> {
        Self::mark_started(self, data_dir)
    }
}

#[doc(hidden)]
impl crate::storage::raft_types::EncodedEntry {
    pub fn is_known(&self) -> bool {
        Self::has_known_command(self)
    }
}

#[doc(hidden)]
impl crate::raft::Consensus {
    pub async fn manage_here(
        &self,
        change: fairlead_proto::internal::v1::manage_request::Change,
    ) -> Result<fairlead_proto::internal::v1::ManageResponse, crate::raft::membership::ManageError> {
        Self::manage_locally(self, change).await
    }
    pub fn strays(&self) -> Vec<fairlead_proto::internal::v1::Member> {
        Self::members_outside_raft(self)
    }
    pub async fn is_turning(&self) -> bool {
        Self::is_responsive(self).await
    }
    pub fn local(&self) -> std::sync::Arc<crate::machine::Snapshot> {
        Self::local_snapshot(self)
    }
    pub fn position(&self) -> (std::sync::Arc<crate::machine::Snapshot>, (u64, u64)) {
        Self::snapshot_with_position(self)
    }
    pub fn traced(&self) -> &crate::runtime::trace_contexts::TraceContexts {
        Self::trace_contexts(self)
    }
    pub fn is_followed(&self, within: std::time::Duration) -> bool {
        Self::is_leader_with_quorum(self, within)
    }
    pub fn is_led(&self) -> bool {
        Self::has_active_leader(self)
    }
    pub fn is_returning(&self) -> bool {
        Self::is_rejoining(self)
    }
    pub async fn peer(
        &self,
        id: u64,
    ) -> Result<fairlead_proto::internal::v1::peer_client::PeerClient<tonic::transport::Channel>, crate::raft::ReadError>
    {
        Self::peer_client(self, id).await
    }
    pub fn header(&self, to: u64) -> fairlead_proto::internal::v1::PeerHeader {
        Self::peer_header(self, to)
    }
    pub fn proposals(&self) -> usize {
        Self::in_flight_proposals(self)
    }
}

#[doc(hidden)]
impl crate::transport::connection_limit::ConnectionLimit {
    pub async fn take(self: &std::sync::Arc<Self>) -> crate::transport::connection_limit::ConnectionSlot {
        Self::acquire(self).await
    }
}

#[doc(hidden)]
impl crate::transport::listener::HttpListener {
    pub fn revocable(
        listener: crate::transport::listener::ListenSocket,
        security: crate::transport::listener::Security,
        revocations: Option<crate::pki::revocation::RevocationList>,
    ) -> std::io::Result<Self> {
        Self::for_port(listener, security, revocations, crate::runtime::open_files::Port::Rest)
    }
}

#[doc(hidden)]
impl crate::storage::log_size::LogSize {
    pub fn surplus(&self, max_bytes: u64) -> Option<u64> {
        Self::purge_target(self, max_bytes)
    }
}

#[doc(hidden)]
impl crate::storage::StateMachine {
    pub fn traced(&self) -> std::sync::Arc<crate::runtime::trace_contexts::TraceContexts> {
        Self::trace_contexts(self)
    }
}

#[doc(hidden)]
impl crate::storage::RejoinMarker {
    pub async fn note(&self) -> std::io::Result<()> {
        Self::clear(self).await
    }
}

#[doc(hidden)]
impl crate::storage::OpenTracker {
    pub fn is_held(&self) -> bool {
        Self::is_open(self)
    }
}

#[doc(hidden)]
impl crate::storage::Storage {
    pub fn held(&self) -> crate::storage::OpenTracker {
        Self::open_tracker(self)
    }
    pub async fn set_returning(&mut self) -> std::io::Result<()> {
        Self::mark_rejoining(self).await
    }
    pub fn end_of_return(&self) -> crate::storage::RejoinMarker {
        Self::rejoin_marker(self)
    }
}

#[doc(hidden)]
impl crate::storage::SnapshotFile {
    pub fn measured(self) -> std::io::Result<Self> {
        Self::refresh_length(self)
    }
    pub fn aside(&self) -> &std::path::Path {
        Self::temp_path(self)
    }
    pub fn piece(&self, offset: u64, max_len: usize) -> std::io::Result<Vec<u8>> {
        Self::read_chunk(self, offset, max_len)
    }
    pub fn check(&self) -> std::io::Result<crate::storage::raft_types::SnapshotMeta> {
        Self::verify(self)
    }
}

#[doc(hidden)]
impl crate::storage::SnapshotStore {
    pub fn newest(&self) -> Option<crate::storage::raft_types::LogId> {
        Self::last_log_id(self)
    }
    pub fn adopt(
        &self,
        snapshot: &crate::storage::SnapshotFile,
        last_log_id: Option<crate::storage::raft_types::LogId>,
    ) -> std::io::Result<()> {
        Self::make_current(self, snapshot, last_log_id)
    }
}

#[doc(hidden)]
impl crate::sync::node_progress::AgentStatus {
    pub fn take_workloads(&mut self, report: fairlead_proto::v1::WorkloadReport) {
        Self::set_workloads(self, report)
    }
}

#[doc(hidden)]
impl crate::sync::node_progress::ProgressTable {
    pub fn hear(&self, node: &str, status: crate::sync::node_progress::AgentStatus) {
        Self::insert(self, node, status)
    }
    pub fn forget(&self, node: &str, server: &str) {
        Self::remove(self, node, server)
    }
    pub fn begin(&self, now: std::time::Instant) {
        Self::start_leading(self, now)
    }
    pub fn look<T>(
        &self,
        f: impl FnOnce(&std::collections::HashMap<String, crate::sync::node_progress::AgentStatus>) -> T,
    ) -> T {
        Self::with_statuses::<T>(self, f)
    }
    pub fn reports(&self) -> Vec<fairlead_proto::internal::v1::NodeReport> {
        Self::full_report(self)
    }
    pub fn news(&self) -> Vec<fairlead_proto::internal::v1::NodeReport> {
        Self::incremental_report(self)
    }
    pub fn take_report(&self, server: &str, reports: Vec<fairlead_proto::internal::v1::NodeReport>) {
        Self::merge_reports(self, server, reports)
    }
    pub fn twins(&self) -> Option<String> {
        Self::duplicate_agents_alarm(self)
    }
}

#[doc(hidden)]
impl crate::sync::drift::DriftLog {
    pub fn note(&self, node: &str, report: &fairlead_proto::v1::DriftReport, (revision, time): (u64, String)) {
        Self::record(self, node, report, revision, time)
    }
}

#[doc(hidden)]
impl crate::sync::stream_registry::StreamRegistry {
    pub async fn dataplane(
        &self,
        node: &str,
        query: fairlead_proto::v1::DataplaneQuery,
    ) -> Option<fairlead_proto::v1::DataplaneAnswer> {
        Self::query_dataplane(self, node, query).await
    }
}

#[doc(hidden)]
impl crate::sync::delta_cache::DeltaCache {
    pub fn has_step_from(&self, revision: Option<u64>) -> bool {
        Self::has_delta_from(self, revision)
    }
}

#[doc(hidden)]
impl crate::sync::encoded_delta::EncodedDelta {
    pub fn own(own: fairlead_proto::v1::NodeDelta) -> Self {
        Self::unshared(own)
    }
    pub fn and(self, shared: &[prost::bytes::Bytes], own: &fairlead_proto::v1::NodeDelta) -> Self {
        Self::with_shared_parts(self, shared, own)
    }
    pub fn ending(self, modify: impl FnOnce(&mut fairlead_proto::v1::NodeDelta)) -> Self {
        Self::modify_last(self, modify)
    }
}

#[doc(hidden)]
impl crate::sync::duplicate_agents::DuplicateAgents {
    pub fn hear(&mut self, node: &str, id_address: (&str, &str), (acknowledged, seen_at): (u64, std::time::Instant)) {
        Self::record(self, node, id_address, acknowledged, seen_at)
    }
    pub fn of(&self, node: &str, now: std::time::Instant) -> Option<(Vec<&str>, u64)> {
        Self::find(self, node, now)
    }
}

#[doc(hidden)]
impl crate::runtime::trace_contexts::TraceContexts {
    pub fn note(&self, revision: u64, traceparent: String) {
        Self::record(self, revision, traceparent)
    }
}

#[doc(hidden)]
impl crate::maintenance::quota::QuotaGate {
    pub fn refuses(&self) -> Option<std::sync::Arc<str>> {
        Self::rejection_reason(self)
    }
}

// Released with these traits, which newer private fields lack.
impl std::panic::UnwindSafe for crate::api::audit_log::Audit {}
impl std::panic::RefUnwindSafe for crate::api::audit_log::Audit {}
