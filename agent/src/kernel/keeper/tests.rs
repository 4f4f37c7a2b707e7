//! Tests the keepers against the kernel, each in a network namespace of its own. They need root.

use super::*;
use crate::kernel::catalog::{BRIDGES_TABLE, HANDOFF_CHAIN, HANDOFF_CHAINS, PODS_TABLE};
use crate::kernel::linux::run;
use fairlead_testkit::namespace::{Namespaces, run_line};
use std::collections::BTreeSet;

const NONE: [&str; 0] = [];

fn on_new_host(test: impl FnOnce() + Send) {
    let namespaces = Namespaces::new("kp");
    namespaces.add("host").unwrap();
    namespaces.inside("host", test);
}

fn sh(line: &str) -> String {
    run_line(line).unwrap()
}

fn nft(script: &str) {
    run(None, "nft", &["--file", "-"], script).unwrap();
}

/// A table with adjacent ranges, which the kernel stores in its own way, and with a set that its rules fill.
fn table(ports: impl IntoIterator<Item = u16>) -> Table {
    let rules = ["ip saddr @ranges accept", "tcp dport @ports add @seen { ip saddr }"];
    Table {
        sets: vec![
            Set::new("ranges", "type ipv4_addr; flags interval;", ["0.0.0.0/8", "10.0.0.0/24", "10.0.1.0/24"]),
            Set::new("ports", "type inet_service;", ports),
            Set::dynamic("seen", "type ipv4_addr; flags dynamic;"),
        ],
        chains: vec![TableChain::base(
            "input",
            crate::packet_path::stages::POOL_ARP,
            "input",
            rules.map(str::to_owned).into(),
        )],
    }
}

#[test]
fn table_drift_is_reported_and_repaired() {
    on_new_host(|| {
        let inventory = Inventory::default();
        let mut keeper = TableKeeper::new(&inventory, TableFamily::Inet, PODS_TABLE);
        let wanted = table([80]);
        keeper.sync(Some(&wanted)).unwrap();
        let installed = sh("nft list ruleset");
        for (damage, expected) in [
            ("flush ruleset", "the table is missing"),
            ("flush table inet fairlead-pods", "the number of rules in chain input is 0 instead of 2"),
            ("insert rule inet fairlead-pods input drop", "the number of rules in chain input is 3 instead of 2"),
            (
                "table inet fairlead-pods { chain other { drop; }; }",
                "the number of rules in chain other is 1 instead of 0",
            ),
            ("flush set inet fairlead-pods ranges", "the size of set ranges is 0 instead of 3"),
            ("add element inet fairlead-pods ports { 22 }", "the size of set ports is 2 instead of 1"),
            (
                "flush chain inet fairlead-pods input\ntable inet fairlead-pods { chain input { accept; accept; }; }",
                "chain input has changed",
            ),
            ("add chain inet fairlead-pods input { policy drop; }", "chain input has changed"),
            ("add table inet fairlead-pods { flags dormant; }", "the table was replaced or disabled"),
            (
                "flush set inet fairlead-pods ports\nadd element inet fairlead-pods ports { 22 }",
                "set ports has other elements",
            ),
            (
                "flush set inet fairlead-pods ranges\n\
                 add element inet fairlead-pods ranges { 0.0.0.0/7, 10.0.0.0/24, 10.0.1.0/24 }",
                "set ranges has other ranges",
            ),
        ] {
            assert!(!keeper.has_drifted());
            assert_eq!(inventory.differences(), NONE);
            nft(damage);
            assert_eq!(inventory.differences(), [format!("table inet fairlead-pods: {expected}")]);
            keeper.sync(Some(&wanted)).unwrap();
            assert_eq!(sh("nft list ruleset"), installed, "{damage}");
        }
        keeper.sync(None).unwrap();
        assert_eq!(sh("nft list ruleset"), "");
        assert_eq!(inventory.differences(), NONE);
    });
}

/// A table that drops every outgoing packet unless its map accepts it.
fn table_with_map(other_chains: usize) -> Table {
    let rules = vec!["ip daddr vmap @allowed".to_owned(), "drop".to_owned()];
    let mut chains = vec![
        TableChain::base("output", crate::packet_path::stages::POOL_ARP, "output", rules),
        TableChain::regular("allow", vec!["meta l4proto { tcp, udp } add @seen { ip saddr } accept".to_owned()]),
    ];
    chains.extend((0..other_chains).map(|n| TableChain::regular(&format!("other-{n}"), vec!["accept".to_owned()])));
    let allowed = Set::verdict_map("allowed", "ipv4_addr", vec!["127.0.0.1 : goto allow".to_owned()]);
    Table { sets: vec![allowed, Set::dynamic("seen", "type ipv4_addr; flags dynamic;")], chains }
}

