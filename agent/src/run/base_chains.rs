//! Lists the base chains of a node with every feature on, so that a review sees each new one.

use crate::host;
use crate::kernel::catalog::{BRIDGES_TABLE, PODS_TABLE, POLICY_TABLE, POOLS_TABLE, UPLINKS_TABLE};
use crate::kernel::keeper::{Table, TableFamily, TableId};
use crate::load_balancer::announce;
use crate::plan::host::{DNS_TABLE, OUTLIER_TABLE, TransitGuard};
use crate::plan::nftables::structure::{RequiredFeatures, TABLE, desired_structure};
use crate::plan::{Family, NodeFacts};
use crate::pods::network;
use crate::pods::policy;
use crate::services::shared_table;
use std::collections::BTreeMap;

const HOOKS: [&str; 6] = ["ingress", "prerouting", "input", "forward", "output", "postrouting"];

/// Has a line for each base chain, in the order of the hooks and priorities.
#[derive(Default)]
struct Listing(BTreeMap<(usize, i32, String), String>);

impl Listing {
    /// Adds a chain if the first of its `lines` is a declaration, such as `type nat hook output priority -100;`.
    fn add_chain(&mut self, table: &str, name: &str, lines: &[&str]) {
        let Some(declaration) = lines.first().and_then(|line| line.strip_prefix("type ")) else { return };
        let words: Vec<&str> = declaration.split([' ', ';']).collect();
        let after = |keyword| words[words.iter().position(|word| *word == keyword).unwrap() + 1];
        let kind = words[0];
        let hook = after("hook");
        let priority: i32 = after("priority").parse().unwrap();
        // A later packet skips a NAT chain, and most packets should leave any other at its first rule.
        let first_rule = if kind == "nat" { String::new() } else { format!(": {}", lines[1]) };
        let position = HOOKS.iter().position(|known| *known == hook).unwrap();
        let line = format!("{hook} {priority} {kind}, {table} {name}{first_rule}");
        self.0.entry((position, priority, format!("{table} {name}"))).or_insert(line);
    }

    fn add_tables(&mut self, name: &'static str, tables: Vec<(TableFamily, Table)>) {
        for (family, table) in tables {
            let id = TableId { family, name };
            for chain in table.script(id).split("\nchain ").skip(1) {
                let lines: Vec<&str> = chain.lines().collect();
                self.add_chain(&id.to_string(), lines[0].trim_end_matches(" {"), &lines[1..]);
            }
        }
    }

    fn add_data_plane(&mut self) {
        let mut facts = NodeFacts::default();
        facts.host.transit_guards.push(TransitGuard { family: Family::V4, interfaces: None, bridges: Vec::new() });
        let required = RequiredFeatures { affinities: [60].into(), ranges: [24].into(), ..RequiredFeatures::default() };
        for (name, lines) in desired_structure(Family::V4, &facts, &required).chains {
            let lines: Vec<&str> = lines.iter().map(String::as_str).collect();
            self.add_chain(&format!("ip {TABLE}"), &name, &lines);
        }
    }

    fn render(self) -> String {
        Vec::from_iter(self.0.into_values()).join("\n")
    }
}

#[test]
fn nftables_mode() {
    let is_ipvs = false;
    let mut listing = Listing::default();
    listing.add_data_plane();
    listing.add_tables(DNS_TABLE, vec![(TableFamily::Ip, host::dns_table())]);
    listing.add_tables(OUTLIER_TABLE, shared_table::all_tables(is_ipvs));
    listing.add_tables(POOLS_TABLE, announce::all_tables());
    listing.add_tables(PODS_TABLE, network::all_tables());
    listing.add_tables(POLICY_TABLE, policy::all_tables(is_ipvs));
    listing.add_tables(BRIDGES_TABLE, vec![(TableFamily::Inet, host::bridges_table())]);
    listing.add_tables(UPLINKS_TABLE, vec![(TableFamily::Inet, host::uplinks_table())]);
    insta::assert_snapshot!(listing.render());
}

/// Has only the tables that differ in IPVS mode.
#[test]
fn ipvs_mode() {
    let is_ipvs = true;
    let mut listing = Listing::default();
    listing.add_tables(OUTLIER_TABLE, shared_table::all_tables(is_ipvs));
    listing.add_tables(POLICY_TABLE, policy::all_tables(is_ipvs));
    insta::assert_snapshot!(listing.render());
}
