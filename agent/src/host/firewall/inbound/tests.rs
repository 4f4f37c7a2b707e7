//! Tests of which rules are copied, from the listings of real firewalls and from single rules.

use super::copy::{Copier, Purpose};
use super::frontends::{Exposure, Frontend};
use super::host_rules::{State, Table};
use super::plan::{Plan, Surface, plan};
use super::syntax::{Iptables, Nftables, Syntax};
use super::{from_iptables, from_nftables, nftables_table};
use crate::kernel::keeper::{TableFamily, TableId};
use crate::plan::Family;
use crate::plan::service::Protocol;
use fairlead_testkit::fuzz::driver::{Target, fuzz};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::time::Duration;

const UFW: &str = include_str!("../../ruleset/fixtures/ufw.iptables");
const DOCKER: &str = include_str!("../../ruleset/fixtures/docker.iptables");
const FIREWALLD: &str = include_str!("../../ruleset/fixtures/firewalld.iptables");
const IPV4: Iptables = Iptables(Family::V4);
const BANS: Purpose = Purpose::Denials(State::New);

/// Returns the filter table of a dump.
fn saved(dump: &str) -> Table {
    from_iptables::parse("iptables", &dump[dump.find("*filter").unwrap()..], "KUBE").unwrap()
}

/// Returns a table with these rules, in which INPUT drops by default.
fn iptables(rules: &[&str]) -> Table {
    let mut dump = "*filter\n:INPUT DROP [0:0]\n:FORWARD ACCEPT [0:0]\n".to_owned();
    let chains = rules.iter().filter_map(|rule| rule.split(' ').next());
    for chain in chains.filter(|chain| !matches!(*chain, "INPUT" | "FORWARD")) {
        writeln!(dump, ":{chain} - [0:0]").unwrap();
    }
    rules.iter().for_each(|rule| writeln!(dump, "-A {rule}").unwrap());
    saved(&(dump + "COMMIT\n"))
}

fn listing(input_rules: &str, more: &str) -> String {
    let declaration = "type filter hook input priority filter; policy drop;";
    format!("table inet filter {{\n{more}\nchain input {{\n{declaration}\n{input_rules}\n}}\n}}\n")
}

fn nftables(input_rules: &str, more: &str) -> Table {
    from_nftables::tables(&listing(input_rules, more))[0].read("host0-", "KUBE").0
}

/// Returns the rules of a table's copies that end with `ending`, without it.
fn copied(table: &Table, syntax: &dyn Syntax, purpose: Purpose, ending: &str) -> Vec<String> {
    let mut copier = Copier::new(table, syntax);
    for root in &table.roots {
        copier.copy_root(root, purpose);
    }
    let rules = copier.chains.values().flatten().filter_map(|rule| rule.strip_suffix(ending));
    BTreeSet::from_iter(rules.map(|rule| rule.trim().to_owned())).into_iter().collect()
}

fn iptables_bans(table: &Table) -> Vec<String> {
    copied(table, &IPV4, BANS, "-j DROP")
}

fn nftables_bans(input_rules: &str, more: &str) -> Vec<String> {
    copied(&nftables(input_rules, more), &Nftables, BANS, "drop")
}

fn planned(tables: &[Table], syntax: &dyn Syntax) -> Plan {
    let node_port = |port| Frontend { address: None, protocol: Protocol::Tcp, port };
    let surface = Surface {
        frontends: [(node_port(30080), Exposure::Requested), (node_port(30081), Exposure::Implicit)].into(),
        internal: vec!["10.96.0.0/12".parse().unwrap()],
        ..Surface::default()
    };
    plan(tables, &surface, &BTreeSet::new(), syntax)
}

#[test]
fn a_host_with_only_docker_gets_no_rule() {
    let plan = planned(&[saved(DOCKER)], &IPV4);
    assert!(plan.entry.is_empty() && plan.chains.is_empty(), "{plan:?}");
}