#[test]
fn rewriting_a_table_with_a_map_drops_no_packet() {
    on_new_host(|| {
        sh("ip link set lo up");
        let mut keeper = TableKeeper::new(&Inventory::default(), TableFamily::Inet, PODS_TABLE);
        // The longer the transaction, the longer a deleted table's rules would run with an empty map.
        keeper.sync(Some(&table_with_map(500))).unwrap();
        let socket = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| {
                for chains in 501..511 {
                    keeper.sync(Some(&table_with_map(chains))).unwrap();
                }
            });
            while !writer.is_finished() {
                socket.send_to(b"", socket.local_addr().unwrap()).expect("the rules should accept the packet");
            }
        });
    });
}

#[test]
fn rewriting_a_table_with_a_map_leaves_nothing_of_the_earlier_one() {
    on_new_host(|| {
        let mut keeper = TableKeeper::new(&Inventory::default(), TableFamily::Inet, PODS_TABLE);
        let wanted = table_with_map(0);
        keeper.sync(Some(&wanted)).unwrap();
        let sorted_rules = || sh("nft list ruleset").lines().map(str::to_owned).collect::<BTreeSet<_>>();
        let installed = sorted_rules();
        let handle = || TableReader::default().own_tables().unwrap()[0].1;
        for (damage, is_kept) in [
            ("add chain TABLE other\nadd element TABLE allowed { 10.0.0.1 : goto other }", true),
            ("add chain TABLE input { type filter hook input priority 0; }", true),
            ("add set TABLE other { type mark; }", true),
            ("add element TABLE seen { 10.0.0.1 }", true),
            ("add chain TABLE output { policy drop; }", true),
            ("flush ruleset\ntable TABLE { chain allow { type filter hook input priority 0; }; }", true),
            ("flush ruleset\ntable TABLE { chain output { type filter hook output priority 1; }; }", false),
            ("add chain TABLE with.dot", false),
        ] {
            nft(&damage.replace("TABLE", "inet fairlead-pods"));
            let earlier_handle = handle();
            keeper.forget();
            keeper.sync(Some(&wanted)).unwrap();
            assert_eq!(sorted_rules(), installed, "{damage}");
            assert_eq!(handle() == earlier_handle, is_kept, "{damage}");
        }
        nft("add table inet fairlead-pods { flags dormant; }");
        keeper.sync(Some(&wanted)).unwrap();
        assert_eq!(sorted_rules(), installed);
    });
}

#[test]
fn only_a_table_that_returns_unwanted_is_removed() {
    on_new_host(|| {
        let (inventory, mut strays) = (Inventory::default(), strays::Strays::default());
        nft("add table inet fairlead-bridges\nadd table inet fairlead-other");
        let inherited = sh("nft list ruleset");
        strays.remove(&inventory).unwrap();
        let mut keeper = TableKeeper::new(&inventory, TableFamily::Inet, PODS_TABLE);
        keeper.sync(Some(&table([80]))).unwrap();
        strays.remove(&inventory).unwrap();
        let saved = sh("nft list table inet fairlead-pods");
        keeper.sync(None).unwrap();
        nft(&saved);
        strays.remove(&inventory).unwrap();
        assert_eq!(sh("nft list ruleset"), inherited);
    });
}

#[test]
fn intact_table_is_never_replaced() {
    on_new_host(|| {
        let inventory = Inventory::default();
        let mut keeper = TableKeeper::new(&inventory, TableFamily::Inet, PODS_TABLE);
        keeper.sync(Some(&table([80]))).unwrap();
        // A replacement would lose this element.
        nft("add element inet fairlead-pods seen { 192.0.2.1 }");
        // The kernel resizes a set in the background after such a change.
        for last_port in [20_000, 20_001, 10] {
            let wanted = table(1..=last_port);
            for _ in 0..3 {
                keeper.sync(Some(&wanted)).unwrap();
                assert_eq!(inventory.differences(), NONE);
            }
            nft(&format!("add table ip foreign{last_port}"));
        }
        assert!(sh("nft list set inet fairlead-pods seen").contains("192.0.2.1"));
    });
}

