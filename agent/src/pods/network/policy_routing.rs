//! Keeps the host's policy routing from sending packets for pods to another table, which lacks the pods' routes.
//!
//! A host without such rules gets none, because any rule makes the kernel's route lookups slower.

use crate::kernel::linux::routing_rules;
use crate::kernel::network::{RoutingRule, RuleAction, RuleSelector};
use crate::kernel::snapshot::{LOCAL_TABLE, MAIN_TABLE};
use crate::plan::Family;
use ipnet::IpNet;
use std::io;

/// The table that the kernel's last rule uses.
const DEFAULT_TABLE: u32 = 253;
/// How far the rule comes before the host's first. Those of `host::source_routes` take the priorities in between.
const PRIORITY_DISTANCE: u32 = 4;

/// Installs the rules for these ranges, and removes all others. Blocks.
pub(super) fn sync(ranges: &[IpNet]) -> io::Result<()> {
    let installed = routing_rules::list()?;
    routing_rules::sync_destinations(&installed, &plan(&installed, ranges))
}

fn plan(installed: &[RoutingRule], ranges: &[IpNet]) -> Vec<RoutingRule> {
    let mut wanted = Vec::new();
    for range in ranges {
        let family = Family::from_ip(range.addr());
        let diverting = installed.iter().filter(|rule| rule.family == family && may_divert(rule));
        let Some(first) = diverting.map(|rule| rule.priority).min() else { continue };
        wanted.push(RoutingRule {
            family,
            // Priority 0 is that of the host's own addresses.
            priority: first.saturating_sub(PRIORITY_DISTANCE).max(1),
            selector: RuleSelector::Destination(*range),
            action: RuleAction::LookupWithoutDefault(MAIN_TABLE),
        });
    }
    wanted
}

fn may_divert(rule: &RoutingRule) -> bool {
    let is_foreign = matches!(rule.selector, RuleSelector::Source(_) | RuleSelector::Other);
    // The rule of VRFs names no table.
    let ordinary_tables = [0, DEFAULT_TABLE, MAIN_TABLE, LOCAL_TABLE];
    is_foreign && matches!(rule.action, RuleAction::Lookup(table) if !ordinary_tables.contains(&table))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rule_precedes_the_first_that_leads_to_another_table() {
        let foreign = |priority, table| RoutingRule {
            family: Family::V4,
            priority,
            selector: RuleSelector::Other,
            action: RuleAction::Lookup(table),
        };
        let ranges = ["10.244.0.0/14", "fd00:244::/48"].map(|range| range.parse().unwrap());
        let mut rules = vec![foreign(0, LOCAL_TABLE), foreign(32_766, MAIN_TABLE)];
        assert_eq!(plan(&rules, &ranges), []);
        rules.extend([foreign(5_000, 52), foreign(100, 7)]);
        let planned = plan(&rules, &ranges);
        assert_eq!(Vec::from_iter(planned.iter().map(|rule| (rule.family, rule.priority))), [(Family::V4, 96)]);
    }
}
