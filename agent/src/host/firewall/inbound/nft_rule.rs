//! Reads one rule of an `nft` listing. Pure.

use super::host_rules::{Rule, Subject, Verdict, has_service_protocol};

const OPERATORS: [&str; 7] = ["==", "!=", "!", "<", ">", "<=", ">="];
/// The words that join two parts of an expression.
const JOINERS: [&str; 5] = [".", "&", "|", "/", "^"];
/// The first words of the two-word selectors, such as `tcp dport`.
const HEADERS: [&str; 14] =
    ["meta", "ct", "ip", "ip6", "tcp", "udp", "sctp", "th", "ether", "icmp", "icmpv6", "igmp", "esp", "ah"];
/// The options of `log`, each of which has one value.
const LOG_OPTIONS: [&str; 6] = ["prefix", "level", "group", "flags", "snaplen", "queue-threshold"];

/// What a rule does with a named set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SetUse {
    Read,
    Write,
}

/// Returns the name under which a set of the host is copied, or `None` if it cannot be.
pub(super) type CopySet<'a> = dyn FnMut(&str, SetUse) -> Option<String> + 'a;

/// Returns `None` for a rule that cannot match a client's packet.
pub(super) fn parse(words: &[&str], copy_set: &mut CopySet<'_>) -> Option<Rule> {
    let (mut rest, verdict) = split_verdict(words);
    let mut rule = Rule { verdict, ..Rule::default() };
    while !rest.is_empty() {
        let (clause, next) = rest.split_at(clause_length(rest).clamp(1, rest.len()));
        add_clause(&mut rule, clause, copy_set)?;
        rest = next;
    }
    Some(rule)
}

