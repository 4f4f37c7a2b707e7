//! Reads the sets, chains and rules of Fairlead's table over netlink (linux/netfilter/nf_tables.h). Unlike the output of
//! `nft list`, this form does not change between versions.

use crate::kernel::linux::nftables::netlink::NftSocket;
use crate::kernel::linux::wire::{find_attribute, parse_string};
use crate::plan::Family;
use crate::plan::nftables::structure::{TABLE, declaration, hook_line};
use std::collections::BTreeMap;
use std::io;

const GET_TABLE: u16 = 1;
const GET_CHAIN: u16 = 4;
const GET_RULE: u16 = 7;
const GET_SET: u16 = 10;

/// The attribute that names the table, in every kind of message.
const TABLE_NAME: u16 = 1;
const CHAIN_NAME: u16 = 3;
const CHAIN_HOOK: u16 = 4;
const CHAIN_POLICY: u16 = 5;
const CHAIN_TYPE: u16 = 7;
const HOOK_NUMBER: u16 = 1;
const HOOK_PRIORITY: u16 = 2;
const RULE_CHAIN: u16 = 2;
const RULE_EXPRESSIONS: u16 = 4;
const SET_NAME: u16 = 2;
const SET_FLAGS: u16 = 3;
const SET_KEY_LENGTH: u16 = 5;
const SET_DATA_TYPE: u16 = 6;
const SET_DATA_LENGTH: u16 = 7;
const SET_DESCRIPTION: u16 = 9;
const SET_TIMEOUT: u16 = 11;
const DESCRIPTION_SIZE: u16 = 1;

const ANONYMOUS: u32 = 0x01;
const MAP: u32 = 0x08;
/// NFT_SET_TIMEOUT and NFT_SET_EVAL.
const DYNAMIC: u32 = 0x30;
/// The flags that change how a set behaves: those above, NFT_SET_CONSTANT and NFT_SET_INTERVAL.
const COMPARED_FLAGS: u32 = MAP | DYNAMIC | 0x06;
const VERDICT_TYPE: u32 = 0xffff_ff00;
const HOOKS: [&str; 5] = ["prerouting", "input", "forward", "output", "postrouting"];

/// The kernel's encoding of each rule of a chain.
pub type Rules = Vec<Vec<u8>>;

/// A chain as read from the kernel.
#[derive(Debug, Default)]
pub struct Chain {
    /// For a base chain, the line that declares its type, hook, priority and policy.
    pub hook: Option<String>,
    /// The chain's encoded rules.
    pub rules: Rules,
}

/// Returns the names of a family's tables.
pub fn tables(socket: &mut NftSocket, family: Family) -> io::Result<Vec<String>> {
    Ok(socket
        .list(family, GET_TABLE, None)?
        .iter()
        .map(|table| parse_string(find_attribute(table, TABLE_NAME)))
        .collect())
}

/// Returns the chains of Fairlead's table.
pub fn chains(socket: &mut NftSocket, family: Family) -> io::Result<BTreeMap<String, Chain>> {
    let listed = socket.list(family, GET_CHAIN, None)?;
    let ours = listed.iter().filter(|chain| parse_string(find_attribute(chain, TABLE_NAME)) == TABLE);
    let named = |chain: &Vec<u8>| {
        (parse_string(find_attribute(chain, CHAIN_NAME)), Chain { hook: parse_hook(chain), rules: Vec::new() })
    };
    let mut chains: BTreeMap<String, Chain> = ours.map(named).collect();
    for rule in socket.list(family, GET_RULE, Some(TABLE))? {
        if let Some(chain) = chains.get_mut(&parse_string(find_attribute(&rule, RULE_CHAIN))) {
            chain.rules.push(find_attribute(&rule, RULE_EXPRESSIONS).to_vec());
        }
    }
    Ok(chains)
}

/// Returns the named sets of Fairlead's table. A set with the expected [`Shape`] maps to its declaration, and any other
/// to a comment that describes it.
pub fn sets(socket: &mut NftSocket, family: Family) -> io::Result<BTreeMap<String, Vec<String>>> {
    let listed = socket.list(family, GET_SET, Some(TABLE))?;
    let describe = |set: &Vec<u8>| {
        let (name, shape) = (parse_string(find_attribute(set, SET_NAME)), Shape::read(set));
        let expected = declaration(family, &name).filter(|lines| Shape::from_declaration(lines) == shape);
        (name, expected.unwrap_or_else(|| vec![format!("# unexpected declaration: {shape:?}")]))
    };
    Ok(listed.iter().filter(|set| u32_attribute(set, SET_FLAGS) & ANONYMOUS == 0).map(describe).collect())
}

