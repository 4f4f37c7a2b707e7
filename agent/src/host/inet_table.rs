//! A small nftables table of the `inet` or `bridge` family that is written with `nft` and restored after a flush.

use crate::kernel::KernelError;
use crate::kernel::linux::run;
use crate::kernel::linux::wire::{NetlinkSocket, Request, attributes, find_attribute, put_string};
use crate::plan::Family;
use crate::plan::host::SERVICE_FLOW_MARK;
use netlink_sys::protocols::NETLINK_NETFILTER;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

/// `NFT_MSG_GETTABLE`, `NFT_MSG_GETRULE` and `NFT_MSG_GETSETELEM` in the nftables subsystem.
const GET_TABLE: u16 = 10 << 8 | 1;
const GET_RULE: u16 = 10 << 8 | 7;
const GET_ELEMENTS: u16 = 10 << 8 | 13;
const NFPROTO_BRIDGE: u8 = 7;
const NFPROTO_INET: u8 = 1;
const NFPROTO_IPV4: u8 = 2;

/// The content of a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Table {
    /// The declarations of the sets.
    pub sets: &'static str,
    pub chains: Vec<Chain>,
    /// The name of a set, and an element of it.
    pub elements: BTreeSet<(String, String)>,
}

/// A chain and its rules.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    name: String,
    /// The first line of a base chain.
    declaration: Option<String>,
    rules: Vec<String>,
}

impl Chain {
    /// A chain that other chains go to.
    pub fn regular(name: &str, rules: Vec<String>) -> Self {
        Self { name: name.to_owned(), declaration: None, rules }
    }

    /// A base chain. `hook` starts with its type, as in `filter hook forward`.
    pub fn base(name: &str, hook: &str, priority: i32, rules: Vec<String>) -> Self {
        Self { declaration: Some(format!("type {hook} priority {priority};")), ..Self::regular(name, rules) }
    }
}

/// Matches the packets of Service connections.
pub fn service_flow() -> String {
    format!("ct mark & {SERVICE_FLOW_MARK:#x} == {SERVICE_FLOW_MARK:#x}")
}

/// Matches the packets of one family.
pub fn only(family: Family) -> &'static str {
    if family == Family::V4 { "meta nfproto ipv4" } else { "meta nfproto ipv6" }
}

impl Table {
    /// Returns the `nft` script that turns `installed` into this table; empty if they are equal. Without `installed`,
    /// the script replaces whatever the kernel has.
    #[cfg(test)]
    pub fn script(&self, name: &str, installed: Option<&Self>) -> String {
        self.script_for(&format!("inet {name}"), installed)
    }

    /// Like `script`, with the family before the name.
    fn script_for(&self, name: &str, installed: Option<&Self>) -> String {
        let none = BTreeSet::new();
        let (mut script, old) = match installed.filter(|installed| installed.chains == self.chains) {
            Some(installed) => (String::new(), &installed.elements),
            None => (format!("{}table {name} {{\n{}}}\n", removal(name), self.body()), &none),
        };
        for (verb, elements) in [("delete", old.difference(&self.elements)), ("add", self.elements.difference(old))] {
            let mut by_set: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
            elements.for_each(|(set, element)| by_set.entry(set).or_default().push(element));
            for (set, elements) in by_set {
                // Writing to a String cannot fail.
                let _ = writeln!(script, "{verb} element {name} {set} {{ {} }}", elements.join(", "));
            }
        }
        script
    }

    fn body(&self) -> String {
        let mut text = self.sets.to_owned();
        for Chain { name, declaration, rules } in &self.chains {
            let lines: Vec<&str> = declaration.iter().chain(rules).map(String::as_str).collect();
            // Writing to a String cannot fail.
            let _ = writeln!(text, "chain {name} {{\n{}\n}}", lines.join("\n"));
        }
        text
    }
}

/// Keeps one table in the calling thread's network namespace.
#[derive(Default)]
pub struct TableKeeper {
    installed: Option<Table>,
    is_bridge_family: bool,
}

impl TableKeeper {
    pub fn for_bridge_family() -> Self {
        Self { installed: None, is_bridge_family: true }
    }

    /// Installs, repairs or removes the table. Starts no process if nothing differs, so a host that needs no table
    /// needs no `nft`.
    pub fn sync(&mut self, name: &str, wanted: Option<&Table>) -> Result<(), KernelError> {
        let installed = self.installed.take();
        let (family, keyword) = if self.is_bridge_family { (NFPROTO_BRIDGE, "bridge") } else { (NFPROTO_INET, "inet") };
        let qualified = format!("{keyword} {name}");
        let Some(wanted) = wanted else {
            return if exists(family, name) { nft(&removal(&qualified)) } else { Ok(()) };
        };
        let is_intact =
            |table: &Table| count_rules(family, name) == Some(table.chains.iter().map(|it| it.rules.len()).sum());
        let intact = installed.filter(is_intact);
        let script = wanted.script_for(&qualified, intact.as_ref());
        if !script.is_empty() {
            nft(&script)?;
        }
        self.installed = intact.filter(|_| script.is_empty()).or_else(|| Some(wanted.clone()));
        Ok(())
    }
}

/// Whether the table of nftables mode exists.
pub fn has_nftables_data_plane() -> bool {
    exists(NFPROTO_IPV4, crate::plan::nftables::structure::TABLE)
}

/// Returns the script that deletes a table, whether or not it exists.
fn removal(name: &str) -> String {
    format!("add table {name}\ndelete table {name}\n")
}

fn exists(family: u8, name: &str) -> bool {
    let request = Request { kind: GET_TABLE, flags: 0, body: selector(family, name) };
    NetlinkSocket::open(NETLINK_NETFILTER).and_then(|mut socket| socket.request(&request)).is_ok()
}

/// Returns whether a chain of an `inet` table exists and is not empty.
pub fn has_rules(table: &str, chain: &str) -> bool {
    const CHAIN: u16 = 2;
    let mut body = selector(NFPROTO_INET, table);
    put_string(&mut body, CHAIN, chain);
    let listed = NetlinkSocket::open(NETLINK_NETFILTER).and_then(|mut socket| socket.dump(GET_RULE, &body));
    listed.is_ok_and(|rules| !rules.is_empty())
}

/// Returns the kernel's number of elements in a set of an `inet` table, in which a range counts up to twice.
pub fn count_elements(table: &str, set: &str) -> Option<usize> {
    const SET: u16 = 2;
    const ELEMENTS: u16 = 3;
    let mut body = selector(NFPROTO_INET, table);
    put_string(&mut body, SET, set);
    let listed = NetlinkSocket::open(NETLINK_NETFILTER).ok()?.dump(GET_ELEMENTS, &body).ok()?;
    Some(
        listed
            .iter()
            .map(|(_, body)| attributes(find_attribute(body.get(4..).unwrap_or_default(), ELEMENTS)).count())
            .sum(),
    )
}

fn count_rules(family: u8, name: &str) -> Option<usize> {
    Some(NetlinkSocket::open(NETLINK_NETFILTER).ok()?.dump(GET_RULE, &selector(family, name)).ok()?.len())
}

fn selector(family: u8, name: &str) -> Vec<u8> {
    let mut body = vec![family, 0, 0, 0];
    put_string(&mut body, 1, name);
    body
}

fn nft(script: &str) -> Result<(), KernelError> {
    run(None, "nft", &["--file", "-"], script).map(drop)
}
