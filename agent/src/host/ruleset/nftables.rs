//! Parses the output of `nft --json list ruleset`, as libnftables-json(5) describes it.

use std::collections::BTreeMap;

use serde_json::Value;

use super::expression::{Key, single_entry};
use super::model::{Action, Base, Chain, Condition, Dnat, DnatPort, Family, Origin, Stage, Step, Table};
use crate::kernel::catalog;

/// The kernel's limit on the names of tables and chains, in bytes.
const MAX_NAME: usize = 255;

/// Returns whether a table is evaluated. Fairlead's own are not, except for the pod network's, which is a firewall too.
fn is_evaluated(table: &str) -> bool {
    let is_own = table == crate::plan::nftables::structure::TABLE || catalog::TABLES.contains(&table);
    !is_own || table == catalog::PODS_TABLE
}

/// The foreign `ip`, `ip6` and `inet` tables of a ruleset.
#[derive(Default)]
pub struct Listing {
    pub active: Vec<Table>,
    pub dormant: Vec<Table>,
}

pub fn parse(json: &str) -> Result<Listing, String> {
    let root: Value = serde_json::from_str(json).map_err(|error| format!("nft printed invalid JSON: {error}"))?;
    parse_tables(&root, is_evaluated)
}

/// Like [`parse`], but returns the tables that `is_wanted` selects.
pub fn parse_tables(root: &Value, is_wanted: impl Fn(&str) -> bool) -> Result<Listing, String> {
    let objects = root["nftables"].as_array().ok_or("the output of nft has no \"nftables\" array")?;
    let mut tables = BTreeMap::new();
    for (kind, object) in objects.iter().filter_map(single_entry) {
        let family = family(&object["family"]);
        let table_name = name(&object[if kind == "table" { "name" } else { "table" }]);
        let (Some(family), Some(table_name)) = (family, table_name.filter(|name| is_wanted(name))) else {
            continue;
        };
        let key = (family.name(), table_name);
        match (kind, tables.get_mut(&key)) {
            ("table", _) => {
                let (origin, name) = (Origin::Nftables, table_name.to_owned());
                tables.insert(key, (Table { origin, family, name, chains: BTreeMap::new() }, may_be_dormant(object)));
            }
            ("chain", Some((table, _))) => {
                if let Some(name) = name(&object["name"]) {
                    table.chains.insert(name.to_owned(), Chain { base: base(object), ..Chain::default() });
                }
            }
            ("rule", Some((table, _))) => {
                if let Some(chain) = name(&object["chain"]).and_then(|name| table.chains.get_mut(name)) {
                    chain.rules.push(rule(&object["expr"]));
                    chain.native |= object["expr"].as_array().is_some_and(|statements| is_native(statements));
                }
            }
            _ => {}
        }
    }
    let mut listing = Listing::default();
    for (table, dormant) in tables.into_values() {
        if dormant { &mut listing.dormant } else { &mut listing.active }.push(table);
    }
    Ok(listing)
}

fn name(value: &Value) -> Option<&str> {
    value.as_str().filter(|name| name.len() <= MAX_NAME)
}

fn family(value: &Value) -> Option<Family> {
    [Family::Ip, Family::Ip6, Family::Inet].into_iter().find(|family| value == family.name())
}

/// nft 1.0.6 prints arbitrary text in place of a single flag, so any flag that is not recognized may be `dormant`.
fn may_be_dormant(table: &Value) -> bool {
    let is_harmless = |flag: &Value| flag == "owner" || flag == "persist";
    match table.get("flags") {
        None => false,
        Some(Value::Array(flags)) => !flags.iter().all(is_harmless),
        Some(flag) => !is_harmless(flag),
    }
}

fn base(chain: &Value) -> Option<Base> {
    Some(Base {
        stage: Stage::named(chain["hook"].as_str()?)?,
        priority: chain["prio"].as_i64()?,
        nat: chain["type"] == "nat",
        policy_drops: chain["policy"] == "drop",
    })
}

/// iptables-nft gives every rule a counter and never uses nftables sets or maps.
fn is_native(statements: &[Value]) -> bool {
    statements.iter().any(uses_set) || !statements.iter().any(|statement| statement.get("counter").is_some())
}

fn uses_set(statement: &Value) -> bool {
    let right = &statement["match"]["right"];
    let named = right.as_str().is_some_and(|text| text.starts_with('@'));
    named || right.get("set").is_some() || statement.get("vmap").is_some()
}

