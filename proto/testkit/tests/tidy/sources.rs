//! Checks the rules for source files that the compiler cannot: purity, where libraries may be used, file sizes and names.

use crate::root;
use crate::workspace::{CRATES, assert_none, has_word, sources};
use std::path::Path;

/// Files and directories that contain only synchronous code without IO, clocks, randomness or unordered maps.
const PURE: &[&str] = &[
    "agent/plan/src",
    "agent/src/load_balancer/announce/assignments.rs",
    "agent/src/load_balancer/announce/conditions.rs",
    "agent/src/load_balancer/announce/filter_rules.rs",
    "agent/src/load_balancer/announce/handoff_rules.rs",
    "agent/src/load_balancer/announce/history.rs",
    "agent/src/load_balancer/announce/interfaces.rs",
    "agent/src/load_balancer/announce/packet.rs",
    "agent/src/load_balancer/announce/role.rs",
    "agent/src/load_balancer/announce/signature.rs",
    "agent/src/load_balancer/announce/unserved.rs",
    "agent/src/diagnostics/connectivity/dns.rs",
    "agent/src/diagnostics/connectivity/evaluate.rs",
    "agent/src/diagnostics/connectivity/plan.rs",
    "agent/src/host/facts.rs",
    "agent/src/host/firewall/accept.rs",
    "agent/src/host/firewall/probes.rs",
    "agent/src/host/overlap.rs",
    "agent/src/host/routes.rs",
    "agent/src/host/ruleset",
    "agent/src/host/usage.rs",
    "agent/src/kernel/catalog.rs",
    "agent/src/kernel/ipvs_model.rs",
    "agent/src/kernel/keeper/chain.rs",
    "agent/src/kernel/keeper/table.rs",
    "agent/src/kernel/model.rs",
    "agent/src/kernel/network.rs",
    "agent/src/kernel/snapshot.rs",
    "agent/src/packet/arp.rs",
    "agent/src/packet/bpf.rs",
    "agent/src/packet/checksum.rs",
    "agent/src/packet/ethernet.rs",
    "agent/src/packet/ip.rs",
    "agent/src/packet/ndp.rs",
    "agent/src/packet/neighbor.rs",
    "agent/src/packet/reader.rs",
    "agent/src/packet/tcp.rs",
    "agent/src/pods/network/host_problems.rs",
    "agent/src/pods/network/plan.rs",
    "agent/src/pods/network/rules.rs",
    "agent/src/pods/workload/container.rs",
    "agent/src/pods/workload/desired.rs",
    "cli/src/host_dns/differences.rs",
    "cli/src/host_dns/other_programs.rs",
    "cli/src/host_dns/plan.rs",
    "cli/src/host_dns/render.rs",
    "cli/src/host_dns/side_files.rs",
    "agent/src/pods/workload/spec",
    "agent/src/pods/workload/spec.rs",
    "agent/src/pods/workload/local.rs",
    "agent/src/pods/workload/reconcile.rs",
    "agent/src/pods/workload/unit_section.rs",
    "cli/src/client/diagnosis/check/cluster.rs",
    "cli/src/client/diagnosis/check/conditions.rs",
    "cli/src/client/diagnosis/check/host",
    "cli/src/client/diagnosis/check/host.rs",
    "cli/src/client/diagnosis/check/nodes.rs",
    "cli/src/client/diagnosis/check/overlaps.rs",
    "cli/src/client/diagnosis/health.rs",
    "cli/src/client/jsonpath",
    "cli/src/client/connectivity_matrix.rs",
    "cli/src/client/local/endpoints.rs",
    "cli/src/client/revisions.rs",
    "cli/src/client/verbs/drain/traffic.rs",
    "cli/src/client/installation/plan.rs",
    "cli/src/client/ui/access.rs",
    "cli/src/client/model",
    "cli/src/client/ui/route.rs",
    "cli/src/client/ui/view",
    "cli/src/client/diagnosis/why.rs",
    "cli/src/client/diagnosis/why",
    "jepsen/src/edn.rs",
    "jepsen/src/history.rs",
    "jepsen/src/random.rs",
    "jepsen/src/validate",
    "proto/kube/src",
    "proto/src/convert",
    "proto/src/digest.rs",
    "proto/src/json.rs",
    "proto/src/manifest",
    "proto/src/model",
    "proto/src/view.rs",
    "server/dns/src/answer.rs",
    "server/dns/src/host_resolvers/resolv_conf.rs",
    "server/dns/src/host_resolvers/resolved_conf.rs",
    "server/dns/src/lookup.rs",
    "server/dns/src/message/mod.rs",
    "server/dns/src/name.rs",
    "server/dns/src/reverse.rs",
    "server/dns/src/service.rs",
    "server/dns/src/wire.rs",
    "server/dns/src/zone.rs",
    "server/machine/src",
    "server/src/api/history.rs",
    "server/src/kube/body.rs",
    "server/src/kube/failure.rs",
    "server/src/kube/leases.rs",
    "server/src/kube/live_object.rs",
    "server/src/kube/render.rs",
    "server/src/kube/service_cidrs.rs",
    "server/src/kube/request.rs",
    "server/src/kube/review.rs",
    "server/src/kube/view.rs",
    "server/src/storage/keys.rs",
    "server/src/sync/delta.rs",
    "server/src/sync/delta_cache.rs",
    "server/src/sync/view_items.rs",
];
const IMPURE: &[&str] = &[
    "tokio",
    "rocksdb",
    "openraft",
    "std::time",
    "Instant",
    "SystemTime",
    "HashMap",
    "HashSet",
    "rand::",
    "std::fs",
    "std::env",
    "std::process",
    "std::thread",
    "std::io",
    "TcpStream",
    "UdpSocket",
    "async fn",
];
/// Libraries, each with the only paths that may use it.
const ONLY_IN: [(&str, &[&str]); 5] = [
    ("rocksdb", &["server/src/storage/"]),
    ("openraft", &["server/src/raft/", "server/src/storage/"]),
    ("hickory_server", &["server/dns/"]),
    ("hickory_proto", &["server/dns/", "server/src/compat", "agent/src/diagnostics/", "jepsen/src/workload/"]),
    ("fuser", &["jepsen/src/disk/"]),
];
const VAGUE_TYPE_SUFFIXES: [&str; 4] = ["Manager", "Helper", "Util", "Repository"];
const VAGUE_MODULES: [&str; 4] = ["utils", "util", "helpers", "helper"];
const VAGUE_FUNCTION_PREFIXES: [&str; 2] = ["handle_", "process_"];
const MAX_LINES: usize = 500;

