//! Tests of the evaluator. The fixtures are trimmed dumps from Debian 12's ufw, firewalld, Docker and podman.
//! `dnat.json` is nft's listing of rules in the style of Docker's and netavark's nftables backends.

use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::{Hook, MAX_DUMP, Packet, PortOpening, Ruleset};

const UFW: &str = include_str!("fixtures/ufw.iptables");
const DOCKER: &str = include_str!("fixtures/docker.iptables");
const NETAVARK: &str = include_str!("fixtures/netavark.iptables");
const FIREWALLD: &str = include_str!("fixtures/firewalld.json");
const NATIVE: &str = include_str!("fixtures/native.json");
const DNAT: &str = include_str!("fixtures/dnat.json");

/// A first TCP packet from the LAN to this host.
fn incoming(destination: &str) -> Packet {
    Packet {
        protocol: "tcp",
        source: if destination.starts_with('[') { "fd00::1" } else { "10.0.0.1" }.parse().ok(),
        destination: destination.parse().unwrap(),
        destination_is_local: true,
        in_interface: Some("eth0".to_owned()),
        out_interface: None,
        established: false,
        translated: false,
    }
}

fn web() -> Packet {
    incoming("10.0.0.11:8080")
}

fn forwarded(translated: bool) -> Packet {
    let out_interface = Some("eth1".to_owned());
    Packet { destination_is_local: false, out_interface, translated, ..incoming("10.0.1.2:8080") }
}

fn iptables(dump: &str) -> Ruleset {
    let mut ruleset = Ruleset::default();
    ruleset.add_iptables("iptables", false, dump);
    ruleset
}

fn dual_stack(ipv4: &str, ipv6: &str) -> Ruleset {
    let mut ruleset = iptables(ipv4);
    ruleset.add_iptables("ip6tables", true, ipv6);
    ruleset
}

fn nftables(json: &str) -> Ruleset {
    let mut ruleset = Ruleset::default();
    ruleset.add_nftables(json).unwrap();
    ruleset
}

/// A filter table with `rules`, the given INPUT policy and the chains `a` and `b`.
fn filter(policy: &str, rules: &str) -> String {
    format!("*filter\n:INPUT {policy} [0:0]\n:a - [0:0]\n:b - [0:0]\n{rules}\nCOMMIT\n")
}

/// An input chain with a drop policy and one rule, in a table with the attributes of `table`.
fn input_chain(table: &Value, statements: &Value) -> String {
    let (family, name) = (&table["family"], &table["name"]);
    let chain = json!({"family": family, "table": name, "name": "input", "type": "filter", "hook": "input",
        "prio": 0, "policy": "drop"});
    let rule = json!({"family": family, "table": name, "chain": "input", "expr": statements});
    json!({"nftables": [{"table": table}, {"chain": chain}, {"rule": rule}]}).to_string()
}

fn blocks(ruleset: &Ruleset, packet: &Packet) -> bool {
    ruleset.blocker(Hook::Input, packet).is_some()
}

#[track_caller]
fn fix(ruleset: &Ruleset, hook: Hook, packet: &Packet) -> String {
    ruleset.blocker(hook, packet).unwrap().fix
}

fn target(ruleset: &Ruleset, destination: &str) -> Option<String> {
    let packet = Packet { source: None, in_interface: None, ..incoming(destination) };
    ruleset.translation(&packet).map(|target| target.to_string())
}

