//! Released methods that were renamed or had tuple parameters. Each forwards to its successor.

#[doc(hidden)]
impl<P: crate::plane::Plane> crate::compile::Desired<P> {
    pub fn update_all_paced(
        &mut self,
        view: &fairlead_proto::view::NodeView,
        adjust: crate::compile::ServiceAdjuster<'_>,
    ) -> crate::compile::KernelUpdate<P> {
        Self::update_all_with(self, view, adjust)
    }
    pub fn replace_all(
        &mut self,
        view: &fairlead_proto::view::NodeView,
        adjust: crate::compile::ServiceAdjuster<'_>,
    ) -> crate::compile::KernelUpdate<P> {
        Self::update_all_without_ops(self, view, adjust)
    }
    pub fn replace(
        &mut self,
        view: &fairlead_proto::view::NodeView,
        touched: &std::collections::BTreeSet<fairlead_proto::view::NamespacedName>,
        adjust: crate::compile::ServiceAdjuster<'_>,
    ) -> crate::compile::KernelUpdate<P> {
        Self::update_without_ops(self, view, touched, adjust)
    }
    pub fn update_paced(
        &mut self,
        view: &fairlead_proto::view::NodeView,
        touched: &std::collections::BTreeSet<fairlead_proto::view::NamespacedName>,
        adjust: crate::compile::ServiceAdjuster<'_>,
    ) -> crate::compile::KernelUpdate<P> {
        Self::update_with(self, view, touched, adjust)
    }
}

#[doc(hidden)]
impl crate::ejection::Candidates {
    pub fn new(service: &fairlead_proto::view::ServiceView, facts: &crate::NodeFacts) -> Self {
        Self::default().updated(service, facts)
    }
}

#[doc(hidden)]
impl crate::flows::ReplySource {
    pub fn fits(&self, flow: &crate::flows::Flow) -> bool {
        Self::matches(self, flow)
    }
}

#[doc(hidden)]
impl crate::flows::FlowSelector {
    pub fn answering(&self) -> Option<std::net::IpAddr> {
        Self::reply_address(self)
    }
}

#[doc(hidden)]
impl crate::iptables::observed::ObservedRule {
    pub fn is(&self, other: &Self) -> bool {
        Self::is_same_rule(self, other)
    }
}

#[doc(hidden)]
impl crate::iptables::observed::Observed {
    pub fn has(&self, family_table: crate::iptables::FamilyTable, chain: &str) -> bool {
        Self::has_chain(self, family_table, chain)
    }
}

#[doc(hidden)]
impl crate::iptables::rule::Rule {
    pub fn to(self, target: crate::iptables::rule::Target) -> Self {
        Self::with_target(self, target)
    }
}

#[doc(hidden)]
impl crate::ipvs::shared_resources::MarkAllocator {
    pub fn give(&mut self) -> Option<u32> {
        Self::allocate(self)
    }
    pub fn take(&mut self, number: u32) -> bool {
        Self::reserve(self, number)
    }
}

#[doc(hidden)]
impl crate::ipvs::shared_resources::SharedResources {
    pub fn shared(&self) -> impl Iterator<Item = (crate::ipvs::set::Set, crate::ipvs::set::Element)> {
        Self::shared_elements(self)
    }
    pub fn step(
        &mut self,
        changes: &crate::compile::Changes<crate::ipvs::IpvsPlane>,
        facts: &crate::NodeFacts,
    ) -> (Vec<crate::ipvs::op::Op>, bool) {
        Self::apply_changes(self, changes, facts)
    }
    pub fn change(
        &mut self,
        (name, old, new): (
            &fairlead_proto::view::NamespacedName,
            Option<&crate::ipvs::rules::Rules>,
            Option<&crate::ipvs::rules::Rules>,
        ),
        previous_state: &mut crate::ipvs::shared_resources::PreviousState,
    ) {
        Self::record_change(self, name, old, new, previous_state)
    }
}

#[doc(hidden)]
impl crate::ipvs::chain::Rule {
    pub fn text(&self, family: crate::Family) -> String {
        Self::render(self, family)
    }
}

#[doc(hidden)]
impl crate::ipvs::op::Op {
    pub fn rank(&self) -> u8 {
        Self::execution_order(self)
    }
}

#[doc(hidden)]
impl crate::ipvs::server::VirtualServerId {
    pub fn of(ip_protocol_port: (std::net::IpAddr, crate::service::Protocol, u16)) -> Self {
        Self::from_frontend(ip_protocol_port)
    }
    pub fn option(&self) -> String {
        Self::ipvsadm_option(self)
    }
}

#[doc(hidden)]
impl crate::ipvs::server::VirtualServer {
    pub fn of(plan: &crate::service::PortPlan, active: &[crate::service::Backend]) -> Option<Self> {
        Self::from_plan(plan, active)
    }
    pub fn by_mark(self) -> Self {
        Self::for_mark_selection(self)
    }
}