#[test]
fn pure_modules_have_no_io_clock_or_randomness() {
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| !source.is_test()) {
        let within = |module: &&str| source.path == **module || source.path.starts_with(&format!("{module}/"));
        if !PURE.iter().any(within) {
            continue;
        }
        for (line_number, line) in source.code() {
            let used = IMPURE.iter().filter(|word| has_word(line, word));
            violations.extend(used.map(|word| format!("{}:{line_number}: {word} in a pure module", source.path)));
        }
    }
    assert_none(violations);
}

#[test]
fn pure_modules_exist() {
    let missing = PURE.iter().filter(|module| !root().join(module).exists());
    assert_none(missing.map(|module| format!("{module} is listed as pure but does not exist")).collect());
}

#[test]
fn libraries_stay_in_their_modules() {
    let mut violations = Vec::new();
    for source in sources().iter().filter(|source| !source.is_test()) {
        for (library, modules) in ONLY_IN {
            if modules.iter().any(|module| source.path.starts_with(module)) {
                continue;
            }
            let uses = source.code().filter(|(_, line)| {
                has_word(line, library) && (line.contains(&format!("{library}::")) || line.contains("use "))
            });
            violations.extend(uses.map(|(line_number, _)| {
                format!("{}:{line_number}: {library} belongs in {}", source.path, modules.join(" and "))
            }));
        }
    }
    assert_none(violations);
}

#[test]
fn every_file_has_a_module_comment() {
    let undocumented = sources().into_iter().filter(|source| !source.text.starts_with("//! "));
    assert_none(undocumented.map(|source| format!("{} does not start with //!", source.path)).collect());
}

