//! Parses `iptables-save` output. Parsing never fails: a rule with syntax that Fairlead never writes is kept as text
//! only.

use crate::host::{ADMITTED_FLOW_MARK, OWN_FLOW_MARK};
use crate::iptables::observed::{Observed, ObservedRule};
use crate::iptables::rule::{ConntrackStates, NetMatch, Recent, Rule, Target, parse_probability};
use crate::iptables::{ChainNames, FamilyTable};
use crate::service::Protocol;
use ipnet::IpNet;
use std::net::IpAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::parse::*;

/// Adds the output of `iptables-save -t TABLE` to `observed`.
pub fn parse_save(observed: &mut Observed, family_table: FamilyTable, text: &str, names: &ChainNames) {
    let is_tracked = |chain: &str| names.owns(chain) || Observed::is_built_in(chain);
    let chains = observed.chains.entry(family_table).or_default();
    for line in text.lines() {
        if let Some(chain) = line.strip_prefix(':').and_then(|rest| rest.split(' ').next()) {
            observed.canary |= chain == names.canary();
            if is_tracked(chain) {
                chains.entry(chain.to_owned()).or_default();
            }
        } else if let Some((chain, text)) =
            line.strip_prefix("-A ").map(|rest| rest.split_once(' ').unwrap_or((rest, "")))
            && is_tracked(chain)
        {
            let line = ObservedRule { rule: parse_rule(text), text: text.to_owned() };
            chains.entry(chain.to_owned()).or_default().push(line);
        }
    }
}

/// Parses the text after `-A CHAIN `. Returns `None` if it uses syntax that Fairlead never writes.
#[must_use]
pub fn parse_rule(text: &str) -> Option<Rule> {
    let tokens = tokenize(text)?;
    let mut tokens = tokens.iter().map(String::as_str);
    let mut rule = Rule::default();
    let mut negated = false;
    let mut extra_options = Vec::new();
    while let Some(token) = tokens.next() {
        if token == "!" {
            negated = true;
            continue;
        }
        if negated && !matches!(token, "-s" | "-d" | "--mark") {
            return None;
        }
        match token {
            "-j" => parse_target(&mut rule, &mut tokens)?,
            "-m" => match tokens.next()? {
                "connmark" => {
                    expect_bits("--mark", OWN_FLOW_MARK, &mut tokens)?;
                    rule.service_flow = true;
                }
                name => check_module(name)?,
            },
            "-s" => match tokens.next().map(|text| (text, parse_net(text)))? {
                (_, Some(net)) => rule.source = Some(NetMatch { negated, net }),
                (_, None) if negated => return None,
                (text, None) => extra_options.push(format!("{token} {text}")),
            },
            "--dport" => match tokens.next()? {
                range if range.contains(':') => extra_options.push(format!("{token} {range}")),
                port => rule.destination_port = Some(port.parse().ok()?),
            },
            _ => parse_match(&mut rule, token, negated, &mut tokens)?,
        }
        negated = false;
    }
    let lacks_list_name = matches!(&rule.recent, Some(Recent::Set(name) | Recent::Check(name, _)) if name.is_empty());
    let expected_option = rule.extra_match().map(|extra| extra.to_string());
    (!negated && !lacks_list_name && extra_options == expected_option.as_slice()).then_some(rule)
}

fn parse_match<'a>(
    rule: &mut Rule,
    token: &str,
    negated: bool,
    tokens: &mut impl Iterator<Item = &'a str>,
) -> Option<()> {
    match token {
        "-d" => rule.destination = Some(NetMatch { negated, net: parse_net(tokens.next()?)? }),
        "-i" => rule.in_interface = Some(tokens.next()?.into()),
        "-o" => rule.same_interface = (rule.in_interface.as_deref()? == tokens.next()?).then_some(true)?,
        "-p" => rule.protocol = Some(parse_protocol(tokens.next()?)?),
        "--comment" => rule.comment = Some(tokens.next()?.to_owned()),
        "--src-type" => rule.source_local = parse_local(tokens.next()?)?,
        "--dst-type" => rule.destination_local = parse_local(tokens.next()?)?,
        "--ctstate" => rule.states = Some(parse_states(tokens.next()?)?),
        "--mark" => {
            let (value, mask) = parse_value_and_mask(tokens.next()?)?;
            rule.mark = Some((value, mask, negated));
        }
        "--mode" => return (tokens.next()? == "random").then_some(()),
        "--probability" => rule.probability = Some(parse_probability(tokens.next()?)?),
        "--set" => rule.recent = Some(Recent::Set(String::new())),
        "--rcheck" => rule.recent = Some(Recent::Check(String::new(), 0)),
        "--name" => match rule.recent.as_mut()? {
            Recent::Set(list) | Recent::Check(list, _) => tokens.next()?.clone_into(list),
        },
        "--seconds" => match rule.recent.as_mut()? {
            Recent::Check(_, seconds) => *seconds = tokens.next()?.parse().ok()?,
            Recent::Set(_) => return None,
        },
        "--reap" | "--rsource" => return rule.recent.as_ref().map(|_| ()),
        "--mask" => {
            let is_full_mask = matches!(tokens.next()?, "255.255.255.255" | "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff");
            return is_full_mask.then_some(());
        }
        _ => return None,
    }
    Some(())
}

