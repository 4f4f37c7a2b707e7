//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl crate::pods::readiness::pending_reports::PendingReports {
    pub fn write(&self, report: fairlead_proto::v1::PodReadiness) {
        Self::record(self, report)
    }
    pub fn report_all(&self) {
        Self::resend_all(self)
    }
    pub fn take(&self, limit: usize) -> Vec<fairlead_proto::v1::PodReadiness> {
        Self::take_unsent(self, limit)
    }
}

#[doc(hidden)]
impl crate::sync::certificate::NodeCertificate {
    pub fn doubt(&self) {
        Self::request_rejoin(self)
    }
    pub fn learn(&self, servers: Vec<String>) {
        Self::set_servers(self, servers)
    }
    pub fn ends_s(&self) -> u64 {
        Self::expiry_seconds(self)
    }
}

#[doc(hidden)]
impl crate::diagnostics::queries::DataplaneQueries {
    pub fn answer(&self, query: &fairlead_proto::v1::DataplaneQuery) -> fairlead_proto::v1::DataplaneAnswer {
        Self::answer_with_ejections(self, query, &crate::services::outlier::Ejections::default())
    }
}

#[doc(hidden)]
impl crate::services::reconcile::drift_reports::DriftReports {
    pub fn note(&self, names: Vec<String>, count: u64) {
        Self::record(self, names, count)
    }
    pub fn put_back(&self, report: fairlead_proto::v1::DriftReport) {
        Self::requeue(self, report)
    }
}

#[doc(hidden)]
impl crate::kernel::linux::Iptables {
    pub fn other(
        names: &crate::plan::iptables::names::ChainNames,
        namespace: Option<std::path::PathBuf>,
    ) -> Option<Self> {
        Self::find_other_flavor(names, namespace)
    }
}

#[doc(hidden)]
impl crate::kernel::linux::Ipvs {
    pub fn is_here(&self) -> bool {
        Self::is_installed(self)
    }
}

#[doc(hidden)]
impl crate::pods::readiness::ProbeController {
    pub fn new(
        shared: std::sync::Arc<crate::cluster::view::shared::SharedView>,
        reports: std::sync::Arc<crate::pods::readiness::pending_reports::PendingReports>,
        node_ip: std::net::IpAddr,
        (locals_receiver, bus): (crate::pods::workload::LocalWorkloadsReceiver, crate::pods::workload::systemd::Bus),
    ) -> Self {
        Self::from_parts(shared, reports, node_ip, locals_receiver, bus)
    }
}

#[doc(hidden)]
impl<P: crate::plan::plane::Plane> crate::services::reconcile::Reconciler<P> {
    pub fn watched(
        self,
        read_requests: tokio::sync::mpsc::Receiver<crate::services::reconcile::consistent_read::ReadRequest<P>>,
        drift_reports: std::sync::Arc<crate::services::reconcile::drift_reports::DriftReports>,
    ) -> Self {
        Self::with_diagnostics(self, read_requests, drift_reports)
    }
    pub fn tells(self, status: std::sync::Arc<crate::services::reconcile::status::AgentStatus>) -> Self {
        Self::with_status(self, status)
    }
    pub fn audit_every(self, interval: std::time::Duration) -> Self {
        Self::with_check_interval(self, interval)
    }
}

#[doc(hidden)]
impl crate::cluster::view::shared::SharedView {
    pub fn have(&self) -> (u64, Vec<u8>) {
        Self::revision_and_digest(self)
    }
    pub fn fold(&self, parts: &[fairlead_proto::v1::NodeDelta]) -> Result<(), fairlead_proto::view::FoldError> {
        Self::apply_update(self, parts)
    }
    pub fn announce(&self) -> u64 {
        Self::publish(self)
    }
    pub fn look<T>(&self, read: impl FnOnce(&fairlead_proto::view::NodeView) -> T) -> T {
        Self::with_view::<T>(self, read)
    }
}

#[doc(hidden)]
impl crate::services::reconcile::status::AgentStatus {
    pub async fn turns(&self) -> bool {
        Self::is_alive(self).await
    }
    pub fn line(&self) -> String {
        Self::status_line(self)
    }
}

#[doc(hidden)]
impl crate::cluster::view::store::ViewStore {
    pub fn write(&mut self, bytes: &[u8]) -> std::io::Result<()> {
        Self::write_snapshot(self, bytes)
    }
}