#[test]
fn ufw_blocks_closed_ports_and_is_fixed_with_ufw() {
    let ufw = dual_stack(UFW, include_str!("fixtures/ufw.ip6tables"));
    let blocker = ufw.blocker(Hook::Input, &web()).unwrap();
    assert_eq!(blocker.rule, "the DROP policy of chain INPUT in iptables table filter");
    assert_eq!(blocker.fix, "ufw allow from 10.0.0.1 to any port 8080 proto tcp");
    assert_eq!(
        fix(&ufw, Hook::Input, &incoming("[fd00::11]:8080")),
        "ufw allow from fd00::1 to any port 8080 proto tcp"
    );
    assert_eq!(
        fix(&ufw, Hook::Forward, &forwarded(true)),
        "ufw route allow from 10.0.0.1 to 10.0.1.2 port 8080 proto tcp"
    );
    assert_eq!(fix(&ufw, Hook::Output, &forwarded(false)), "ufw allow out to 10.0.1.2 port 8080 proto tcp");
    let sctp = Packet { protocol: "sctp", ..web() };
    assert_eq!(fix(&ufw, Hook::Input, &sctp), "iptables -I INPUT -s 10.0.0.1 -p sctp --dport 8080 -j ACCEPT");
    for open in ["10.0.0.11:22", "[fd00::11]:22", "10.0.0.11:2222"] {
        assert!(!blocks(&ufw, &incoming(open)), "{open}");
    }
    assert!(!blocks(&ufw, &Packet { established: true, ..web() }));
    assert!(!blocks(&ufw, &Packet { in_interface: None, ..web() }), "it may come from lo");
}

#[test]
fn a_fix_for_any_client_opens_only_the_way_of_the_packet() {
    let from_anybody = |destination| Packet { source: None, ..incoming(destination) };
    let translated = |destination| Packet { translated: true, ..from_anybody(destination) };
    let ufw = |packet| fix(&iptables(UFW), Hook::Input, &packet);
    assert_eq!(ufw(translated("10.0.0.11:8080")), "ufw allow in on eth0 to 10.0.0.11 port 8080 proto tcp");
    assert_eq!(ufw(translated("203.0.113.11:8080")), "ufw allow from ADDRESS to any port 8080 proto tcp");
    assert_eq!(
        fix(&nftables(NATIVE), Hook::Input, &from_anybody("10.0.0.11:8080")),
        r#"nft insert rule inet filter input iifname '"eth0"' ip daddr 10.0.0.11 tcp dport 8080 accept"#
    );
    let early = iptables("*raw\n:PREROUTING DROP [0:0]\nCOMMIT\n");
    let expected = "iptables -t raw -I PREROUTING -s ADDRESS -p tcp -j ACCEPT";
    assert_eq!(fix(&early, Hook::Input, &translated("10.0.0.11:8080")), expected);
}

#[test]
fn ufw_deny_rule_is_fixed_with_prepend() {
    let ufw = iptables(&UFW.replace("COMMIT", "-A ufw-user-input -p tcp -m tcp --dport 8080 -j DROP\nCOMMIT"));
    let allow = "allow from 10.0.0.1 to any port 8080 proto tcp";
    assert_eq!(fix(&ufw, Hook::Input, &web()), format!("ufw prepend {allow} && ufw {allow}"));
}

#[test]
fn firewalld_is_fixed_in_the_zone_of_the_interface() {
    for firewalld in [nftables(FIREWALLD), iptables(include_str!("fixtures/firewalld.iptables"))] {
        let options = "--zone=work --add-rich-rule='rule family=ipv4 source address=10.0.0.1 port port=8080 \
                       protocol=tcp accept'";
        let expected = format!("firewall-cmd {options} && firewall-cmd --permanent {options}");
        assert_eq!(fix(&firewalld, Hook::Input, &web()), expected);
        assert!(!blocks(&firewalld, &incoming("10.0.0.11:22")));
        assert!(!blocks(&firewalld, &Packet { translated: true, ..web() }));
    }
}

#[test]
fn a_port_opening_is_offered_only_if_it_is_the_whole_fix() {
    assert_eq!(iptables(UFW).port_opening(&web()), Some(PortOpening::Ufw));
    for firewalld in [nftables(FIREWALLD), iptables(include_str!("fixtures/firewalld.iptables"))] {
        assert_eq!(firewalld.port_opening(&web()), Some(PortOpening::Firewalld { zone: "work".into() }));
        assert_eq!(firewalld.port_opening(&incoming("10.0.0.11:22")), None, "the port is open");
    }
    let denied = iptables(&UFW.replace("COMMIT", "-A ufw-user-input -p tcp -m tcp --dport 8080 -j DROP\nCOMMIT"));
    let mut both = iptables(UFW);
    both.add_nftables(FIREWALLD).unwrap();
    for ruleset in [denied, both, iptables(&filter("DROP", ""))] {
        assert!(blocks(&ruleset, &web()));
        assert_eq!(ruleset.port_opening(&web()), None);
    }
}

