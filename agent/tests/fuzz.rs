//! Fuzz target for the agent's parser of `iptables-save` output. Its corpus is stored with the server's; see
//! server/tests/fuzz/README.md.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, reason = "tests fail by panicking")]

use fairlead_agent::plan::iptables::{ChainNames, FamilyTable, Observed, Table, parse, trace};
use fairlead_agent::plan::service::Protocol;
use fairlead_agent::plan::trace::Packet;
use fairlead_agent::plan::{Family, NodeFacts};
use fairlead_testkit::fuzz::driver::{Target, fuzz};
use std::time::Duration;

#[test]
fn iptables_save() {
    let dictionary = [
        "-A ",
        ":KUBE-SERVICES - [0:0]\n",
        "KUBE-SVC-V2OKYYMBY3REGZOG",
        "KUBE-NODEPORTS",
        "PREROUTING",
        "-j ",
        "-s ",
        "-d ",
        "! ",
        "-p tcp ",
        "-m comment --comment ",
        "--dport ",
        "-m recent ",
        "--set ",
        "--rcheck --seconds 10 --reap ",
        "--name ",
        "--mask 255.255.255.255 ",
        "--rsource ",
        "-m statistic --mode random --probability 0.5 ",
        "--ctstate NEW,INVALID ",
        "-m addrtype --dst-type LOCAL ",
        "-m mark --mark 0x4000/0x4000 ",
        "MARK --set-xmark 0x4000/0x0",
        "MASQUERADE --random-fully",
        "DNAT --to-destination 10.0.0.1:80",
        "REJECT --reject-with tcp-reset",
        "\"",
        "\\",
        "\n",
        "10.0.0.0/8 ",
        "fd00::/8 ",
        "é",
    ];
    let facts = NodeFacts { node_ips: vec!["192.0.2.1".parse().unwrap()], ..NodeFacts::default() };
    let check = |input: &[u8]| check_iptables_save(&facts, &String::from_utf8_lossy(input));
    fuzz(&Target {
        name: "iptables",
        dictionary: &dictionary,
        structured: None,
        cpu_limit: Duration::from_secs(20),
        check: &check,
    });
}

/// Checks three properties: a parsed rule survives rendering and parsing, so does a whole table, and the outcomes of a
/// traced packet have probabilities that sum to 1. Returns a summary that the fuzzer uses in place of coverage.
fn check_iptables_save(facts: &NodeFacts, text: &str) -> String {
    let names = ChainNames::default();
    let mut parsed_rules = 0;
    let mut options = std::collections::BTreeSet::new();
    for rule in text.lines().filter_map(|line| line.strip_prefix("-A ")?.split_once(' ')).map(|(_, rule)| rule) {
        // The agent never writes nested quotes or a port match without a protocol. Such rules only have to parse
        // without panicking.
        if let Some(parsed) = parse::parse_rule(rule)
            && !rule.contains(['\\', '"'])
            && (parsed.protocol.is_some() || parsed.destination_port.is_none())
        {
            let rendered = parsed.to_string();
            assert_eq!(parse::parse_rule(&rendered).as_ref(), Some(&parsed), "{rule:?} {rendered:?}");
            assert!(!rendered.contains('\n'));
            parsed_rules += 1;
            options.extend(rendered.split(' ').filter(|token| token.starts_with('-')).map(str::to_owned));
        }
    }
    let space = FamilyTable::new(Family::V4, Table::Nat);
    let mut observed = Observed::default();
    parse::parse_save(&mut observed, space, text, &names);
    let rendered = observed.render(&names);
    let mut reparsed = Observed::default();
    parse::parse_save(&mut reparsed, space, &rendered, &names);
    assert_eq!(reparsed.render(&names), rendered, "{text:?}");
    let packet = |source: &str, destination: &str| Packet {
        source: source.parse().unwrap(),
        destination: destination.parse().unwrap(),
        protocol: Protocol::Tcp,
        remembered: None,
    };
    let packets = [packet("198.51.100.7", "10.96.0.10:80"), packet("192.0.2.1", "192.0.2.1:30080")];
    let results = trace::trace(&observed, facts, &packets);
    for result in &results {
        let total_share: f64 = result.ends.values().sum();
        assert!((total_share - 1.0).abs() < 1e-6, "outcome probabilities sum to {total_share}: {:?}", result.ends);
    }
    let ends: Vec<String> =
        results.iter().flat_map(|result| result.ends.keys().map(|end| format!("{end:?}"))).collect();
    let ends = ends.iter().map(|end| end.split([' ', '{']).next().unwrap_or_default()).collect::<Vec<_>>().join(" ");
    format!("{} {ends} {}", parsed_rules > 0, options.into_iter().collect::<String>())
}