#[doc(hidden)]
impl crate::sync::SyncClient {
    pub fn new(
        (greeting, certificate): (crate::sync::Greeting, std::sync::Arc<crate::sync::certificate::NodeCertificate>),
        shared: std::sync::Arc<crate::cluster::view::shared::SharedView>,
        dataplane: std::sync::Arc<crate::diagnostics::queries::DataplaneQueries>,
        (store, cluster): (crate::cluster::view::store::ViewStore, fairlead_proto::v1::Welcome),
    ) -> Self {
        Self::from_parts(greeting, certificate, shared, dataplane, store, cluster)
    }
    pub fn sharing(
        self,
        report: std::sync::Arc<crate::pods::workload::report::WorkloadReporter>,
        channel: tokio::sync::watch::Sender<Option<tonic::transport::Channel>>,
    ) -> Self {
        Self::with_workloads(self, report, channel)
    }
    pub fn tells(self, status: std::sync::Arc<crate::services::reconcile::status::AgentStatus>) -> Self {
        Self::with_status(self, status)
    }
    pub fn book(&self) -> std::sync::Arc<crate::pods::readiness::pending_reports::PendingReports> {
        Self::pod_reports(self)
    }
}

#[doc(hidden)]
impl<P: crate::plan::plane::Plane> crate::services::reconcile::consistent_read::ActiveReads<P> {
    pub async fn asked(&mut self) -> crate::services::reconcile::consistent_read::ReadRequest<P> {
        Self::next_request(self).await
    }
    pub fn executed(&mut self, ops: &[P::Op]) {
        Self::record_executed(self, ops)
    }
    pub fn refused(&mut self) {
        Self::invalidate_all(self)
    }
    pub fn answer(
        &mut self,
        request: crate::services::reconcile::consistent_read::ReadRequest<P>,
        desired: Option<&crate::plan::compile::Desired<P>>,
        revision: u64,
    ) {
        Self::respond(self, request, desired, revision)
    }
}

#[doc(hidden)]
impl crate::pods::workload::desired::SourceState {
    pub fn unread(now_ms: u64, is_explicit: bool) -> Self {
        Self::pending(now_ms, is_explicit)
    }
    pub fn off() -> Self {
        Self::disabled()
    }
    pub fn take(&mut self, result: Result<crate::pods::workload::desired::SourceSnapshot, String>, now_ms: u64) {
        Self::record_scan(self, result, now_ms)
    }
    pub fn is_awaited(&self) -> bool {
        Self::is_pending(self)
    }
}

#[doc(hidden)]
impl crate::pods::workload::desired::DesiredPods {
    pub fn absent(
        &self,
        source: fairlead_proto::model::workload::Source,
        origin: &str,
    ) -> crate::pods::workload::desired::AbsenceReason {
        Self::absence_reason(self, source, origin)
    }
}

#[doc(hidden)]
impl crate::pods::workload::spec::ShortForm {
    pub fn named(name: String) -> Self {
        Self::with_name(name)
    }
    pub fn form(self) -> Result<crate::pods::workload::spec::WorkloadSpec, String> {
        Self::into_spec(self)
    }
    pub fn take(&mut self, key: &str, value: &str) -> Result<(), String> {
        Self::set_option(self, key, value)
    }
}

#[doc(hidden)]
impl crate::pods::workload::local::LocalWorkload {
    pub fn held(&self, run: &str) -> Option<&str> {
        Self::not_ready_reason(self, run)
    }
}

#[doc(hidden)]
impl crate::pods::workload::report::WorkloadReporter {
    pub fn tell(&self, desired: &crate::pods::workload::desired::DesiredPods, problems: Vec<String>) -> bool {
        Self::update(self, desired, problems)
    }
    pub fn event(&self) -> Option<String> {
        Self::pop_event(self)
    }
    pub fn put_back(&self, event: String) {
        Self::requeue_event(self, event)
    }
    pub fn again(&self) {
        Self::resend(self)
    }
    pub fn take(&self) -> Option<fairlead_proto::v1::WorkloadReport> {
        Self::take_unsent(self)
    }
}

// Released with these traits, which newer private fields lack.
impl std::panic::UnwindSafe for crate::host::Options {}
impl std::panic::RefUnwindSafe for crate::host::Options {}
impl std::panic::UnwindSafe for crate::services::outlier::Ejections {}
impl std::panic::RefUnwindSafe for crate::services::outlier::Ejections {}
impl std::panic::UnwindSafe for crate::sync::certificate::NodeCertificate {}
impl std::panic::RefUnwindSafe for crate::sync::certificate::NodeCertificate {}