#[test]
fn firewalld_forwards_only_translated_connections_without_a_policy() {
    let firewalld = nftables(FIREWALLD);
    assert_eq!(firewalld.blocker(Hook::Forward, &forwarded(true)), None);
    let fix = fix(&firewalld, Hook::Forward, &forwarded(false));
    let rule =
        "'rule family=ipv4 source address=10.0.0.1 destination address=10.0.1.2 port port=8080 protocol=tcp accept'";
    assert!(fix.ends_with(&format!("--policy=fairlead-fwd --add-rich-rule={rule} && firewall-cmd --reload")), "{fix}");
}

#[test]
fn native_nftables_rules_are_named_and_fixed_with_nft() {
    let native = nftables(NATIVE);
    let blocker = native.blocker(Hook::Input, &web()).unwrap();
    assert_eq!(blocker.rule, "rule 5 of chain input in nftables table inet filter (reject)");
    assert_eq!(blocker.fix, "nft insert rule inet filter input ip saddr 10.0.0.1 tcp dport 8080 accept");
    let insert = "nft insert rule inet filter forward";
    assert_eq!(
        fix(&native, Hook::Forward, &forwarded(true)),
        format!("{insert} ct mark and 0x8001000 == 0x8001000 accept")
    );
    let later = Packet { established: true, ..forwarded(false) };
    assert_eq!(fix(&native, Hook::Forward, &later), format!("{insert} ct state established,related accept"));
    // Allowed by a set, by a range, perhaps by a named set, perhaps within a rate limit; allowed only for UDP.
    for (port, blocked) in [(22, false), (9050, false), (5432, false), (25, false), (53, true)] {
        assert_eq!(blocks(&native, &incoming(&format!("10.0.0.11:{port}"))), blocked, "{port}");
    }
    assert!(blocks(&native, &incoming("[fd00::11]:5432")), "the named set is for IPv4");
    assert!(!blocks(&native, &Packet { protocol: "udp", ..incoming("10.0.0.11:53") }));
    assert!(!blocks(&native, &Packet { in_interface: Some("wg0".to_owned()), ..web() }));
}

#[test]
fn only_the_accept_chain_of_fairlead_is_evaluated() {
    let chains = ":FAIRLEAD-ACCEPT - [0:0]\n-A FAIRLEAD-ACCEPT -m connmark --mark 0x1000/0x1000 -j ACCEPT\n\
                  -A FORWARD -j FAIRLEAD-ACCEPT\n-A FORWARD -j DOCKER-USER";
    let docker = iptables(&DOCKER.replace("-A FORWARD -j DOCKER-USER", chains));
    assert_eq!(docker.blocker(Hook::Forward, &forwarded(true)), None);
    assert!(docker.blocker(Hook::Forward, &forwarded(false)).is_some());
    let expected = "iptables -I FORWARD -m connmark --mark 0x8001000/0x8001000 -j ACCEPT";
    assert_eq!(fix(&iptables(DOCKER), Hook::Forward, &forwarded(true)), expected);
    for (chain, blocked) in [("KUBE-X", false), ("FAIRLEAD-X", false), ("OURS-X", false), ("OURSELVES", true)] {
        let rules = format!(":{chain} - [0:0]\n-A INPUT -j {chain}\n-A {chain} -j DROP");
        let mut ruleset = iptables(&filter("ACCEPT", &rules));
        ruleset.skip_prefix("OURS");
        assert_eq!(blocks(&ruleset, &web()), blocked, "{chain}");
    }
}

