//! Tests planning and file handling together, on a temporary root directory.

use super::apply;
use super::plan::{self, EDITED_COPY, Host, Mode, Plan, Step, UnitState};
use super::render::{self, Settings};
use fairlead_server_dns::host_resolvers::resolv_conf::Server;
use fairlead_server_dns::host_resolvers::{
    BACKUP, DROP_IN, HostFiles, INSTALLED_COPY, MAX_FILE_BYTES, RESOLV_CONF, ROLE_DROP_IN,
};
use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};

const ORIGINAL: &str = "nameserver 192.0.2.1\nsearch corp.example\n";
const NODE: &str = "169.254.74.53 10.0.0.11 10.0.0.12";
const UPLINKS: &str = "run/systemd/resolve/resolv.conf";
const RUNNING: Option<UnitState> = Some(UnitState { is_enabled: true, is_active: true });
const STOPPED: Option<UnitState> = Some(UnitState { is_enabled: false, is_active: false });

struct Root(tempfile::TempDir);

impl Root {
    fn with(files: &[(&str, &str)]) -> Self {
        let root = Self(tempfile::tempdir().unwrap());
        fs::create_dir(root.path("etc")).unwrap();
        files.iter().for_each(|(path, text)| root.write(path, text));
        root
    }

    fn with_resolved(files: &[(&str, &str)]) -> Self {
        let root = Self::with(files);
        root.write("run/systemd/resolve/stub-resolv.conf", "nameserver 127.0.0.53\n");
        symlink("../run/systemd/resolve/stub-resolv.conf", root.path(RESOLV_CONF)).unwrap();
        root
    }

    fn path(&self, path: &str) -> PathBuf {
        self.0.path().join(path)
    }

    fn write(&self, path: &str, bytes: impl AsRef<[u8]>) {
        fs::create_dir_all(self.path(path).parent().unwrap()).unwrap();
        fs::write(self.path(path), bytes).unwrap();
    }

    fn text(&self, path: &str) -> String {
        fs::read_to_string(self.path(path)).unwrap()
    }

    /// Returns the lines of a file that are not comments.
    fn settings(&self, path: &str) -> Vec<String> {
        self.text(path).lines().filter(|line| !line.starts_with('#')).map(String::from).collect()
    }

    /// Returns the mode and content of everything below the root.
    fn picture(&self) -> BTreeMap<PathBuf, (u32, Vec<u8>)> {
        let (mut picture, mut pending) = (BTreeMap::new(), vec![self.0.path().to_owned()]);
        while let Some(path) = pending.pop() {
            pending.extend(fs::read_dir(&path).into_iter().flatten().map(|entry| entry.unwrap().path()));
            let entry = (path.symlink_metadata().unwrap().mode(), fs::read(&path).unwrap_or_default());
            picture.insert(path, entry);
        }
        picture
    }

    fn host(&self) -> Host {
        Host { files: HostFiles::read_behind_vpn(self.0.path()), hostname: "node1".into(), ..Host::default() }
    }

    fn upstreams(&self) -> String {
        render::join(&self.host().files.original_servers())
    }

    fn plan_install(&self, mode: Mode, settings: &Settings) -> Plan {
        plan::install(&self.host(), plan::select_mode(&self.host(), mode).unwrap(), settings).unwrap()
    }

    fn run(&self, plan: Plan) -> Plan {
        plan.steps.iter().for_each(|step| apply::run(self.0.path(), step).unwrap());
        plan
    }

    fn install(&self, name_servers: &str) -> Plan {
        self.run(self.plan_install(Mode::Auto, &settings(name_servers)))
    }

    fn uninstall(&self) -> Plan {
        self.run(plan::uninstall(&self.host()).unwrap())
    }

    fn refresh(&self) -> Plan {
        self.run(plan::refresh(&self.host()).unwrap())
    }

    fn refusal(&self, mode: Mode) -> String {
        plan::select_mode(&self.host(), mode).unwrap_err().to_string()
    }
}