/// Returns whether any rule of a listing uses a set or a map.
pub fn uses_sets(json: &str) -> bool {
    let root: Value = serde_json::from_str(json).unwrap_or_default();
    let objects = root["nftables"].as_array().into_iter().flatten();
    objects.filter_map(|object| object["rule"]["expr"].as_array()).flatten().any(uses_set)
}

fn rule(statements: &Value) -> Vec<Step> {
    let Some(statements) = statements.as_array() else {
        return vec![Step::Act(Action::Unknown)];
    };
    let each = |statement| single_entry(statement).and_then(|(kind, body)| steps(kind, body));
    statements.iter().flat_map(|statement| each(statement).unwrap_or(vec![Step::Act(Action::Unknown)])).collect()
}

/// Translates one statement. Returns `None` if it is not understood.
fn steps(kind: &str, body: &Value) -> Option<Vec<Step>> {
    let may_end_rule = || vec![Step::Require(Condition::Unknown)];
    Some(match kind {
        "match" => {
            let key = Key::parse(&body["left"]);
            let comparison = key.compare(body["op"].as_str()?, &body["right"]);
            vec![Step::Require(key.dependencies()), Step::Require(comparison)]
        }
        "vmap" => verdict_map(body)?,
        "dnat" => dnat(body),
        "redirect" | "tproxy" => vec![Step::Act(Action::Rewrite(None))],
        "mangle" if rewrites_address_or_port(&body["key"]) => vec![Step::Act(Action::Rewrite(None))],
        "mangle" => mark_change(body).map_or_else(may_end_rule, |action| vec![Step::Act(action)]),
        "notrack" => vec![Step::Act(Action::Untrack)],
        "counter" | "log" | "continue" | "last" => Vec::new(),
        "limit" | "quota" | "meter" | "set" | "map" | "flow" | "dup" | "secmark" => may_end_rule(),
        "ct count" | "ct helper" | "ct timeout" | "ct expectation" => may_end_rule(),
        "xt" if body["type"] == "match" => may_end_rule(),
        _ => vec![Step::Act(verdict(kind, body)?)],
    })
}

fn verdict(kind: &str, body: &Value) -> Option<Action> {
    Some(match kind {
        "accept" => Action::Accept,
        "drop" => Action::Drop("drop"),
        "reject" => Action::Drop("reject"),
        "return" => Action::Return,
        "jump" => Action::Jump(name(&body["target"])?.to_owned()),
        "goto" => Action::Goto(name(&body["target"])?.to_owned()),
        _ => return None,
    })
}

fn verdict_map(body: &Value) -> Option<Vec<Step>> {
    let key = Key::parse(&body["key"]);
    let mut steps = vec![Step::Require(key.dependencies())];
    for entry in body["data"]["set"].as_array()? {
        let (kind, target) = single_entry(&entry[1])?;
        if entry[0] == "*" {
            // The catch-all element applies only if no other does, which separate steps cannot express.
            return None;
        }
        if kind != "continue" {
            steps.push(Step::ActIf(key.equals(&entry[0]), verdict(kind, target)?));
        }
    }
    Some(steps)
}

/// Translates `meta mark set meta mark | BITS` and `meta mark set meta mark & BITS`.
fn mark_change(body: &Value) -> Option<Action> {
    let (operator, operands) = single_entry(&body["value"])?;
    if body["key"]["meta"]["key"] != "mark" || operands[0] != body["key"] || operands.get(2).is_some() {
        return None;
    }
    let bits = u32::try_from(operands[1].as_u64()?).ok()?;
    match operator {
        "|" => Some(Action::Mark { mask: bits.into(), value: bits.into() }),
        "&" => Some(Action::Mark { mask: (!bits).into(), value: 0 }),
        _ => None,
    }
}

fn rewrites_address_or_port(key: &Value) -> bool {
    key.get("payload").is_some_and(|payload| {
        payload["field"].as_str().is_none_or(|field| ["saddr", "daddr", "sport", "dport"].contains(&field))
    })
}

fn dnat(body: &Value) -> Vec<Step> {
    let port = match body.get("port") {
        None => Some(DnatPort::Unchanged),
        Some(port) => port.as_u64().and_then(|port| port.try_into().ok()).map(DnatPort::Fixed),
    };
    let address = body["addr"].as_str().and_then(|address| address.parse().ok());
    let target = address.zip(port).map(|(address, port)| Dnat { address, port });
    // In an inet table, the statement ignores packets of the other family.
    let applies = address.map(Family::of).or(family(&body["family"]));
    vec![Step::ActIf(applies.map_or(Condition::Constant(true), Condition::Family), Action::Rewrite(target))]
}