#[test]
fn iptables_matches_are_true_false_or_unknown() {
    for (matches, expected) in [
        ("-p tcp -m multiport --dports 22,8000:8100", Some(true)),
        ("-p tcp -m tcp ! --dport 8080", Some(false)),
        ("-p tcp -m tcp --sport 80", None),
        ("-p tcp -m tcp --tcp-flags FIN,SYN,RST,ACK SYN", Some(true)),
        ("-p gre", Some(false)),
        ("! -s 10.0.0.0/24", Some(false)),
        ("-m iprange --src-range 10.0.0.1-10.0.0.3", Some(true)),
        ("-i eth+", Some(true)),
        ("-m conntrack --ctstate RELATED,DNAT", Some(false)),
        ("-m connmark ! --mark 0x1000/0x1000", Some(true)),
        ("-m connmark --mark 0x1/0x1", None),
        ("-m mark --mark 0x1000/0x1000", None),
        ("-m addrtype --dst-type LOCAL", Some(true)),
        ("-m addrtype ! --dst-type LOCAL --limit-iface-in", None),
        ("-m socket", None),
        ("-p udp -m set --match-set s src", Some(false)),
        ("-m comment --comment -j", Some(true)),
        ("-m comment --comment \"a \\\"\n-A INPUT -j DROP\"", Some(true)),
    ] {
        let drops = blocks(&iptables(&filter("ACCEPT", &format!("-A INPUT {matches} -j DROP"))), &web());
        let misses = blocks(&iptables(&filter("DROP", &format!("-A INPUT {matches} -j ACCEPT"))), &web());
        assert_eq!((drops, misses), (expected == Some(true), expected == Some(false)), "{matches}");
    }
}

#[test]
fn jump_goto_and_return_decide_which_rule_is_named() {
    for (rules, culprit) in [
        ("-A INPUT -j a\n-A INPUT -j ACCEPT\n-A a -j RETURN\n-A a -j DROP", None),
        ("-A INPUT -g a\n-A INPUT -j ACCEPT", Some("the DROP policy")),
        ("-A INPUT -j a\n-A INPUT -j REJECT\n-A a -g b\n-A a -j ACCEPT", Some("rule 2 of chain INPUT")),
        ("-A INPUT -j a\n-A a -j LOG\n-A a -j DROP", Some("rule 2 of chain a")),
        ("-A INPUT -j a\n-A a -m limit --limit 1/s -j RETURN\n-A a -j DROP", Some("the DROP policy")),
        ("-A INPUT -j NFQUEUE --queue-num 1", None),
        ("-A INPUT -j a\n-A a -j a", None),
    ] {
        let rule = iptables(&filter("DROP", rules)).blocker(Hook::Input, &web()).map(|blocker| blocker.rule);
        assert_eq!(rule.is_some(), culprit.is_some(), "{rules}");
        assert!(rule.unwrap_or_default().starts_with(culprit.unwrap_or_default()), "{rules}");
    }
}

#[test]
fn the_fix_opens_every_table_that_blocks() {
    let mut ruleset = iptables(&filter("DROP", ""));
    ruleset.add_iptables("iptables-legacy", false, &filter("DROP", "").replace("filter", "mangle"));
    ruleset.add_iptables("ip6tables", true, &filter("DROP", ""));
    let rule = "-I INPUT -s 10.0.0.1 -p tcp --dport 8080 -j ACCEPT";
    assert_eq!(fix(&ruleset, Hook::Input, &web()), format!("iptables-legacy -t mangle {rule} && iptables {rule}"));
}

#[test]
fn early_chains_do_not_see_the_translation_or_the_connection_state() {
    let raw = |rule: &str| iptables(&format!("*raw\n:PREROUTING ACCEPT [0:0]\n-A PREROUTING {rule}\nCOMMIT\n"));
    let direct_access = raw("-d 10.0.1.2/32 -j DROP");
    assert!(direct_access.blocker(Hook::Forward, &forwarded(false)).is_some());
    assert_eq!(direct_access.blocker(Hook::Forward, &forwarded(true)), None);
    assert!(!blocks(&raw("-m conntrack --ctstate NEW -j DROP"), &web()));
    let mut untracked = raw("-j CT --notrack");
    untracked.add_iptables("iptables", false, &filter("DROP", "-A INPUT -m conntrack --ctstate UNTRACKED -j ACCEPT"));
    assert!(!blocks(&untracked, &web()));
}