fn parse_target<'a>(rule: &mut Rule, tokens: &mut impl Iterator<Item = &'a str>) -> Option<()> {
    rule.target = match tokens.next()? {
        "ACCEPT" => Target::Accept,
        "DROP" => Target::Drop,
        "RETURN" => Target::Return,
        "REJECT" => match (tokens.next(), tokens.next()) {
            (None, _) | (Some("--reject-with"), Some("icmp-port-unreachable" | "icmp6-port-unreachable")) => {
                Target::Reject
            }
            (Some("--reject-with"), Some("tcp-reset")) => Target::Reset,
            _ => return None,
        },
        "MASQUERADE" => (tokens.next()? == "--random-fully").then_some(Target::Masquerade)?,
        "DNAT" => {
            let endpoint = tokens.next().filter(|token| *token == "--to-destination").and_then(|_| tokens.next());
            Target::Dnat(endpoint?.parse().ok()?)
        }
        "CONNMARK" => expect_bits("--set-xmark", ADMITTED_FLOW_MARK, tokens).map(|()| Target::MarkServiceFlow)?,
        "MARK" => {
            let (value, mask) = tokens
                .next()
                .filter(|token| *token == "--set-xmark")
                .and_then(|_| parse_value_and_mask(tokens.next()?))?;
            Target::Mark { value, mask }
        }
        chain => Target::Jump(chain.to_owned()),
    };
    // The target ends the rule. Any further token is an option that Fairlead never writes.
    tokens.next().is_none().then_some(())
}

/// Consumes `OPTION VALUE/MASK`, which must name exactly these `bits`.
fn expect_bits<'a>(option: &str, bits: u32, tokens: &mut impl Iterator<Item = &'a str>) -> Option<()> {
    tokens.next().filter(|token| *token == option)?;
    (parse_value_and_mask(tokens.next()?)? == (bits, bits)).then_some(())
}

fn check_module(name: &str) -> Option<()> {
    matches!(name, "comment" | "tcp" | "udp" | "sctp" | "mark" | "conntrack" | "statistic" | "recent" | "addrtype")
        .then_some(())
}

fn parse_local(text: &str) -> Option<bool> {
    (text == "LOCAL").then_some(true)
}

fn parse_net(text: &str) -> Option<IpNet> {
    text.parse().ok().or_else(|| text.parse::<IpAddr>().ok().map(IpNet::from))
}

fn parse_protocol(text: &str) -> Option<Protocol> {
    match text {
        "tcp" | "6" => Some(Protocol::Tcp),
        "udp" | "17" => Some(Protocol::Udp),
        "sctp" | "132" => Some(Protocol::Sctp),
        _ => None,
    }
}

fn parse_states(text: &str) -> Option<ConntrackStates> {
    let mut states = ConntrackStates::default();
    for name in text.split(',') {
        match name {
            "NEW" => states.new = true,
            "ESTABLISHED" => states.established = true,
            "RELATED" => states.related = true,
            "DNAT" => states.dnat = true,
            "INVALID" => states.invalid = true,
            _ => return None,
        }
    }
    Some(states)
}

fn parse_value_and_mask(text: &str) -> Option<(u32, u32)> {
    let (value, mask) = text.split_once('/').unwrap_or((text, "0xffffffff"));
    let number = |text: &str| match text.strip_prefix("0x") {
        Some(hex) => u32::from_str_radix(hex, 16).ok(),
        None => text.parse().ok(),
    };
    Some((number(value)?, number(mask)?))
}