fn settings(name_servers: &str) -> Settings {
    let name_servers = name_servers.split(' ').map(|address| address.parse().unwrap()).collect();
    Settings {
        name_servers,
        follows_members: false,
        allows_other_upstreams: false,
        domain: "cluster.local".into(),
        namespace: "default".into(),
        ndots: None,
    }
}

fn warns(plan: &Plan, text: &str) -> bool {
    plan.warnings.iter().any(|warning| warning.contains(text))
}

#[test]
fn keeps_search_domains_and_options_except_rotate() {
    let original = "\u{feff}domain old.example\r\nnameserver 192.0.2.1\r\nsearch corp.example Cluster.Local. # c\r\n\
                    options rotate timeout:1 ndots:2\r\n  options debug\r\noptions timeout:9 edns0\r\nsortlist 10.0.0.0/8\r\n";
    let root = Root::with(&[(RESOLV_CONF, original)]);
    root.install(NODE);
    let expected = [
        "nameserver 169.254.74.53",
        "nameserver 10.0.0.11",
        "nameserver 10.0.0.12",
        "search default.svc.cluster.local svc.cluster.local cluster.local corp.example",
        "sortlist 10.0.0.0/8",
        "options ndots:2 timeout:9 edns0",
    ];
    assert_eq!(root.settings(RESOLV_CONF), expected);
    assert!(plan::lists_node_local(&root.host().files));
    let other = Settings { namespace: "prod".into(), ndots: Some(5), ..settings("10.0.0.11") };
    root.run(root.plan_install(Mode::Auto, &other));
    let lines = root.settings(RESOLV_CONF);
    assert_eq!(lines[1], "search prod.svc.cluster.local svc.cluster.local cluster.local corp.example");
    assert_eq!(lines[3], "options timeout:9 edns0 ndots:5");
    assert!(!plan::lists_node_local(&root.host().files));
}

#[test]
fn keeps_the_search_domain_that_the_hostname_implies() {
    let root = Root::with(&[(RESOLV_CONF, "nameserver 192.0.2.1\n")]);
    let host = Host { hostname: "node1.corp.example".into(), ..root.host() };
    root.run(plan::install(&host, Mode::ResolvConf, &settings(NODE)).unwrap());
    assert!(root.text(RESOLV_CONF).contains(" cluster.local corp.example\n"));
}

#[test]
fn uninstall_restores_bytes_mode_and_inode_after_several_installs() {
    let root = Root::with(&[]);
    root.write(RESOLV_CONF, b"# caf\xe9\r\nnameserver 192.0.2.1");
    fs::set_permissions(root.path(RESOLV_CONF), Permissions::from_mode(0o664)).unwrap();
    let inode = || root.path(RESOLV_CONF).metadata().unwrap().ino();
    let before = (root.picture(), inode());
    assert!(!root.install(NODE).steps.is_empty());
    assert_eq!(root.install(NODE).steps, []);
    assert!(!root.install("10.0.0.13").steps.is_empty());
    assert_eq!(root.upstreams(), "192.0.2.1");
    assert_eq!(root.path(BACKUP).metadata().unwrap().mode() & 0o777, 0o644);
    assert!(root.uninstall().warnings.is_empty());
    assert_eq!((root.picture(), inode()), before);
    assert_eq!(root.uninstall().steps, []);
}

#[test]
fn missing_resolv_conf_is_missing_again_afterwards() {
    let root = Root::with(&[]);
    let before = root.picture();
    root.install(NODE);
    root.install("10.0.0.11");
    assert_eq!((root.upstreams().as_str(), root.settings(RESOLV_CONF)[0].as_str()), ("", "nameserver 10.0.0.11"));
    root.uninstall();
    assert_eq!(root.picture(), before);
}