#[test]
fn a_published_port_bypasses_the_input_chain() {
    let ruleset = iptables(&format!("{NETAVARK}{UFW}"));
    assert!(!blocks(&ruleset, &incoming("10.0.0.11:8081")));
    assert!(blocks(&ruleset, &Packet { translated: true, ..incoming("10.0.0.11:8081") }));
    assert!(blocks(&ruleset, &web()));
}

#[test]
fn a_table_shared_by_nft_and_iptables_is_evaluated_once_with_its_true_rules() {
    let mut ruleset = iptables(include_str!("fixtures/shared.iptables"));
    ruleset.add_nftables(include_str!("fixtures/shared.json")).unwrap();
    assert!(!blocks(&ruleset, &web()), "iptables-save omits the verdict map that accepts this");
    let rule = |hook, packet| ruleset.blocker(hook, &packet).unwrap().rule;
    assert_eq!(rule(Hook::Forward, forwarded(false)), "rule 1 of chain FORWARD in iptables table filter (REJECT)");
    assert_eq!(
        rule(Hook::Input, incoming("10.0.0.11:25")),
        "the DROP policy of chain INPUT in iptables table filter and \
         rule 1 of chain input in nftables table ip filter (drop)"
    );
}

#[test]
fn tables_that_do_not_apply_are_skipped() {
    for (table, blocked) in [
        (json!({"family": "ip", "name": "t"}), true),
        (json!({"family": "inet", "name": "t", "flags": ["owner", "persist"]}), true),
        (json!({"family": "inet", "name": "t", "flags": ["dormant"]}), false),
        // How nft 1.0.6 printed a dormant table.
        (json!({"family": "inet", "name": "t", "flags": "t"}), false),
        (json!({"family": "inet", "name": "fairlead"}), false),
        (json!({"family": "ip", "name": "fairlead-dns"}), false),
        (json!({"family": "ip6", "name": "t"}), false),
        (json!({"family": "bridge", "name": "t"}), false),
    ] {
        assert_eq!(blocks(&nftables(&input_chain(&table, &json!([]))), &web()), blocked, "{table}");
    }
}

#[test]
fn nftables_statements_that_are_not_understood_may_accept() {
    let table = json!({"family": "inet", "name": "t"});
    for statement in [
        json!({"queue": {"num": 1}}),
        json!({"xt": null}),
        json!({"vmap": {"key": {"meta": {"key": "iifname"}}, "data": "@named"}}),
        json!({"mangle": {"key": {"payload": {"protocol": "tcp", "field": "dport"}}, "value": 22}}),
    ] {
        assert!(!blocks(&nftables(&input_chain(&table, &json!([statement]))), &web()), "{statement}");
    }
}

#[test]
fn escapes_foreign_names() {
    for name in ["a'; flush ruleset\n$(x) \u{202e}".to_owned(), "tcp".to_owned(), "é".repeat(127)] {
        let ruleset = nftables(&input_chain(&json!({"family": "inet", "name": name}), &json!([])));
        let blocker = ruleset.blocker(Hook::Input, &web()).unwrap();
        assert!(blocker.rule.len() < 140, "{}", blocker.rule);
        assert!(format!("{}{}", blocker.rule, blocker.fix).bytes().all(|byte| (b' '..=b'~').contains(&byte)));
        let words = shlex::split(&blocker.fix).unwrap();
        assert_eq!((words.len(), words[1].as_str()), (3, "--json"));
        let command: Value = serde_json::from_str(&words[2]).unwrap();
        assert_eq!(command["nftables"][0]["insert"]["rule"]["table"], name);
    }
}

