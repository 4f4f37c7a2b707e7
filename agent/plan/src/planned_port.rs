//! The plan of a Service port as the planners see it. Unlike the released [`PortPlan`], it can get new fields.

use crate::retry::Patience;
use crate::service::PortPlan;
use crate::{Family, first_choice};
use fairlead_proto::v1::ServiceItem;

/// The plan for one Service port in one address family.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PlannedPort {
    /// The part that earlier releases exported, and that the compiled rules carry.
    pub plan: PortPlan,
    pub family: Family,
    /// Whether all nodes must choose the same endpoint for a new client.
    pub shares_first_choice: bool,
    /// How long the port's refusals are hidden from its clients.
    pub patience: Patience,
}

impl PlannedPort {
    /// Completes the `plan` of one of `item`'s ports.
    pub fn new(plan: PortPlan, item: &ServiceItem, family: Family) -> Self {
        Self { family, shares_first_choice: first_choice::is_needed(&plan), patience: Patience::of(item), plan }
    }
}