/// Closing a socket would block the caller for as long as another program's transaction takes.
#[test]
fn checks_reuse_one_socket() {
    on_new_host(|| {
        // The last column of each line is the socket's inode.
        let sockets = || {
            let listing = std::fs::read_to_string("/proc/thread-self/net/netlink").unwrap();
            let inodes = listing.lines().map(|line| line.split_whitespace().last().unwrap().to_owned());
            inodes.collect::<std::collections::BTreeSet<_>>()
        };
        let without_keeper = sockets();
        let mut keeper = TableKeeper::new(&Inventory::default(), TableFamily::Inet, PODS_TABLE);
        keeper.sync(None).unwrap();
        let with_keeper = sockets();
        assert_eq!(with_keeper.len(), without_keeper.len() + 1);
        for damage in ["add table ip foreign", "flush ruleset"] {
            keeper.sync(Some(&table([80]))).unwrap();
            nft(damage);
            assert_eq!(keeper.has_drifted(), damage == "flush ruleset");
        }
        assert_eq!(sockets(), with_keeper);
    });
}

#[test]
fn large_table_has_its_rules_checked_more_often_than_its_elements() {
    on_new_host(|| {
        let mut keeper = TableKeeper::new(&Inventory::default(), TableFamily::Inet, PODS_TABLE);
        keeper.sync(Some(&table(1..=60_000))).unwrap();
        assert!(!keeper.has_drifted());
        nft("flush set inet fairlead-pods ranges");
        assert!(!keeper.has_drifted(), "the next count is a minute away");
        nft("flush chain inet fairlead-pods input");
        assert!(keeper.has_drifted());
    });
}

#[test]
fn update_of_an_exchanged_element_replaces_the_table() {
    on_new_host(|| {
        let mut keeper = TableKeeper::new(&Inventory::default(), TableFamily::Inet, PODS_TABLE);
        keeper.sync(Some(&table([80]))).unwrap();
        nft("delete element inet fairlead-pods ports { 80 }\nadd element inet fairlead-pods ports { 22 }");
        keeper.sync(Some(&table([443]))).unwrap();
        assert!(sh("nft list set inet fairlead-pods ports").contains("{ 443 }"));
    });
}

#[test]
fn rejected_table_leaves_the_installed_one_and_is_no_drift() {
    on_new_host(|| {
        let inventory = Inventory::default();
        let mut keeper = TableKeeper::new(&inventory, TableFamily::Inet, PODS_TABLE);
        keeper.sync(Some(&table([80]))).unwrap();
        let installed = sh("nft list ruleset");
        let invalid = Table { sets: Vec::new(), ..table([80]) };
        assert!(keeper.sync(Some(&invalid)).is_err());
        assert_eq!(keeper.status(), Status::Failed);
        assert_eq!(sh("nft list ruleset"), installed);
        assert_eq!(inventory.differences(), NONE);
    });
}

/// A chain whose rule iptables prints differently.
fn chain() -> [Chain; 1] {
    let position = Position::BeforeForeignRules { chain_prefix: None };
    let jumps = vec![Jump { from: "PREROUTING", matches: String::new(), position }];
    [Chain { name: HANDOFF_CHAIN.into(), rules: vec!["-d 192.0.2.1 -p tcp --dport 80 -j DROP".to_owned()], jumps }]
}

#[test]
fn chain_drift_is_reported_and_repaired() {
    for program in ["iptables-nft", "iptables-legacy"] {
        on_new_host(|| {
            let iptables = |arguments: &str| sh(&format!("{program} -w 5 -t mangle {arguments}"));
            let inventory = Inventory::default();
            let mut keeper = ChainKeeper::new(&inventory, &HANDOFF_CHAINS, program);
            assert!(keeper.sync(&chain()).unwrap());
            let installed = iptables("-S");
            for (damage, expected) in [
                ("-F FAIRLEAD-HANDOFF", "chain FAIRLEAD-HANDOFF has other rules"),
                ("-R FAIRLEAD-HANDOFF 1 -j ACCEPT", "chain FAIRLEAD-HANDOFF has other rules"),
                ("-F PREROUTING", "the jump from PREROUTING to FAIRLEAD-HANDOFF is missing"),
                ("-A PREROUTING -j FAIRLEAD-HANDOFF", "the jump from PREROUTING to FAIRLEAD-HANDOFF has changed"),
            ] {
                assert!(!keeper.sync(&chain()).unwrap(), "{program} rewrote an intact chain");
                assert_eq!(inventory.differences(), NONE);
                iptables(damage);
                assert_eq!(inventory.differences(), [format!("{program} -t mangle: {expected}")]);
                assert!(keeper.sync(&chain()).unwrap());
                assert_eq!(iptables("-S"), installed, "{program} {damage}");
            }

            // Another program's own rule is no drift, but the jump moves ahead of it.
            iptables("-I PREROUTING -j ACCEPT");
            assert_eq!(inventory.differences(), NONE);
            assert!(keeper.sync(&chain()).unwrap());
            assert!(iptables("-S PREROUTING").ends_with("-j FAIRLEAD-HANDOFF\n-A PREROUTING -j ACCEPT\n"));
        });
    }
}

