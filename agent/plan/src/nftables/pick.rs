//! The rules of a class's chain, which select a slot and translate the destination to its endpoint.
//!
//! A rule that finds no element does not match, so the next one picks again. The rules are kept few, because the kernel
//! checks each new element of a map against every rule that uses the map.
//!
//! A TCP connection that its endpoint has refused comes back with a retry mark. Its first slot was drawn by a hash of its
//! SYN, so the retry can compute that slot again and take the one after it, or its [detour](super::detour).
//! The second retry goes one slot further, and later ones draw at random.

use crate::Family;
use crate::host::ADMITTED_FLOW_MARK;
use crate::nftables::class::Class;
use crate::nftables::detour::FIRST_DETOUR;
use crate::nftables::set::{Set, family_name};
use crate::nftables::structure::{affinity_key, affinity_map_names};
use crate::packet_path::marks::{FIRST_RETRY_MARK, RETRY_MARKS, SECOND_RETRY_MARK};
use crate::service::Protocol;

/// The seed of the hashes. It is the same on every node, so with Maglev a client reaches the same endpoint through any.
const HASH_SEED: &str = "0xf41e4d";

/// How often a chain picks a slot if its pools may have fewer slots than their class. A pick misses less than once in
/// nine times, so at most two connections in a million are left for the rule that picks among the guaranteed slots.
const PICK_ATTEMPTS: usize = 6;

/// Returns the rules of the chain for `class`.
pub(super) fn rules(family: Family, class: Class) -> Vec<String> {
    let picker = Picker { family, class };
    let mut rules = vec![format!("ct mark set ct mark | {ADMITTED_FLOW_MARK:#010x}")];
    if class.protocol == Protocol::Tcp && class.slots > 1 {
        rules.extend(picker.with_retries());
    } else {
        rules.extend(picker.without_retries());
    }
    rules.push(picker.to_slot_zero());
    rules
}

struct Picker {
    family: Family,
    class: Class,
}

impl Picker {
    fn without_retries(&self) -> Vec<String> {
        let mut rules = Vec::from_iter(self.to_remembered_endpoint());
        if self.class.maglev {
            rules.push(self.to_slot(&self.client_hash()));
        } else {
            rules.extend(self.to_random_slot());
        }
        rules
    }

    fn with_retries(&self) -> Vec<String> {
        let has_affinity = self.class.affinity.is_some();
        // All retries of a client with affinity should reach the same endpoint.
        let hash = if self.class.maglev || has_affinity { self.client_hash() } else { self.connection_hash() };
        let first_draw = if has_affinity && !self.class.maglev { random(self.class.slots) } else { hash.clone() };

        let mut first_attempt = Vec::from_iter(self.to_remembered_endpoint());
        first_attempt.push(self.to_slot(&first_draw));
        let first_retry = [FIRST_DETOUR, 1].map(|offset| self.to_slot(&format!("{hash} offset {offset}")));
        // The remembered endpoint need not be in the hash's slot, so the first retry may have met it again.
        let second_retry = if has_affinity { vec![self.to_slot(&hash)] } else { self.to_second_slot_after(&hash) };

        let mut rules: Vec<String> = first_attempt.iter().map(|rule| only_with_mark(0, rule)).collect();
        rules.extend(first_retry.iter().map(|rule| only_with_mark(FIRST_RETRY_MARK, rule)));
        rules.extend(second_retry.iter().map(|rule| only_with_mark(SECOND_RETRY_MARK, rule)));
        // These two retries skip the random draw. Past the last slot, they thus reach the chain's final rule, for slot 0.
        let is_other_attempt = [FIRST_RETRY_MARK, SECOND_RETRY_MARK].map(without_mark).join(" ");
        rules.extend(self.to_random_slot().iter().map(|rule| format!("{is_other_attempt} {rule}")));
        rules
    }

    fn to_second_slot_after(&self, hash: &str) -> Vec<String> {
        let is_last_slot = format!("{hash} == {}", self.class.slots - 1);
        let to_slot_one = self.to_slot(&format!("{} offset 1", random(1)));
        vec![self.to_slot(&format!("{hash} offset 2")), format!("{is_last_slot} {to_slot_one}")]
    }

    /// Returns `None` without session affinity.
    fn to_remembered_endpoint(&self) -> Option<String> {
        let [addresses, ports] = affinity_map_names(self.class.affinity?);
        let key = affinity_key(self.family);
        Some(format!("{} dnat to {key} map @{addresses}:{key} map @{ports}", self.match_protocol()))
    }

    fn to_random_slot(&self) -> Vec<String> {
        let guaranteed = self.class.guaranteed_slots();
        let attempts = if guaranteed < self.class.slots { PICK_ATTEMPTS } else { 0 };
        let mut rules = vec![self.to_slot(&random(self.class.slots)); attempts];
        rules.push(self.to_slot(&random(guaranteed)));
        rules
    }

    fn to_slot_zero(&self) -> String {
        self.to_slot(&random(1))
    }

    fn to_slot(&self, slot: &str) -> String {
        let ip = family_name(self.family);
        let map = Set::Endpoints(self.class.protocol).name();
        format!("{} dnat {ip} to meta priority & f:ffff . {slot} map @{map}", self.match_protocol())
    }

    fn match_protocol(&self) -> String {
        format!("meta l4proto {}", self.class.protocol.name())
    }

    fn client_hash(&self) -> String {
        format!("jhash {} saddr mod {} seed {HASH_SEED}", family_name(self.family), self.class.slots)
    }

    /// A client repeats its SYN with the same port and sequence number, which are the first eight bytes of the header.
    fn connection_hash(&self) -> String {
        format!("jhash @th,0,64 mod {} seed {HASH_SEED}", self.class.slots)
    }
}

fn random(slots: u32) -> String {
    format!("numgen random mod {slots}")
}

fn without_mark(mark: u32) -> String {
    format!("ct mark & {RETRY_MARKS:#010x} != {mark:#010x}")
}

fn only_with_mark(mark: u32, rule: &str) -> String {
    format!("ct mark & {RETRY_MARKS:#010x} == {mark:#010x} {rule}")
}