#[test]
fn interruption_after_any_step_loses_nothing() {
    for (is_reinstall, completed) in [false, true].into_iter().flat_map(|flag| (0..4).map(move |count| (flag, count))) {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        let before = root.picture();
        if is_reinstall {
            root.install("10.0.0.13");
        }
        let mut plan = root.plan_install(Mode::Auto, &settings(NODE));
        plan.steps.truncate(completed);
        root.run(plan);
        assert_eq!(root.upstreams(), "192.0.2.1");
        root.install(NODE);
        let mut plan = plan::uninstall(&root.host()).unwrap();
        plan.steps.truncate(completed);
        root.run(plan);
        root.uninstall();
        assert_eq!(root.picture(), before, "{is_reinstall} {completed}");
    }
}

#[test]
fn undo_after_any_step_restores_every_file() {
    for (has_resolved, is_reinstall) in [(false, false), (false, true), (true, false), (true, true)] {
        for completed in 0..6 {
            let root = if has_resolved { Root::with_resolved(&[]) } else { Root::with(&[(RESOLV_CONF, ORIGINAL)]) };
            if is_reinstall {
                root.install("10.0.0.13");
            }
            let (before, host) = (root.picture(), root.host());
            let mut plan = root.plan_install(Mode::Auto, &settings(NODE));
            plan.steps.truncate(completed);
            root.run(plan);
            root.run(Plan { steps: plan::undo(&host, &root.host()), ..Plan::default() });
            let files = |picture: BTreeMap<PathBuf, _>| {
                picture.into_iter().filter(|(path, _)| path.is_file()).collect::<Vec<_>>()
            };
            assert_eq!(files(root.picture()), files(before), "{has_resolved} {is_reinstall} {completed}");
        }
    }
}

#[test]
fn follows_dhcp_only_if_it_supplied_the_original() {
    let servers = |text: &str| vec![Server::parse(text).unwrap()];
    for (leased, expected) in [("192.0.2.1", "192.0.2.2"), ("192.0.2.9", "192.0.2.1")] {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        root.run(
            plan::install(&Host { leased: servers(leased), ..root.host() }, Mode::ResolvConf, &settings(NODE)).unwrap(),
        );
        assert_eq!(root.install(NODE).steps, []);
        let current = root.host().files.effective_servers(|| servers("192.0.2.2"));
        assert_eq!(render::join(&current), expected);
        root.run(plan::uninstall(&Host { current_servers: Some(current), ..root.host() }).unwrap());
        assert!(root.text(RESOLV_CONF).contains(&format!("nameserver {expected}\n")));
        assert_eq!(root.settings(RESOLV_CONF).len(), 2);
    }
}

#[test]
fn uninstall_drops_a_withdrawn_name_server_and_survives_a_lost_original() {
    let root = Root::with(&[]);
    let uninstall = || {
        let current_servers = Some(vec![Server::parse("192.0.2.2").unwrap()]);
        root.run(plan::uninstall(&Host { current_servers, ..root.host() }).unwrap());
        assert_eq!(root.text(RESOLV_CONF), "search corp.example\nnameserver 192.0.2.2\n");
    };
    root.write(RESOLV_CONF, "search corp.example\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n");
    root.install(NODE);
    uninstall();
    root.install(NODE);
    let installed = root.text(RESOLV_CONF);
    fs::remove_file(root.path(BACKUP)).unwrap();
    assert!(root.host().files.needs_upstream());
    uninstall();
    // A VPN client restores the file that it had replaced.
    root.write(RESOLV_CONF, installed);
    uninstall();
}

#[test]
fn replaced_resolv_conf_is_left_alone_or_becomes_the_original() {
    for reinstall in [false, true] {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        root.install(NODE);
        root.write(RESOLV_CONF, "nameserver 192.0.2.2\n");
        if reinstall {
            root.install(NODE);
        }
        assert_eq!(root.upstreams(), "192.0.2.2");
        assert_eq!(warns(&root.uninstall(), "was replaced"), !reinstall);
        assert_eq!(root.text(RESOLV_CONF), "nameserver 192.0.2.2\n");
        assert!(!root.path(BACKUP).exists());
    }
}