fn split_verdict<'a>(words: &'a [&'a str]) -> (&'a [&'a str], Verdict) {
    if let Some(position) = words.iter().position(|word| *word == "reject") {
        return (&words[..position], Verdict::Reject);
    }
    match words {
        [rest @ .., "jump", chain] => (rest, Verdict::Jump((*chain).to_owned())),
        [rest @ .., "goto", chain] => (rest, Verdict::Goto((*chain).to_owned())),
        [rest @ .., "accept"] => (rest, Verdict::Accept),
        [rest @ .., "drop"] => (rest, Verdict::Drop),
        [rest @ .., "return"] => (rest, Verdict::Return),
        [rest @ .., "continue"] => (rest, Verdict::Continue),
        _ => (words, Verdict::Continue),
    }
}

/// Returns the number of words in the first condition or statement. What is not recognized runs to the end.
fn clause_length(words: &[&str]) -> usize {
    match words {
        ["counter", "name", ..] => 3,
        ["counter", "packets", _, "bytes", ..] => 5,
        ["counter", ..] => 1,
        ["log", ..] => {
            let mut length = 1;
            while let [option, value, ..] = words[length.min(words.len())..]
                && LOG_OPTIONS.contains(&option)
            {
                // These flags are followed by their own list.
                length += if option == "flags" && matches!(value, "tcp" | "ip") { 3 } else { 2 };
            }
            length
        }
        ["limit", "rate", ..] => {
            let rate_end = words.iter().position(|word| word.contains('/')).map_or(words.len(), |at| at + 1);
            if words.get(rate_end) == Some(&"burst") { rate_end + 3 } else { rate_end }
        }
        ["add" | "update" | "delete", ..] | ["ct", "count", _] => 3,
        ["ct", "count", "over", ..] => 4,
        _ => match_length(words).unwrap_or(words.len()),
    }
}

/// Returns the number of words in `SELECTOR [OPERATOR] VALUE`, or in `SELECTOR set VALUE`.
fn match_length(words: &[&str]) -> Option<usize> {
    let is_at = |index: usize, choices: &[&str]| words.get(index).is_some_and(|word| choices.contains(word));
    let mut length = selector_length(words)?;
    while is_at(length, &JOINERS) {
        length += 1 + selector_length(&words[length + 1..]).unwrap_or(1);
    }
    if is_at(length, &["map"]) {
        return None;
    }
    let is_assignment = is_at(length, &["set"]);
    if is_assignment || is_at(length, &OPERATORS) {
        length += 1;
    }
    let operand_length = |at: usize| {
        let selector = words.get(at..).filter(|_| is_assignment).and_then(selector_length);
        selector.unwrap_or(1)
    };
    length += operand_length(length);
    while is_at(length, &JOINERS) {
        length += 1 + operand_length(length + 1);
    }
    Some(length)
}

fn selector_length(words: &[&str]) -> Option<usize> {
    match words {
        ["iif" | "iifname" | "iifgroup" | "iiftype" | "oif" | "oifname" | "oifgroup" | "oiftype", ..] => Some(1),
        ["ct", "original" | "reply", "ip" | "ip6", _, ..] => Some(4),
        ["ct", "original" | "reply", _, ..] => Some(3),
        ["tcp" | "ip", "option", ..] => None,
        ["fib", ..] => {
            // The keys are joined by dots, and the result follows them.
            let dots = words.iter().skip(2).step_by(2).take_while(|word| **word == ".").count();
            Some(3 + 2 * dots).filter(|length| *length <= words.len())
        }
        [header, _, ..] if HEADERS.contains(header) => Some(2),
        _ => None,
    }
}

/// Adds one condition or statement to `rule`. Returns `None` if a client's packet cannot meet it.
fn add_clause(rule: &mut Rule, clause: &[&str], copy_set: &mut CopySet<'_>) -> Option<()> {
    let is_negated = clause.iter().any(|word| matches!(*word, "!=" | "!"));
    let value = clause.last().copied().unwrap_or_default();
    let is_loopback = matches!(value, "\"lo\"" | "{ \"lo\" }");
    let is_literal = !value.starts_with('@') && !clause.iter().any(|word| JOINERS.contains(word));
    match clause {
        ["counter" | "log", ..] => {}
        _ if clause.contains(&"set") => {}
        ["icmp" | "icmpv6" | "igmp" | "esp" | "ah", ..] => return None,
        ["meta", "l4proto", ..] | ["ip", "protocol", ..] | ["ip6", "nexthdr", ..]
            if is_literal && !is_negated && !has_service_protocol(value) =>
        {
            return None;
        }
        ["iif" | "iifname", ..] if is_loopback && !is_negated => return None,
        ["iif" | "iifname", ..] if is_loopback => {}
        // Every address of a Service counts as one of the host.
        ["fib", "daddr", ..] if clause.contains(&"type") && value.contains("local") == is_negated => return None,
        ["fib", "daddr", ..] if clause.contains(&"type") => {}
        ["ct", "state", ..] if is_literal => rule.require_state(value, is_negated),
        ["ct", "status", ..] if value == "dnat" && is_literal => rule.is_translated = Some(!is_negated),
        ["oif" | "oifname" | "oifgroup" | "oiftype", ..] => rule.names_outgoing_interface = true,
        _ => add_copied_clause(rule, clause, copy_set)?,
    }
    Some(())
}

fn add_copied_clause(rule: &mut Rule, clause: &[&str], copy_set: &mut CopySet<'_>) -> Option<()> {
    let has = |choices: &[&str]| clause.iter().any(|word| choices.contains(word));
    if clause[0] != "fib" && has(&["oif", "oifname", "oifgroup", "rt", "flow", "synproxy", "queue"]) {
        return None;
    }
    // These are named objects, state that a copy would not share, and iptables extensions that nft cannot load.
    rule.is_unsupported |= has(&["name", "quota", "last", "xt"]) || clause.iter().any(|word| word.starts_with('#'));

    rule.tests_mark |= has(&["mark"]);

    let mut words = Vec::new();
    let mut previous = "";
    // A counter would make the copy look changed to its keeper.
    for &word in clause.iter().filter(|word| **word != "counter") {
        let set_use = if matches!(previous, "add" | "update" | "delete") { SetUse::Write } else { SetUse::Read };
        // A name with commas is a position in a header, such as `@th,16,16`.
        match word.strip_prefix('@').filter(|name| !name.contains(',')).map(|name| copy_set(name, set_use)) {
            Some(Some(copy)) => words.push(format!("@{copy}")),
            Some(None) => rule.is_unsupported = true,
            None if previous == "meter" => words.push(format!("meter-{word}")),
            None => words.push(word.replace('\n', " ")),
        }
        previous = word;
    }

    let named = [
        (Subject::Client, has(&["saddr"])),
        (Subject::Interface, has(&["iif", "iifname", "iifgroup", "iiftype"])),
        (Subject::Destination, has(&["daddr"])),
        (Subject::Port, has(&["dport", "sport", "proto-dst"])),
    ];
    let mut subjects: Vec<Subject> = named.into_iter().filter(|(_, is_named)| *is_named).map(|(it, _)| it).collect();
    let is_neutral = matches!(
        clause,
        ["limit", ..]
            | ["meta", "l4proto" | "nfproto" | "pkttype" | "protocol", ..]
            | ["ip", "protocol", ..]
            | ["ip6", "nexthdr", ..]
            | ["tcp", "flags", ..]
            | ["ct", "state" | "direction", ..]
    );
    if subjects.is_empty() && !is_neutral {
        subjects.push(Subject::Client);
    }
    rule.subjects.extend(subjects);
    rule.add_match(&words.join(" "), None);
    Some(())
}
