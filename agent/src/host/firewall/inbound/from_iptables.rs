//! Reads the rules to copy from the output of `iptables-save -t filter`. Pure.

use super::host_rules::{Hook, Root, Rule, Subject, Table, Verdict, has_service_protocol, is_ignored_chain};
use crate::host::ruleset::next_iptables_line;
use std::collections::BTreeSet;

/// Match modules that single out nobody by themselves. Any other is taken to be about the client.
const NEUTRAL_MODULES: [&str; 10] =
    ["addrtype", "conntrack", "iprange", "limit", "multiport", "pkttype", "sctp", "state", "tcp", "udp"];
/// Match modules that the kernel does not offer before routing.
const LATE_MODULES: [&str; 3] = ["cgroup", "owner", "realm"];
/// Options that ask about the way out of the host.
const OUTGOING_OPTIONS: [&str; 5] =
    ["--physdev-out", "--physdev-is-out", "--physdev-is-bridged", "--dst-group", "--limit-iface-out"];

/// One option of a rule, such as `! --dport 80`.
struct Setting<'a> {
    is_negated: bool,
    name: &'a str,
    values: &'a [&'a str],
}

impl Setting<'_> {
    fn value(&self) -> &str {
        self.values.first().copied().unwrap_or_default()
    }

    fn text(&self) -> String {
        let negation = self.is_negated.then_some("!");
        let words: Vec<&str> = negation.into_iter().chain([self.name]).chain(self.values.iter().copied()).collect();
        words.join(" ")
    }
}

/// Returns the filter table, or `None` if the dump has no complete one. `program` names it in messages.
pub(super) fn parse(program: &str, dump: &str, chain_prefix: &str) -> Option<Table> {
    let mut table = Table { name: program.to_owned(), ..Table::default() };
    let mut declared = BTreeSet::new();
    let mut rest = dump;
    while !rest.is_empty() {
        match next_iptables_line(&mut rest).as_slice() {
            ["COMMIT"] => return Some(table),
            [name, policy, ..] if name.starts_with(':') => {
                let chain = &name[1..];
                declared.insert(chain);
                let hook = match chain {
                    "INPUT" => Hook::Input,
                    "FORWARD" => Hook::Forward,
                    _ => continue,
                };
                table.roots.push(Root { chain: chain.to_owned(), hook, policy_drops: *policy == "DROP" });
            }
            ["-A", chain, words @ ..] if !is_ignored_chain(chain, chain_prefix) => {
                table.sets_marks |= words.windows(2).any(|pair| matches!(pair, ["-j", "MARK" | "CONNMARK"]));
                table.chains.entry((*chain).to_owned()).or_default().extend(rule(words, &declared));
            }
            _ => {}
        }
    }
    None
}

/// Returns `None` for a rule that cannot match a client's packet, or that decides nothing.
fn rule(words: &[&str], chains: &BTreeSet<&str>) -> Option<Rule> {
    let settings = settings(words);
    let target_at = settings.iter().position(|setting| matches!(setting.name, "-j" | "-g"));
    let (conditions, target) = settings.split_at(target_at.unwrap_or(settings.len()));
    let mut rule = Rule::default();
    // A group is a match module with its options, or the options before the first module.
    for group in conditions.chunk_by(|_, next| next.name != "-m") {
        add_group(&mut rule, group)?;
    }
    // A quoted value may span lines, which iptables-restore would take for two rules.
    rule.is_unsupported |= rule.matches.contains('\n');
    rule.verdict = match target.first().map(|target| (target.name, target.value())) {
        Some(("-g", chain)) => Verdict::Goto(chain.to_owned()),
        Some((_, "ACCEPT")) => Verdict::Accept,
        Some((_, "DROP" | "TARPIT")) => Verdict::Drop,
        Some((_, "REJECT")) => Verdict::Reject,
        Some((_, "RETURN")) => Verdict::Return,
        Some((_, chain)) if chains.contains(chain) => Verdict::Jump(chain.to_owned()),
        _ if rule.matches.contains("-m recent") => Verdict::Continue,
        _ => return None,
    };
    Some(rule)
}

fn settings<'a>(mut words: &'a [&'a str]) -> Vec<Setting<'a>> {
    let mut settings = Vec::new();
    let mut is_negated = false;
    while let [name, rest @ ..] = words {
        let count = match *name {
            "!" => 0,
            // These values may look like options.
            "--comment" | "-i" | "-o" => rest.len().min(1),
            _ => rest.iter().take_while(|word| !word.starts_with('-') && **word != "!").count(),
        };
        let (values, next) = rest.split_at(count);
        if *name != "!" {
            settings.push(Setting { is_negated, name, values });
        }
        is_negated = *name == "!";
        words = next;
    }
    settings
}

/// Adds the conditions of a group to `rule`. Returns `None` if a client's packet cannot meet them.
fn add_group(rule: &mut Rule, group: &[Setting<'_>]) -> Option<()> {
    let (module, options) = match group {
        [first, options @ ..] if first.name == "-m" => (first.value(), options),
        _ => ("", group),
    };
    let is_outgoing = |option: &Setting<'_>| OUTGOING_OPTIONS.contains(&option.name) || option.text() == "--dir out";
    if options.iter().any(is_outgoing) {
        return None;
    }
    if module == "comment" {
        return Some(());
    }
    rule.tests_mark |= matches!(module, "mark" | "connmark");
    rule.is_unsupported |= LATE_MODULES.contains(&module);

    let mut kept = Vec::new();
    for option in options {
        let (value, is_negated) = (option.value(), option.is_negated);
        let subject = match option.name {
            "-p" if !is_negated && !has_service_protocol(value) => return None,
            "-i" if value == "lo" && !is_negated => return None,
            "-i" if value == "lo" => continue,
            "-o" => {
                rule.names_outgoing_interface = true;
                continue;
            }
            // Every address of a Service counts as one of the host.
            "--dst-type" if value.contains("LOCAL") == is_negated => return None,
            "--dst-type" | "--limit-iface-in" => continue,
            "--ctstate" if value == "DNAT" => {
                rule.is_translated = Some(!is_negated);
                continue;
            }
            "--ctstate" | "--state" => {
                rule.require_state(value, is_negated);
                continue;
            }
            "-s" | "--src-range" | "--ctorigsrc" => Some(Subject::Client),
            "-i" => Some(Subject::Interface),
            "-d" | "--dst-range" | "--ctorigdst" => Some(Subject::Destination),
            name if name.ends_with("port") || name.ends_with("ports") => Some(Subject::Port),
            _ => None,
        };
        rule.subjects.extend(subject);
        kept.push(option.text());
    }
    if module.is_empty() {
        kept.iter().for_each(|text| rule.add_match(text, None));
    } else if !NEUTRAL_MODULES.contains(&module) {
        rule.add_match(format!("-m {module} {}", kept.join(" ")).trim_end(), Some(Subject::Client));
    } else if !kept.is_empty() {
        rule.add_match(&format!("-m {module} {}", kept.join(" ")), None);
    }
    Some(())
}