fn parse_hook(chain: &[u8]) -> Option<String> {
    let hook = Some(find_attribute(chain, CHAIN_HOOK)).filter(|hook| !hook.is_empty())?;
    let name = HOOKS.get(u32_attribute(hook, HOOK_NUMBER) as usize).unwrap_or(&"unknown");
    let policy = if u32_attribute(chain, CHAIN_POLICY) == 0 { "drop" } else { "accept" };
    Some(hook_line(
        &parse_string(find_attribute(chain, CHAIN_TYPE)),
        name,
        u32_attribute(hook, HOOK_PRIORITY).cast_signed(),
        policy,
    ))
}

/// Returns a 32-bit attribute in network byte order, or 0 if it is absent.
fn u32_attribute(attributes: &[u8], kind: u16) -> u32 {
    find_attribute(attributes, kind).try_into().map_or(0, u32::from_be_bytes)
}

/// The properties of a set that rules and elements depend on. Lengths are padded to four bytes.
#[derive(Debug, Default, PartialEq, Eq)]
struct Shape {
    flags: u32,
    key_bytes: u32,
    /// 0 for verdicts.
    data_bytes: u32,
    size: u32,
    timeout_ms: u64,
}

impl Shape {
    fn read(set: &[u8]) -> Self {
        let is_verdict = u32_attribute(set, SET_DATA_TYPE) == VERDICT_TYPE;
        Self {
            flags: u32_attribute(set, SET_FLAGS) & COMPARED_FLAGS,
            key_bytes: u32_attribute(set, SET_KEY_LENGTH).next_multiple_of(4),
            data_bytes: if is_verdict { 0 } else { u32_attribute(set, SET_DATA_LENGTH).next_multiple_of(4) },
            size: u32_attribute(find_attribute(set, SET_DESCRIPTION), DESCRIPTION_SIZE),
            timeout_ms: find_attribute(set, SET_TIMEOUT).try_into().map_or(0, u64::from_be_bytes),
        }
    }

    /// Returns the shape that one of Fairlead's own declarations produces.
    fn from_declaration(lines: &[String]) -> Self {
        let field_bytes = |field: &str| match field {
            "ipv6_addr" | "ip6 daddr" => 16,
            "@nh,96,96" => 12,
            "verdict" => 0,
            _ => 4,
        };
        let bytes = |fields: &str| fields.split(" . ").map(field_bytes).sum();
        let mut shape = Self::default();
        for (keyword, value) in lines.iter().filter_map(|line| line.split_once(' ')) {
            match (keyword, value.split_once(" : ")) {
                ("size", _) => shape.size = value.parse().unwrap_or_default(),
                ("flags", _) => shape.flags |= DYNAMIC,
                ("timeout", _) => shape.timeout_ms = parse_seconds(value) * 1_000,
                (_, Some((key, data))) => {
                    (shape.flags, shape.key_bytes, shape.data_bytes) = (MAP, bytes(key), bytes(data))
                }
                (_, None) => shape.key_bytes = bytes(value),
            }
        }
        shape
    }
}

/// Parses a duration such as `1h30m` into seconds.
fn parse_seconds(duration: &str) -> u64 {
    let units = [('d', 86_400), ('h', 3_600), ('m', 60), ('s', 1)];
    let part =
        |part: &str| units.iter().find_map(|(unit, size)| Some(part.strip_suffix(*unit)?.parse::<u64>().ok()? * size));
    duration.split_inclusive(char::is_alphabetic).filter_map(part).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn declared_shape_matches_kernel_shape() {
        let shape = |family, name| Shape::from_declaration(&declaration(family, name).unwrap());
        assert_eq!(shape(Family::V4, "hairpins"), Shape { key_bytes: 8, ..Shape::default() });
        assert_eq!(shape(Family::V4, "picks"), Shape { flags: MAP, key_bytes: 4, ..Shape::default() });
        assert_eq!(
            shape(Family::V6, "clients-5430"),
            Shape { flags: MAP | DYNAMIC, key_bytes: 16, data_bytes: 16, size: 262_144, timeout_ms: 5_430_000 }
        );
    }
}