#[test]
fn rejected_chain_is_an_error() {
    on_new_host(|| {
        let inventory = Inventory::default();
        let [mut invalid] = chain();
        invalid.rules = vec!["-j NO-SUCH-TARGET".to_owned()];
        assert!(ChainKeeper::new(&inventory, &HANDOFF_CHAINS, "iptables").sync(&[invalid]).is_err());
        assert_eq!(inventory.differences(), NONE);
    });
}

#[test]
fn cleanup_removes_the_whole_catalog_and_nothing_else() {
    on_new_host(|| {
        let programs = ["iptables-nft", "iptables-legacy", "ip6tables-nft"];
        let list_iptables = || {
            let list =
                |program: &str| ["filter", "nat", "mangle"].map(|table| sh(&format!("{program} -w 5 -t {table} -S")));
            programs.map(list)
        };
        nft("add table inet fairlead-of-the-administrator");
        for program in programs {
            sh(&format!("{program} -w 5 -N FAIRLEAD-OF-THE-ADMIN"));
            sh(&format!("{program} -w 5 -A INPUT -j FAIRLEAD-OF-THE-ADMIN"));
        }
        let foreign = list_iptables();

        let inventory = Inventory::default();
        for name in catalog::TABLES {
            TableKeeper::new(&inventory, TableFamily::Inet, name).sync(Some(&table([80]))).unwrap();
        }
        TableKeeper::new(&inventory, TableFamily::Ip6, BRIDGES_TABLE).sync(Some(&Table::default())).unwrap();
        for group in catalog::CHAIN_GROUPS {
            let jump = |&from| Jump { from, matches: String::new(), position: Position::Anywhere };
            let chain = |&name: &&'static str| Chain {
                name: name.into(),
                rules: Vec::new(),
                jumps: group.built_in.iter().map(jump).collect(),
            };
            let chains: Vec<Chain> = group.names.iter().map(chain).collect();
            let has_ipv6 = group.families.len() > 1;
            for program in programs.into_iter().filter(|program| has_ipv6 || !program.starts_with("ip6")) {
                assert!(ChainKeeper::new(&inventory, group, program).sync(&chains).unwrap());
            }
        }

        remove_all().unwrap();
        super::remove_closing().unwrap();
        assert_eq!(list_iptables(), foreign);
        let tables = sh("nft list tables");
        let named_fairlead: Vec<&str> = tables.lines().filter(|line| line.contains("fairlead")).collect();
        assert_eq!(named_fairlead, ["table inet fairlead-of-the-administrator"]);
    });
}

#[test]
fn cleanup_names_a_chain_that_it_cannot_remove_and_goes_on() {
    for obstacle in
        ["add rule ip filter INPUT meta mark set numgen inc mod 2", "add rule ip filter FOREIGN jump FAIRLEAD-ACCEPT"]
    {
        on_new_host(|| {
            for arguments in
                ["-N FOREIGN", "-N FAIRLEAD-ACCEPT", "-A FAIRLEAD-ACCEPT -j ACCEPT", "-A INPUT -j FAIRLEAD-ACCEPT"]
            {
                sh(&format!("iptables-nft {arguments}"));
            }
            ChainKeeper::new(&Inventory::default(), &HANDOFF_CHAINS, "iptables-nft").sync(&chain()).unwrap();
            nft(obstacle);
            let error = remove_all().unwrap_err().to_string();
            assert!(error.contains("FAIRLEAD-ACCEPT"), "{obstacle}: {error}");
            assert!(!sh("nft list ruleset").contains(HANDOFF_CHAIN), "{obstacle}");
        });
    }
}

#[test]
fn cleanup_creates_no_table() {
    on_new_host(|| {
        remove_all().unwrap();
        assert_eq!(sh("nft list tables"), "");
        assert!(!has_legacy_tables());
    });
}