#[test]
fn the_defaults_of_real_firewalls_ban_nobody_and_spare_established_connections() {
    for dump in [UFW, FIREWALLD] {
        let plan = planned(&[saved(dump)], &IPV4);
        assert!(plan.entry.iter().any(|rule| rule.contains("30081")), "{plan:?}");
        assert!(!plan.sees_established, "{plan:?}");
    }
    let table = iptables(&[
        "INPUT -j not-local",
        "not-local -m addrtype --dst-type LOCAL -j RETURN",
        "not-local -j DROP",
        "INPUT -p tcp -m tcp --dport 445 -j ufw-skip-to-policy-input",
        "ufw-skip-to-policy-input -j DROP",
        "INPUT -m conntrack --ctstate INVALID -j DROP",
        "INPUT ! -i lo -p tcp -m comment --comment \"-s x\" -j REJECT --reject-with tcp-reset",
        "INPUT -m limit --limit 5/sec -j REJECT",
    ]);
    let plan = planned(&[table], &IPV4);
    assert!(!plan.entry.iter().any(|rule| rule.contains("30080")), "{plan:?}");
}

#[test]
fn a_denial_that_singles_somebody_out_is_copied_as_it_is() {
    for condition in [
        "-s 192.0.2.1/32",
        "! -s 192.0.2.0/24 -i eth1",
        "-i eth1",
        "-p udp -m multiport --dports 53,443",
        "-m set --match-set banned src",
        "-m geoip --source-country XX",
    ] {
        for chain in ["INPUT", "FORWARD"] {
            assert_eq!(iptables_bans(&iptables(&[&format!("{chain} {condition} -j REJECT")])), [condition]);
        }
    }
}

#[test]
fn the_last_denial_of_a_chain_depends_on_who_is_sent_there() {
    let is_ban = |jump: &str, chain: &str, allows: bool, verdict: &str| {
        let mut rules = vec![format!("INPUT {jump} -j {chain}"), format!("{chain} -j {verdict}")];
        if allows {
            rules.insert(1, format!("{chain} -p tcp -m tcp --dport 22 -j ACCEPT"));
        }
        !iptables_bans(&iptables(&Vec::from_iter(rules.iter().map(String::as_str)))).is_empty()
    };
    assert!(is_ban("-s 192.0.2.1/32", "log-and-drop", false, "DROP"));
    assert!(is_ban("-i eth1", "log-and-drop", false, "DROP"));
    assert!(is_ban("-p tcp -m tcp --dport 80", "allow-list", true, "DROP"));
    assert!(!is_ban("-i eth1", "from-outside", true, "DROP"));
    // These are firewalld's zones.
    assert!(is_ban("-i eth1", "IN_drop", true, "DROP") && is_ban("-s 192.0.2.1/32", "IN_block", false, "REJECT"));
    assert!(is_ban("-s 192.0.2.1/32", "IN_abusers", false, "DROP"));
    assert!(!is_ban("-i eth1", "IN_public", false, "REJECT") && !is_ban("-s 10.0.0.0/8", "IN_home", true, "REJECT"));
    assert!(!is_ban("-p tcp", "IN_drop", true, "DROP"));
}

#[test]
fn firewalld_2_ends_a_zone_in_the_chain_that_selects_it() {
    let zone = |selector: &str, name: &str, verdict: &str| {
        let jumps = ["policy_allow-host-ipv6", name].map(|to| format!("{selector} jump filter_IN_{to}\n")).concat();
        format!("{jumps}{selector} {verdict}\n")
    };
    let rules = zone("ip saddr 192.0.2.1", "drop", "drop")
        + &zone("iifname \"eth0\"", "public", "reject with icmpx admin-prohibited");
    assert_eq!(nftables_bans(&rules, ""), ["ip saddr 192.0.2.1"]);
}