#[doc(hidden)]
impl crate::ipvs::set::Set {
    pub fn named(name: &str) -> Option<(crate::Family, Self)> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::nftables::shared_resources::SharedResources {
    pub fn page(&self, family: crate::Family) -> &crate::nftables::shared_resources::FamilyResources {
        Self::family(self, family)
    }
    pub fn page_mut(&mut self, family: crate::Family) -> &mut crate::nftables::shared_resources::FamilyResources {
        Self::family_mut(self, family)
    }
    pub fn tighten(&mut self) {
        Self::shrink_to_fit(self)
    }
    pub fn change(
        &mut self,
        change: crate::nftables::shared_resources::ServiceChange<'_>,
        facts: &crate::NodeFacts,
        ops: &mut Vec<crate::nftables::op::Op>,
    ) -> bool {
        Self::apply_change(self, change, facts, ops)
    }
    pub fn take_in(
        &mut self,
        name: &fairlead_proto::view::NamespacedName,
        rules: &crate::nftables::rules::Rules,
        facts: &crate::NodeFacts,
    ) {
        Self::register(self, name, rules, facts)
    }
}

#[doc(hidden)]
impl crate::nftables::shared_resources::FamilyResources {
    pub fn adopt(&mut self, class: crate::nftables::class::Class, number: u16) {
        Self::adopt_class(self, class, number)
    }
    pub fn shared(
        &self,
    ) -> impl Iterator<Item = ((crate::nftables::set::Set, &crate::nftables::set::Bytes), &crate::nftables::set::Bytes)>
    {
        Self::shared_elements(self)
    }
}

#[doc(hidden)]
impl crate::nftables::class::Class {
    pub fn chain(self) -> String {
        Self::chain_name(self)
    }
    pub fn named(chain: &str) -> Option<Self> {
        Self::from_chain_name(chain)
    }
}

#[doc(hidden)]
impl crate::nftables::rules::Rules {
    pub fn classes(&self, family: crate::Family) -> impl Iterator<Item = crate::nftables::class::Class> {
        Self::partial_classes(self, family, crate::nftables::rules::WHOLE_POOLS)
    }
}

#[doc(hidden)]
impl crate::nftables::rules::PoolIdAllocator {
    pub fn give(&mut self) -> Option<u32> {
        Self::allocate(self)
    }
    pub fn go_past(&mut self, id: u32) {
        Self::advance_past(self, id)
    }
    pub fn take(&mut self, id: u32) -> bool {
        Self::reserve(self, id)
    }
}

#[doc(hidden)]
impl crate::nftables::set::Set {
    pub fn named(name: &str) -> Option<Self> {
        Self::from_name(name)
    }
}

#[doc(hidden)]
impl crate::nftables::set::Bytes {
    pub fn read(bytes: &[u8]) -> Self {
        Self::from_kernel(bytes)
    }
    pub fn from_net(&self, net: ipnet::IpNet) -> Self {
        Self::with_network(self, net)
    }
}

#[doc(hidden)]
impl crate::slow_start::SlowStartTracker {
    pub fn note(
        &mut self,
        name: &fairlead_proto::view::NamespacedName,
        service: Option<&fairlead_proto::view::ServiceView>,
        now_ms: u64,
    ) {
        Self::observe(self, name, service, now_ms)
    }
    pub fn keep(&mut self, exists: impl Fn(&fairlead_proto::view::NamespacedName) -> bool) {
        Self::retain(self, exists)
    }
    pub fn paced<'a>(
        &self,
        name: &fairlead_proto::view::NamespacedName,
        service: &'a fairlead_proto::view::ServiceView,
        now_ms: u64,
    ) -> std::borrow::Cow<'a, fairlead_proto::view::ServiceView> {
        Self::apply_weights(self, name, service, now_ms)
    }
    pub fn due(
        &mut self,
        before_ms: u64,
        now_ms: u64,
    ) -> std::collections::BTreeSet<fairlead_proto::view::NamespacedName> {
        Self::changed_between(self, before_ms, now_ms)
    }
    pub fn next(&self, now_ms: u64) -> Option<u64> {
        Self::next_step_at(self, now_ms)
    }
}

#[doc(hidden)]
impl crate::release::ReleasedEndpoints {
    pub fn note(
        &mut self,
        released: &[(fairlead_proto::view::NamespacedName, fairlead_proto::v1::Endpoint)],
        now_ms: u64,
    ) {
        Self::record(self, released, now_ms)
    }
    pub fn forget(&mut self, name: &fairlead_proto::view::NamespacedName) {
        Self::remove(self, name)
    }
    pub fn keep(&mut self, exists: impl Fn(&fairlead_proto::view::NamespacedName) -> bool) {
        Self::retain(self, exists)
    }
    pub fn shown<'a>(
        &self,
        name: &fairlead_proto::view::NamespacedName,
        service: std::borrow::Cow<'a, fairlead_proto::view::ServiceView>,
    ) -> std::borrow::Cow<'a, fairlead_proto::view::ServiceView> {
        Self::add_to_service(self, name, service)
    }
    pub fn next(&self) -> Option<u64> {
        Self::next_expiry(self)
    }
}

#[doc(hidden)]
impl crate::service::PortPlan {
    pub fn internal(&self) -> &[crate::service::Backend] {
        Self::internal_backends(self)
    }
    pub fn outside(&self) -> &[crate::service::Backend] {
        Self::external_backends(self)
    }
}

#[doc(hidden)]
impl crate::trace::TraceRecorder {
    pub fn step(&mut self, location: crate::trace::RuleLocation<'_>, effect: &str, share: f64) {
        Self::record_step(self, location, effect, share)
    }
    pub fn end(&mut self, end: crate::trace::TraceOutcome, share: f64) {
        Self::record_outcome(self, end, share)
    }
    pub fn done(self) -> crate::trace::PacketTrace {
        Self::finish(self)
    }
}

#[doc(hidden)]
impl crate::Family {
    pub fn of(address: std::net::IpAddr) -> Self {
        Self::from_ip(address)
    }
}