#[test]
fn files_are_within_line_limit() {
    // `compat` modules are flat lists of old names.
    let files = sources().into_iter().filter(|source| !source.is_test() && !source.path.contains("/compat/"));
    let long = files.map(|source| (source.lines_before_tests(), source.path)).filter(|(lines, _)| *lines > MAX_LINES);
    assert_none(
        long.map(|(lines, path)| format!("{path}: {lines} lines without tests; the limit is {MAX_LINES}")).collect(),
    );
}

#[test]
fn every_file_is_part_of_a_crate() {
    let sources = sources();
    let text_of = |path: &str| sources.iter().find(|source| source.path == path).map(|source| source.text.as_str());
    let mut violations = Vec::new();
    for source in &sources {
        let path = Path::new(&source.path);
        let stem = path.file_stem().unwrap().to_string_lossy().into_owned();
        let directory = path.parent().unwrap();
        // Cargo finds these itself: src/{lib,main}.rs, build.rs, and files directly in tests/, examples/ or benches/.
        let directory_name = directory.file_name().unwrap().to_string_lossy().into_owned();
        if ["lib", "main", "build"].contains(&&*stem)
            || ["tests", "examples", "benches"].contains(&&*directory_name)
                && CRATES.iter().any(|name| directory.parent() == Some(Path::new(name)))
        {
            continue;
        }
        let (module, directory) = match &*stem {
            "mod" => (directory_name, directory.parent().unwrap()),
            _ => (stem, directory),
        };
        let directory = directory.to_string_lossy();
        let mut parents = vec![
            format!("{directory}/mod.rs"),
            format!("{directory}.rs"),
            format!("{directory}/lib.rs"),
            format!("{directory}/main.rs"),
        ];
        // Any integration test or example may declare a directory next to it.
        if directory.ends_with("/tests") || directory.ends_with("/examples") {
            let siblings = sources.iter().map(|other| other.path.clone());
            parents.extend(siblings.filter(|other| other.starts_with(&*directory)));
        }
        // A crate declares the part of `compat` that every build needs by its path.
        parents.extend(directory.strip_suffix("/compat").map(|root| format!("{root}/lib.rs")));
        let declares = |parent: &String| {
            let declaration = format!("mod {module};");
            text_of(parent).is_some_and(|text| text.lines().any(|line| line.trim_start().ends_with(&declaration)))
        };
        if !parents.iter().any(declares) {
            violations.push(format!("{}: no file declares `mod {module};`", source.path));
        }
    }
    assert_none(violations);
}

#[test]
fn names_are_specific() {
    let mut violations = Vec::new();
    for source in sources() {
        for (line_number, line) in source.text.lines().enumerate() {
            let words: Vec<&str> = line.split(|c: char| !c.is_alphanumeric() && c != '_').collect();
            for pair in words.windows(2) {
                let is_vague = match pair[0] {
                    "struct" | "enum" | "trait" | "type" => {
                        VAGUE_TYPE_SUFFIXES.iter().any(|part| pair[1].ends_with(part))
                    }
                    "mod" => VAGUE_MODULES.contains(&pair[1]),
                    "fn" => VAGUE_FUNCTION_PREFIXES.iter().any(|part| pair[1].starts_with(part)),
                    _ => false,
                };
                if is_vague && !line.trim_start().starts_with("//") {
                    violations.push(format!("{}:{}: `{}` is too vague a name", source.path, line_number + 1, pair[1]));
                }
            }
        }
    }
    assert_none(violations);
}

#[test]
fn lease_reads_are_not_used() {
    let lease = concat!("Lease", "Read");
    assert_none(sources().into_iter().filter(|source| source.text.contains(lease)).map(|source| source.path).collect());
}

#[test]
fn no_debugging_leftovers() {
    let markers = [
        concat!("to", "do!("),
        concat!("unimple", "mented!("),
        concat!("db", "g!("),
        concat!("#[ig", "nore"),
        concat!("FIX", "ME"),
        concat!("/wo", "rk/"),
    ];
    let mut violations = Vec::new();
    for source in sources() {
        for (line_number, line) in source.text.lines().enumerate() {
            let found = markers.iter().filter(|word| line.contains(**word));
            violations.extend(found.map(|word| format!("{}:{}: {word}", source.path, line_number + 1)));
        }
    }
    assert_none(violations);
}