/// Splits `text` at spaces. A double-quoted string is one token, within which `\` escapes the next character.
fn tokenize(text: &str) -> Option<Vec<String>> {
    let mut tokens = Vec::new();
    let mut chars = text.chars().peekable();
    while let Some(first) = chars.peek().copied() {
        if first == ' ' {
            chars.next();
            continue;
        }
        let mut token = String::new();
        if first == '"' {
            chars.next();
            loop {
                match chars.next()? {
                    '"' => break,
                    '\\' => token.push(chars.next()?),
                    other => token.push(other),
                }
            }
        } else {
            while let Some(c) = chars.next_if(|c| *c != ' ') {
                token.push(c);
            }
        }
        tokens.push(token);
    }
    Some(tokens)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Family;
    use crate::iptables::Table;

    /// Output captured from iptables-nft-save and iptables-legacy-save 1.8.9.
    const SAVED: &str = r#"# Generated by iptables-nft-save v1.8.9 (nf_tables) on Tue Nov 24 14:29:25 2026
*nat
:PREROUTING ACCEPT [0:0]
:KUBE-MARK-MASQ - [0:0]
:KUBE-SERVICES - [0:0]
:DOCKER - [0:0]
-A PREROUTING -m comment --comment "kubernetes service portals" -j KUBE-SERVICES
-A DOCKER -i docker0 -j RETURN
-A KUBE-MARK-MASQ -j MARK --set-xmark 0x4000/0x4000
-A KUBE-POSTROUTING -m mark ! --mark 0x4000/0x4000 -j RETURN
-A KUBE-POSTROUTING -j MARK --set-xmark 0x4000/0x0
-A KUBE-POSTROUTING -m comment --comment "kubernetes service traffic requiring SNAT" -j MASQUERADE --random-fully
-A KUBE-SEP-MNKVGFJKVZSSJG7K -s 10.244.1.2/32 -m comment --comment "default/nginx-service" -j KUBE-MARK-MASQ
-A KUBE-SEP-MNKVGFJKVZSSJG7K -p tcp -m comment --comment "default/nginx-service" -m recent --set --name KUBE-SEP-MNKVGFJKVZSSJG7K --mask 255.255.255.255 --rsource -m tcp -j DNAT --to-destination 10.244.1.2:80
-A KUBE-SERVICES -d 10.96.0.10/32 -p sctp -m comment --comment "default/nginx-service cluster IP" -m sctp --dport 80 -j KUBE-SVC-V2OKYYMBY3REGZOG
-A KUBE-SERVICES ! -d 127.0.0.0/8 -m comment --comment "kubernetes service nodeports; NOTE: this must be the last rule in this chain" -m addrtype --dst-type LOCAL -j KUBE-NODEPORTS
-A KUBE-SVC-V2OKYYMBY3REGZOG ! -s 10.244.0.0/16 -d 10.96.0.10/32 -p tcp -m comment --comment "default/nginx-service cluster IP" -m tcp --dport 80 -j KUBE-MARK-MASQ
-A KUBE-SVC-V2OKYYMBY3REGZOG -m comment --comment "default/nginx-service -> 10.244.1.2:80" -m recent --rcheck --seconds 10800 --reap --name KUBE-SEP-MNKVGFJKVZSSJG7K --mask 255.255.255.255 --rsource -j KUBE-SEP-MNKVGFJKVZSSJG7K
-A KUBE-SVC-V2OKYYMBY3REGZOG -m comment --comment "default/nginx-service -> 10.244.1.2:80" -m statistic --mode random --probability 0.33333333349 -j KUBE-SEP-MNKVGFJKVZSSJG7K
COMMIT
"#;

    #[test]
    fn own_rules_round_trip() {
        let names = ChainNames::new("KUBE").unwrap();
        let family_table = FamilyTable::new(Family::V4, Table::Nat);
        let mut observed = Observed::default();
        parse_save(&mut observed, family_table, SAVED, &names);
        assert!(!observed.has_chain(family_table, "DOCKER"), "foreign chains are not recorded");
        let lines: Vec<_> = observed.chains[&family_table].values().flatten().collect();
        assert_eq!(lines.len(), 12);
        for line in lines {
            let parsed = line.rule.as_ref().unwrap_or_else(|| panic!("{}", line.text));
            assert_eq!(parse_rule(&parsed.to_string()).as_ref(), Some(parsed), "{}", line.text);
        }
    }

    #[test]
    fn rejects_unsupported_syntax() {
        for text in [
            "-i eth0 -o eth1 -j ACCEPT",
            "-m connmark --mark 0x1/0x1 -j ACCEPT",
            "-p tcp -m tcp --sport 5 -j ACCEPT",
            "-j DNAT --to-destination 10.0.0.1:80-90",
            "-j REJECT --reject-with icmp-host-prohibited",
            "-p tcp -m tcp --dport 30000:30255 -j ACCEPT",
            "-p tcp -m comment --comment \"NodePorts in 30000:30255\" -m tcp -j ACCEPT",
            "-p tcp -m comment --comment \"NodePorts in 30000:30255\" -m tcp --dport 30000:30015 -j ACCEPT",
            "! -p tcp -j DROP",
            "-m comment --comment \"open",
            "-j LOG --log-prefix x",
            "-m nonsense",
            "-j",
        ] {
            assert_eq!(parse_rule(text), None, "{text}");
        }
    }
}