#[test]
fn published_ports_of_container_engines_are_translated() {
    let no_proxy = dual_stack(
        include_str!("fixtures/docker-no-proxy.iptables"),
        include_str!("fixtures/docker-no-proxy.ip6tables"),
    );
    let netavark = dual_stack(NETAVARK, include_str!("fixtures/netavark.ip6tables"));
    let cni = dual_stack(include_str!("fixtures/cni.iptables"), include_str!("fixtures/cni.ip6tables"));
    for (ruleset, ipv4, loopback, ipv6) in [
        (&iptables(DOCKER), "172.17.0.2:80", false, None),
        (&no_proxy, "172.17.0.2:80", true, Some("[fd17::242:ac11:2]:80")),
        (&netavark, "10.89.0.2:80", true, Some("[fd89::2]:80")),
        (&cni, "10.89.0.2:80", true, Some("[fd89::2]:80")),
    ] {
        assert_eq!(target(ruleset, "10.0.0.11:8081").as_deref(), Some(ipv4));
        assert_eq!(target(ruleset, "127.0.0.1:8081").as_deref(), loopback.then_some(ipv4));
        assert_eq!(target(ruleset, "[fd00::11]:8081").as_deref(), ipv6);
        assert_eq!(target(ruleset, "10.0.0.11:8082").as_deref(), Some(ipv4));
        assert_eq!(target(ruleset, "10.0.1.1:8082"), None, "published at one address only");
        assert_eq!(target(ruleset, "10.0.0.11:8083"), None);
        assert_eq!(ruleset.translation(&Packet { destination_is_local: false, ..incoming("10.0.1.2:8081") }), None);
    }
    assert_eq!(target(&netavark, "10.0.0.11:9001").as_deref(), Some("10.89.0.2:80"), "9000-9002 map to 79-81");
}

#[test]
fn nftables_dnat_is_translated_in_both_families() {
    let ruleset = nftables(DNAT);
    for port in [8081, 8082] {
        assert_eq!(target(&ruleset, &format!("10.0.0.11:{port}")).as_deref(), Some("10.0.1.2:8080"));
        assert_eq!(target(&ruleset, &format!("[fd00::11]:{port}")).as_deref(), Some("[fd01::2]:8080"));
    }
    assert_eq!(target(&ruleset, "127.0.0.1:8081"), None);
}

#[test]
fn an_uncertain_translation_is_none() {
    let nat = |rules: &str| format!("*nat\n:OUTPUT ACCEPT [0:0]\n{rules}\nCOMMIT\n");
    let always = nat("-A OUTPUT -j DNAT --to-destination 10.0.1.2");
    assert_eq!(target(&iptables(&always), "10.0.0.11:80").as_deref(), Some("10.0.1.2:80"));
    for dump in [
        nat("-A OUTPUT -m owner --uid-owner 1 -j DNAT --to-destination 10.0.1.2"),
        nat("-A OUTPUT -s 10.0.0.11/32 -j DNAT --to-destination 10.0.1.2"),
        nat("-A OUTPUT -j DNAT --to-destination 10.0.1.2-10.0.1.9"),
        always.clone() + &nat("-A OUTPUT -j DNAT --to-destination 10.0.1.3"),
        always + "*raw\n:OUTPUT ACCEPT [0:0]\n-A OUTPUT -j NOTRACK\nCOMMIT\n",
    ] {
        assert_eq!(target(&iptables(&dump), "10.0.0.11:80"), None, "{dump}");
    }
}

#[test]
fn input_beyond_limits_reports_no_blocker() {
    let dump = filter("DROP", "");
    assert!(!blocks(&iptables(&dump.replace("COMMIT", "")), &web()));
    let padding = " ".repeat(MAX_DUMP);
    assert!(!blocks(&iptables(&(dump + &padding)), &web()));
    assert!(Ruleset::default().add_nftables(&(padding + NATIVE)).unwrap_err().contains("32 MiB"));
    assert!(Ruleset::default().add_nftables("{}").is_err());
    // Each level doubles the number of paths.
    let level = |n: u32| format!(":c{n} - [0:0]\n") + &format!("-A c{n} -j c{}\n", n + 1).repeat(2);
    let rules: String = (0..30).rev().map(level).collect();
    assert!(!blocks(&iptables(&filter("DROP", &format!(":c30 - [0:0]\n{rules}-A INPUT -j c0"))), &web()));
}