#[test]
fn edits_are_saved_before_they_are_overwritten() {
    for reinstall in [false, true] {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        root.install(NODE);
        let edited = root.text(RESOLV_CONF) + "options edns0\n";
        root.write(RESOLV_CONF, &edited);
        assert!(warns(&if reinstall { root.install(NODE) } else { root.uninstall() }, EDITED_COPY));
        root.uninstall();
        assert_eq!((root.text(RESOLV_CONF), root.text(EDITED_COPY)), (ORIGINAL.into(), edited));
    }
}

#[test]
fn takes_over_from_the_released_role() {
    let by_role = "# Written by Ansible (fairlead.fairlead.dns_client). What was here before is in\n\
                   nameserver 10.0.0.11\nnameserver 192.0.2.1\noptions timeout:1 attempts:2\n";
    for install in [false, true] {
        let plain = Root::with(&[(RESOLV_CONF, by_role), (BACKUP, ORIGINAL)]);
        let resolved = Root::with_resolved(&[(ROLE_DROP_IN, "[Resolve]\nDNS=10.0.0.11\nDomains=~cluster.local\n")]);
        if install {
            plain.install(NODE);
            resolved.install(NODE);
            assert!(!plain.text(RESOLV_CONF).contains("nameserver 192.0.2.1"));
            assert!(!resolved.path(ROLE_DROP_IN).exists());
        }
        plain.uninstall();
        resolved.uninstall();
        assert_eq!(plain.text(RESOLV_CONF), ORIGINAL);
        assert!(!plain.path(BACKUP).exists() && !resolved.path("etc/systemd/resolved.conf.d").exists());
    }
}

#[test]
fn explains_links_managers_and_oversized_files() {
    let root = Root::with(&[]);
    symlink("../run/resolvconf/resolv.conf", root.path(RESOLV_CONF)).unwrap();
    assert!(root.refusal(Mode::Auto).contains("run/resolvconf/resolv.conf, which does not exist"));
    assert!(Root::with_resolved(&[]).refusal(Mode::ResolvConf).contains("use --mode resolved"));
    let root = Root::with(&[(RESOLV_CONF, "# Generated by NetworkManager\nnameserver 192.0.2.1\n")]);
    assert!(warns(&root.install(NODE), "rc-manager=unmanaged"));
    let padding = "#".repeat(MAX_FILE_BYTES - ORIGINAL.len() - "\nnameserver 192.0.2.".len());
    let root = Root::with(&[(RESOLV_CONF, &format!("{ORIGINAL}{padding}\nnameserver 192.0.2.22\n"))]);
    assert!(root.refusal(Mode::Auto).contains("larger than 65536 bytes"));
    assert_eq!(root.upstreams(), "192.0.2.1");
    assert_eq!(root.uninstall().steps, []);
}

#[test]
fn drop_in_replaces_global_servers_and_keeps_domains() {
    let root = Root::with_resolved(&[
        ("etc/systemd/resolved.conf", "[Resolve]\nDNS=192.0.2.1\nDomains=corp.example ~cluster.local\n"),
        ("usr/lib/systemd/resolved.conf.d/50-site.conf", "[Resolve]\nDNS=192.0.2.9\n"),
        ("etc/systemd/resolved.conf.d/50-site.conf", "[Resolve]\nDNS=192.0.2.2\nDomains=~.\n"),
        ("etc/systemd/resolved.conf.d/60-old.conf.bak", "[Resolve]\nDNS=192.0.2.8\n"),
        (UPLINKS, "nameserver 192.0.2.3\n"),
    ]);
    let before = root.picture();
    root.install(NODE);
    let domains = "Domains=default.svc.cluster.local svc.cluster.local cluster.local corp.example ~.";
    assert_eq!(
        root.settings(DROP_IN),
        ["[Resolve]", "DNS=", format!("DNS={NODE}").as_str(), "Domains=", domains, "Cache=no-negative"]
    );
    assert_eq!(root.upstreams(), "192.0.2.1 192.0.2.2 192.0.2.3");
    assert_eq!(root.install(NODE).steps, []);
    root.uninstall();
    assert_eq!(root.picture(), before);
}