#[test]
fn an_outgoing_interface_matters_only_for_containers_and_for_exceptions() {
    let table = iptables(&[
        "FORWARD -j DOCKER-USER",
        "DOCKER-USER -s 192.0.2.1/32 -o docker0 -j DROP",
        "DOCKER-USER -i eth1 -o docker0 -j DROP",
        "FORWARD -s 100.64.0.0/10 -o tailscale0 -j DROP",
        "FORWARD -o tailscale0 -j ACCEPT",
        "FORWARD -i virbr0 -o eth0 -j ACCEPT",
    ]);
    assert_eq!(iptables_bans(&table), ["-s 192.0.2.1/32"]);
    assert_eq!(copied(&table, &IPV4, BANS, "-g FAIRLEAD-HOST-PASS"), ["-i virbr0"]);
}

#[test]
fn docker_user_keeps_addresses_of_containers_to_itself() {
    let table = iptables(&[
        "FORWARD -j DOCKER-USER",
        "DOCKER-USER -d 10.0.0.0/8 -p udp -m udp --dport 0:32767 -j DROP",
        "DOCKER-USER -d 10.0.0.0/8 -i eth1 -j DROP",
        "DOCKER-USER -m conntrack --ctorigdst 10.0.0.200 -j DROP",
    ]);
    assert_eq!(iptables_bans(&table), ["-d 10.0.0.0/8 -i eth1", "-m conntrack --ctorigdst 10.0.0.200"]);
}

#[test]
fn only_a_set_that_is_both_filled_and_read_needs_polling() {
    let needs_polling = |rules| from_nftables::tables(&listing(rules, ""))[0].reads_set_that_rules_fill();
    assert!(needs_polling("ip saddr @trap drop\ntcp dport 23 add @trap { ip saddr } drop"));
    assert!(!needs_polling("ip saddr @banned drop\nupdate @rates { ip saddr limit rate over 5/second } drop"));
}

#[test]
fn opening_a_port_does_not_open_internal_addresses() {
    let admitted = |chain: &str, purpose| {
        let conditions = ["-p tcp -m tcp --dport 80", "-d 10.96.0.7/32 -p tcp -m tcp --dport 81", "-i eth1", "-p udp"];
        let rules = conditions.map(|condition| format!("{chain} {condition} -j ACCEPT"));
        copied(&iptables(&rules.each_ref().map(String::as_str)), &IPV4, purpose, "-g FAIRLEAD-HOST-PASS")
    };
    assert_eq!(admitted("INPUT", Purpose::HostPort).len(), 4);
    assert_eq!(admitted("INPUT", Purpose::Internal), ["-d 10.96.0.7/32 -p tcp -m tcp --dport 81", "-i eth1", "-p udp"]);
    assert_eq!(admitted("FORWARD", Purpose::Routed), ["-d 10.96.0.7/32 -p tcp -m tcp --dport 81", "-i eth1"]);
}

#[test]
fn established_connections_pay_only_for_a_ban_that_the_host_applies_to_them() {
    let (ban, known) = ("INPUT -s 192.0.2.1/32 -j DROP", "INPUT -m state --state RELATED,ESTABLISHED -j ACCEPT");
    assert!(planned(&[iptables(&[ban, known])], &IPV4).sees_established);
    assert!(!planned(&[iptables(&[known, ban])], &IPV4).sees_established);
}