/// Runs every query and checks that the answers are single lines.
fn query_all(ruleset: &Ruleset) {
    for packet in [web(), forwarded(true), incoming("[fd00::11]:8081"), incoming("10.0.0.11:9001")] {
        let _ = ruleset.translation(&packet);
        for blocker in
            [Hook::Input, Hook::Forward, Hook::Output].iter().filter_map(|hook| ruleset.blocker(*hook, &packet))
        {
            assert!(!format!("{}{}", blocker.rule, blocker.fix).contains(char::is_control), "{blocker:?}");
        }
    }
}

/// The JSON pointers of `value` and of everything in it.
fn pointers(value: &Value, path: String, found: &mut Vec<String>) {
    match value {
        Value::Array(items) => {
            items.iter().enumerate().for_each(|(n, item)| pointers(item, format!("{path}/{n}"), found))
        }
        Value::Object(items) => items.iter().for_each(|(key, item)| pointers(item, format!("{path}/{key}"), found)),
        _ => {}
    }
    found.push(path);
}

fn random_rule() -> impl Strategy<Value = String> {
    let matches =
        ["", "-i eth0", "! -i lo", "-s 10.0.0.0/24", "! -s 10.0.0.1/32", "-p udp", "-m limit --limit 1/s", "-i wg+"];
    let targets = ["-j ACCEPT", "-j DROP", "-j RETURN", "-j LOG", "-j a", "-g a", "-j b", "-g b"];
    (select(&["INPUT", "a", "b"][..]), select(matches.to_vec()), select(targets.to_vec()))
        .prop_map(|(chain, matches, target)| format!("-A {chain} {matches} {target}\n"))
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 256,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn tolerates_damaged_iptables_dumps(
        dump in select(vec![UFW, DOCKER, NETAVARK]),
        edits in prop::collection::vec(any::<(Index, Index)>(), 1..40),
        noise in prop::collection::vec((any::<Index>(), "[-!\"\\\\:*\\[\\]/,#0-9é\n ]{0,6}"), 0..6),
    ) {
        let mut words: Vec<&str> = dump.split(' ').collect();
        for (to, from) in edits {
            *to.get_mut(&mut words) = *from.get(&words);
        }
        for (at, text) in &noise {
            *at.get_mut(&mut words) = text;
        }
        query_all(&dual_stack(&words.join(" "), &words.join(" ")));
    }

    #[test]
    fn tolerates_damaged_nftables_listings(
        listing in select(vec![FIREWALLD, NATIVE, DNAT]),
        edits in prop::collection::vec((any::<(Index, Index)>(), prop::option::weighted(0.2, any::<i64>())), 1..40),
    ) {
        let original: Value = serde_json::from_str(listing).unwrap();
        let (mut damaged, mut places) = (original.clone(), Vec::new());
        pointers(&original, String::new(), &mut places);
        for ((to, from), number) in edits {
            if let Some(place) = damaged.pointer_mut(to.get::<String>(&places)) {
                *place = number.map_or_else(|| original.pointer(from.get::<String>(&places)).unwrap().clone(), Value::from);
            }
        }
        let mut ruleset = iptables(UFW);
        let _ = ruleset.add_nftables(&damaged.to_string());
        query_all(&ruleset);
    }

    #[test]
    fn blocker_holds_for_all_unknown_values(rules in prop::collection::vec(random_rule(), 0..10)) {
        let dump = filter("DROP", &rules.concat());
        if blocks(&iptables(&dump), &Packet { source: None, in_interface: None, ..web() }) {
            for (limit, interface) in [("", "eth0"), ("", "lo"), ("-p udp", "wg0"), ("-p udp", "eth0")] {
                let ruleset = iptables(&dump.replace("-m limit --limit 1/s", limit));
                for source in ["10.0.0.1", "10.0.0.2", "192.0.2.1"] {
                    let packet = Packet { source: source.parse().ok(), in_interface: Some(interface.into()), ..web() };
                    prop_assert!(blocks(&ruleset, &packet), "{packet:?}");
                }
            }
        }
    }
}