#[test]
fn repeated_join_does_not_restart_resolved_for_additions() {
    let installed = "169.254.74.53 10.0.0.11";
    let root = Root::with_resolved(&[("etc/systemd/resolved.conf", "[Resolve]\nDNS=192.0.2.1\n")]);
    let restarts = |avoids_restart, settings: Settings| {
        let host = Host { has_systemd: true, resolved: RUNNING, avoids_restart, ..root.host() };
        plan::install(&host, Mode::Resolved, &settings).unwrap().steps.contains(&Step::RestartResolved)
    };
    assert!(restarts(true, settings(installed)), "the first set-up");
    root.install(installed);
    assert!(restarts(true, settings(installed)), "an interrupted set-up");

    root.write(UPLINKS, "nameserver 169.254.74.53\nnameserver 10.0.0.11\n");
    root.write(DROP_IN, root.text(DROP_IN).replace(render::NO_NEGATIVE_CACHE, ""));
    assert!(!restarts(true, settings(installed)), "the cache setting");
    assert!(!restarts(true, settings(NODE)), "a further server");
    assert!(restarts(false, settings(NODE)), "servers that the user has chosen");
    assert!(restarts(true, settings("169.254.74.53 10.0.0.12")), "a server has left");
    assert!(restarts(true, Settings { namespace: "prod".into(), ..settings(installed) }), "another namespace");

    root.install(installed);
    root.write("etc/systemd/resolved.conf", "[Resolve]\nDNS=192.0.2.1\nCache=yes\n");
    assert!(restarts(true, settings(installed)), "the host's own cache setting");
}

#[test]
fn drop_in_keeps_the_hosts_cache_setting() {
    let root = Root::with_resolved(&[("etc/systemd/resolved.conf", "[Resolve]\nDNS=192.0.2.1\nCache=no\n")]);
    root.install(NODE);
    assert!(!root.text(DROP_IN).contains("Cache="));
}

#[test]
fn drop_in_fills_the_three_entries_that_containers_use() {
    for (name_servers, padding) in [
        ("10.0.0.11", "DNS=10.0.0.11%2000000001 10.0.0.11%2000000002"),
        ("169.254.74.53 10.0.0.11", "DNS=169.254.74.53%2000000002"),
        ("169.254.74.53 fd00::11 127.0.0.1", "DNS=169.254.74.53%2000000001 169.254.74.53%2000000002"),
    ] {
        let root = Root::with_resolved(&[]);
        root.install(name_servers);
        assert_eq!(root.settings(DROP_IN)[3], padding);
    }
}

#[test]
fn refuses_resolved_settings_that_would_defeat_the_drop_in() {
    for (name, setting, expected) in [
        ("a.conf", "DNSOverTLS=yes", "DNSOverTLS=yes"),
        ("a.conf", "DNSSEC=true", "DNSSEC=yes"),
        ("zzzz.conf", "DNS=", "zzzz.conf sets DNS="),
    ] {
        let path = Path::new("run/systemd/resolved.conf.d").join(name);
        let root = Root::with_resolved(&[(path.to_str().unwrap(), &format!("[Resolve]\n{setting}\n"))]);
        assert!(root.refusal(Mode::Auto).contains(expected), "{setting}");
    }
}

#[test]
fn changing_the_mode_removes_the_other_set_up() {
    let root = Root::with(&[(RESOLV_CONF, "nameserver 127.0.0.53\n"), (UPLINKS, "nameserver 192.0.2.3\n")]);
    root.install(NODE);
    root.run(root.plan_install(Mode::ResolvConf, &settings(NODE)));
    assert!(!root.path(DROP_IN).exists() && root.text(RESOLV_CONF).contains("169.254.74.53"));
    assert_eq!(root.upstreams(), "192.0.2.3");
    root.install(NODE);
    assert!(root.path(DROP_IN).exists() && !root.path(BACKUP).exists());
    assert_eq!(root.text(RESOLV_CONF), "nameserver 127.0.0.53\n");
}