#[test]
fn nftables_rules_lose_only_their_side_effects() {
    for (rule, condition) in [
        (r#"ip saddr 192.0.2.1 counter log prefix "a drop " level info drop comment "x; {""#, "ip saddr 192.0.2.1"),
        ("tcp dport { 80, 443 } ct state new meta mark set meta mark | 0x1 reject", "tcp dport { 80, 443 }"),
        ("iifname \"eth1\" fib daddr . iif type local counter name \"n\" drop", "iifname \"eth1\""),
        ("ip saddr . tcp dport vmap { 192.0.2.1 . 80 : drop }", "ip saddr . tcp dport { 192.0.2.1 . 80 }"),
        (
            "tcp dport 80 limit rate over 5/second burst 9 packets drop",
            "tcp dport 80 limit rate over 5/second burst 9 packets",
        ),
        ("tcp dport 80 jump {\n ip saddr 192.0.2.1 drop\n}", "ip saddr 192.0.2.1"),
    ] {
        assert_eq!(nftables_bans(rule, ""), [condition], "{rule}");
    }
    for rule in [
        "ct state vmap { invalid : drop, established : accept }",
        "meta pkttype host limit rate 5/second counter reject with icmpx admin-prohibited",
        "fib daddr . iif type != { local, broadcast, multicast } drop",
        "ip protocol icmp ip saddr 192.0.2.1 drop",
        "iif != \"lo\" tcp flags & (fin | syn) != syn drop",
    ] {
        assert_eq!(nftables_bans(rule, ""), [""; 0], "{rule}");
    }
}

#[test]
fn sets_are_copied_without_their_state() {
    let sets = "set banned {\ntype ipv4_addr\nflags interval,timeout\nelements = { 192.0.2.1 timeout 1h,\n 10.0.0.0/8 }\n}\n\
                set rates {\ntype ipv4_addr\nsize 65535\nflags dynamic\nelements = { 192.0.2.9 limit rate over 5/second }\n}\n\
                set unused {\ntype ipv4_addr\n}";
    let text = listing("ip saddr @banned drop\nupdate @rates { ip saddr limit rate over 5/second } drop", sets);
    let (table, sets) = from_nftables::tables(&text)[0].read("host0-", "KUBE");
    let id = TableId { family: TableFamily::Inet, name: "copy" };
    let script = nftables_table(planned(&[table], &Nftables), &sets).script(id);
    assert!(script.contains("set host0-banned { type ipv4_addr; flags interval; }"), "{script}");
    assert!(script.contains("host0-banned { 10.0.0.0/8, 192.0.2.1 }"), "{script}");
    assert!(script.contains("set host0-rates-written { type ipv4_addr; size 65535; flags dynamic; }"), "{script}");
    assert!(!script.contains("192.0.2.9") && !script.contains("unused"), "{script}");
}

#[test]
fn a_rule_that_cannot_be_copied_is_named() {
    for rule in [
        "ip saddr 192.0.2.1 limit name \"slow\" drop",
        "xt match \"recent\" drop",
        "ip saddr @missing drop",
        "ip saddr 192.0.2.1 meta mark set 0x5\nmeta mark 0x5 drop",
    ] {
        let plan = planned(&[nftables(rule, "")], &Nftables);
        assert_eq!(plan.unsupported, ["chain input of nftables table inet filter"], "{rule}");
    }
}

#[test]
fn any_listing_gives_rules_of_one_line() {
    let check = |input: &[u8]| {
        let text = String::from_utf8_lossy(input);
        let of_nftables: Vec<Table> = from_nftables::tables(&text).iter().map(|it| it.read("a-", "KUBE").0).collect();
        let of_iptables = Vec::from_iter(from_iptables::parse("iptables", &text, "KUBE"));
        let plans = [planned(&of_nftables, &Nftables), planned(&of_iptables, &IPV4)];
        let rules = || plans.iter().flat_map(|plan| plan.chains.values().flatten());
        assert!(rules().all(|rule| !rule.contains('\n')));
        format!("{:?}", plans.each_ref().map(|plan| (plan.chains.len().min(16), plan.sees_established)))
    };
    let dictionary = [
        "{ ",
        " }",
        "\"",
        "\n",
        " . ",
        " : ",
        "!= ",
        "@",
        "vmap ",
        "jump input",
        "goto ",
        "drop",
        "accept",
        "log ",
        "flags ",
        "fib daddr ",
        "limit rate ",
        "ct state ",
        "set ",
        "& ",
        "-j ",
        "-g ",
        "-m ",
        "! ",
        "-o ",
        "INPUT ",
        "é",
    ];
    let cpu_limit = Duration::from_secs(5);
    fuzz(&Target { name: "firewall", dictionary: &dictionary, structured: None, cpu_limit, check: &check });
}