#[test]
fn standby_starts_first_and_stops_last() {
    let root = Root::with_resolved(&[]);
    root.install(NODE);
    let host = |standby| Host { has_systemd: true, resolved: RUNNING, standby, ..root.host() };
    let steps =
        |standby, name_servers| plan::install(&host(standby), Mode::Resolved, &settings(name_servers)).unwrap().steps;
    assert_eq!(steps(STOPPED, NODE), [Step::EnableStandby, Step::RestartResolved]);
    root.write(UPLINKS, NODE.split(' ').map(|address| format!("nameserver {address}\n")).collect::<String>());
    assert_eq!(steps(RUNNING, NODE), []);
    assert_eq!(steps(RUNNING, "10.0.0.11")[1..], [Step::RestartResolved, Step::DisableStandby]);
    let removal = plan::uninstall(&host(RUNNING)).unwrap().steps;
    assert_eq!(removal, [Step::Remove(DROP_IN), Step::RestartResolved, Step::DisableStandby]);
}

#[test]
fn refresh_keeps_the_choices_and_takes_the_new_servers_and_domains() {
    let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
    assert_eq!(root.refresh().steps, [], "the host is not set up");
    let chosen = Settings { namespace: "prod".into(), ndots: Some(3), ..settings("169.254.74.53") };
    root.run(root.plan_install(Mode::Auto, &chosen));
    root.write(RESOLV_CONF, root.text(RESOLV_CONF) + "options edns0\n");
    assert_eq!(root.refresh().steps, [], "an edit is the administrator's");

    let leased = "search new.example\nnameserver 192.0.2.2\n";
    root.write(RESOLV_CONF, leased);
    root.refresh();
    let search = "search prod.svc.cluster.local svc.cluster.local cluster.local new.example";
    assert_eq!(root.settings(RESOLV_CONF), ["nameserver 169.254.74.53", search, "options ndots:3"]);
    assert_eq!((root.upstreams(), root.refresh().steps), ("192.0.2.2".into(), Vec::new()));
    root.uninstall();
    assert_eq!((root.text(RESOLV_CONF), root.refresh().steps), (leased.into(), Vec::new()));
}

#[test]
fn refresh_never_takes_fairlead_for_an_upstream() {
    let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
    root.install("169.254.74.53 10.0.0.11");
    // dhclient keeps the old name servers if the lease has none.
    root.write(RESOLV_CONF, "search new.example\nnameserver 169.254.74.53\nnameserver 10.0.0.11\n");
    root.refresh();
    assert_eq!(root.text(BACKUP), "search new.example\nnameserver 192.0.2.1\n");
    assert!(root.text(RESOLV_CONF).contains(" cluster.local new.example\n"));
}

#[test]
fn file_without_name_servers_keeps_the_earlier_ones() {
    let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
    root.install(NODE);
    root.write(RESOLV_CONF, "# Generated by dhcpcd\n");
    root.refresh();
    assert_eq!(root.upstreams(), "192.0.2.1");
}

#[test]
fn file_that_a_vpn_client_puts_back_brings_its_name_servers_back() {
    for is_from_earlier_release in [false, true] {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        root.install(NODE);
        if is_from_earlier_release {
            let text = root.text(RESOLV_CONF).replace("# The original listed: 192.0.2.1\n", "");
            [RESOLV_CONF, INSTALLED_COPY].into_iter().for_each(|path| root.write(path, &text));
            assert_ne!(root.refresh().steps, []);
        }
        let saved = root.text(RESOLV_CONF);
        for server in ["192.0.2.8", "192.0.2.9"] {
            root.write(RESOLV_CONF, format!("#@VPNC_GENERATED@\nnameserver {server}\n"));
            root.refresh();
            assert_eq!(root.upstreams(), server);
            assert!(root.text(RESOLV_CONF).contains("\n#@VPNC_GENERATED@\n"));
        }
        root.write(RESOLV_CONF, &saved);
        root.refresh();
        assert_eq!((root.upstreams(), root.text(RESOLV_CONF)), ("192.0.2.1".into(), saved));
        assert_eq!(root.refresh().steps, []);
    }
}

#[test]
fn link_to_the_file_of_resolvconf_stays_a_link() {
    let target = "run/resolvconf/resolv.conf";
    let root = Root::with(&[(target, ORIGINAL)]);
    symlink("../run/resolvconf/resolv.conf", root.path(RESOLV_CONF)).unwrap();
    let before = root.picture();
    root.install(NODE);
    root.write(target, ORIGINAL);
    root.refresh();
    assert!(root.text(target).contains("169.254.74.53") && root.path(RESOLV_CONF).is_symlink());
    assert_eq!((root.upstreams(), root.install(NODE).steps), ("192.0.2.1".into(), Vec::new()));
    root.uninstall();
    assert_eq!(root.picture(), before);
}

#[test]
fn remembers_whether_other_upstreams_are_allowed() {
    for (root, mode) in
        [(Root::with(&[(RESOLV_CONF, ORIGINAL)]), Mode::ResolvConf), (Root::with_resolved(&[]), Mode::Resolved)]
    {
        for allows_other_upstreams in [true, false] {
            root.run(root.plan_install(mode, &Settings { allows_other_upstreams, ..settings(NODE) }));
            let installed = Settings::installed(&root.host().files).unwrap();
            assert_eq!(installed.allows_other_upstreams, allows_other_upstreams);
        }
    }
}

#[test]
fn refresh_follows_a_host_to_systemd_resolved() {
    let root =
        Root::with(&[(RESOLV_CONF, ORIGINAL), ("run/systemd/resolve/stub-resolv.conf", "nameserver 127.0.0.53\n")]);
    root.install(NODE);
    fs::remove_file(root.path(RESOLV_CONF)).unwrap();
    symlink("../run/systemd/resolve/stub-resolv.conf", root.path(RESOLV_CONF)).unwrap();
    root.refresh();
    let kept = Settings::installed(&root.host().files).unwrap();
    assert_eq!((render::join(&kept.name_servers), &*kept.namespace), (NODE.into(), "default"));
    assert_eq!((root.text(RESOLV_CONF), root.refresh().steps), ("nameserver 127.0.0.53\n".into(), Vec::new()));
}

#[test]
fn works_behind_a_forwarding_vpn_whichever_starts_first() {
    const SAVED: &str = "etc/resolv.pre-tailscale-backup.conf";
    const VPN: &str = "# resolv.conf(5) file generated by tailscale\nnameserver 100.100.100.100\n";
    for is_vpn_first in [false, true] {
        let root = Root::with(&[(RESOLV_CONF, ORIGINAL)]);
        if !is_vpn_first {
            root.install(NODE);
        }
        fs::rename(root.path(RESOLV_CONF), root.path(SAVED)).unwrap();
        root.write(RESOLV_CONF, VPN);
        root.install(NODE);
        assert_eq!(root.refresh().steps, []);
        assert_eq!(root.text(SAVED), root.text(INSTALLED_COPY));
        assert_eq!(root.upstreams(), "192.0.2.1");
        root.uninstall();
        assert_eq!([root.text(RESOLV_CONF), root.text(SAVED)], [VPN, ORIGINAL]);
    }
}

#[test]
fn keeps_the_first_line_that_openresolv_looks_for() {
    const SIGNATURE: &str = "# Generated by resolvconf\n";
    let root = Root::with(&[(RESOLV_CONF, &format!("{SIGNATURE}{ORIGINAL}"))]);
    root.install(NODE);
    let installed = root.text(RESOLV_CONF);
    let as_in_earlier_versions = installed.strip_prefix(SIGNATURE).unwrap();
    root.write(RESOLV_CONF, as_in_earlier_versions);
    root.write(INSTALLED_COPY, as_in_earlier_versions);
    root.refresh();
    assert_eq!(root.text(RESOLV_CONF), installed);

    // The last lease has ended.
    root.write(RESOLV_CONF, SIGNATURE);
    root.refresh();
    assert!(root.text(RESOLV_CONF).starts_with(SIGNATURE));
    assert_eq!(root.refresh().steps, []);
}
