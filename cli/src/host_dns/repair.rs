//! Repeats `dns install` with the recorded choices, after a lease, a VPN or the cluster's members have changed.
//!
//! Unlike `dns install`, it runs unasked and possibly during an outage. It therefore never removes a member for being down.

use super::apply::Outdated;
use super::cluster::{self, Cluster};
use super::plan::{self, Host, Mode, Step};
use super::probe::{self, Verdicts};
use super::render::Settings;
use super::{Report, inspect_host, install, lock, read_files, run_steps, upstreams};
use crate::options::GlobalOptions;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{MAX_NAME_SERVERS, ResolvConf};
use fairlead_server_dns::host_resolvers::{HostFiles, leased_servers};
use fairlead_server_dns::inspect::is_own_address;
use fairlead_server_dns::internal::{Needs, Records};
use std::net::IpAddr;
use std::path::Path;

/// Brings the set-up in line with the host's live state. Returns the steps that it has taken.
pub(super) async fn run(global: &GlobalOptions) -> anyhow::Result<Vec<Step>> {
    let mut host = inspect_host()?;
    let Some(installed) = Settings::installed(&host.files) else { return Ok(Vec::new()) };
    let Some(mode) = select_mode(&host).await? else { return Ok(Vec::new()) };
    // At boot, a link that needs TLS may not be up yet.
    host.uses_tls = install::uses_tls(&host, mode).await? || Records::of(&host.files).uses_tls;
    host.leased = leased_servers(Path::new("/"));
    host.is_original_working = upstreams::is_undecided_original_working(&host).await;
    host.avoids_restart = true;
    // This must not start a standby that is stopped.
    host.standby = None;
    // The tests can take seconds, so they run without the lock.
    let settings = choose_servers(global, &host, installed).await?;

    let _lock = lock().await?;
    if !is_same_set_up(&host.files, &read_files()) {
        return Ok(Vec::new());
    }
    let steps = plan::install(&host, mode, &settings)?.steps;
    // A restart makes systemd-resolved write its files, which starts the next refresh.
    if steps == [Step::RestartResolved] {
        return Ok(Vec::new());
    }
    match run_steps(&steps, &host.files, false, Report::EveryStep) {
        // The new file starts another refresh.
        Err(error) if error.is::<Outdated>() => Ok(Vec::new()),
        result => result.map(|()| steps),
    }
}

/// Returns the mode in which to repair the set-up, or `None` if the host's files must stay as they are.
async fn select_mode(host: &Host) -> anyhow::Result<Option<Mode>> {
    let files = &host.files;
    let is_repairable = if files.installed_copy.is_some() {
        // An edit is the administrator's.
        files.resolv_conf == files.installed_copy && !files.is_backup_lost()
    } else if files.uses_resolved() {
        !host.has_systemd || host.resolved.is_some_and(|unit| unit.is_active)
    } else {
        // Another program has taken `/etc/resolv.conf` from systemd-resolved.
        let current = files.resolv_conf.as_deref().unwrap_or_default();
        !ResolvConf::parse_effective(current).servers.is_empty()
            && !plan::is_copy_of_set_up(files)
            && !upstreams::is_in_front_of_fairlead(current, files).await
    };
    let requested = if files.installed_copy.is_some() { Mode::ResolvConf } else { Mode::Auto };
    is_repairable.then(|| plan::select_mode(host, requested)).transpose()
}

fn is_same_set_up(before: &HostFiles, now: &HostFiles) -> bool {
    let has_same_file =
        before.resolv_conf == now.resolv_conf || (before.links_to_resolved() && now.links_to_resolved());
    has_same_file
        && before.backup == now.backup
        && before.installed_copy == now.installed_copy
        && before.resolved_configs == now.resolved_configs
}

/// Tests the servers that the host lists or could list, and returns the `installed` settings with the new lists.
async fn choose_servers(global: &GlobalOptions, host: &Host, installed: Settings) -> anyhow::Result<Settings> {
    let follows_members = installed.follows_members && installed.has_node_local();
    let members = if follows_members { cluster::members(global).await? } else { Vec::new() };
    let known = [installed.name_servers.as_slice(), installed.left_out.as_slice()].concat();
    // The only server of a cluster may follow its host to another address, so that host does not add it.
    let additions = if matches!(members[..], [only] if is_own_address(only)) { &[] } else { &members[..] };
    let mut servers = installed.name_servers.clone();
    for server in additions.iter().chain(&installed.left_out) {
        if !servers.contains(server) {
            servers.push(*server);
        }
    }

    let cluster = Cluster { domain: installed.domain.clone(), servers, server_names: Vec::new(), is_node: false };
    let own = upstreams::own(&host.files).await;
    let allows_other_upstreams = installed.allows_other_upstreams;
    let needs = Needs { upstreams: &own, uses_tls: host.uses_tls, allows_other_upstreams };
    let mut verdicts = probe::test_name_servers(&cluster, &needs).await;
    let agent = IpAddr::from(NODE_LOCAL_ADDRESS);
    if installed.has_node_local() && !verdicts.passed.contains(&agent) {
        // Only the agent knows this host's upstreams for certain, so nothing can be said about the servers.
        return Ok(installed);
    }
    verdicts.passed.retain(|server| *server != agent);
    let expected = if members.is_empty() { &known } else { &members };
    Ok(with_new_lists(installed, expected, &verdicts))
}

/// Returns the `installed` settings with the servers that have passed, and without those that differ. One of the
/// `expected` servers keeps its place while it is down.
fn with_new_lists(installed: Settings, expected: &[IpAddr], verdicts: &Verdicts) -> Settings {
    let Verdicts { passed, differing, .. } = verdicts;
    let is_down =
        |server: &IpAddr| expected.contains(server) && !passed.contains(server) && !differing.contains(server);
    let stays = |server: &&IpAddr| **server == NODE_LOCAL_ADDRESS || passed.contains(server) || is_down(server);
    let kept = installed.name_servers.iter().filter(stays);
    let added = passed.iter().filter(|server| !installed.name_servers.contains(server));
    let name_servers: Vec<IpAddr> = kept.chain(added).copied().take(MAX_NAME_SERVERS).collect();
    if name_servers.is_empty() {
        return installed;
    }
    let mut left_out: Vec<IpAddr> = installed.left_out.iter().copied().filter(is_down).collect();
    left_out.extend(differing);
    left_out.sort_unstable();
    Settings { name_servers, left_out, ..installed }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Turns `A12` into the agent's address, 10.0.0.1 and 10.0.0.2.
    fn addresses(text: &str) -> Vec<IpAddr> {
        let address = |letter: u8| match letter {
            b'A' => IpAddr::from(NODE_LOCAL_ADDRESS),
            digit => IpAddr::from([10, 0, 0, digit - b'0']),
        };
        text.bytes().map(address).collect()
    }

    #[test]
    fn replaces_only_the_servers_that_have_left_or_differ() {
        for (case, [listed, left_out, expected, passed, differing], [new_listed, new_left_out]) in [
            ("both are down", ["A12", "", "123", "3", ""], ["A12", ""]),
            ("one has left", ["A12", "", "23", "32", ""], ["A23", ""]),
            ("the new one is down", ["A12", "", "23", "2", ""], ["A2", ""]),
            ("the cluster has grown", ["A", "", "123", "123", ""], ["A12", ""]),
            ("one has other upstreams", ["A12", "", "123", "23", "1"], ["A23", "1"]),
            ("one has the host's again", ["A", "12", "12", "2", ""], ["A2", "1"]),
            ("the list would be empty", ["1", "", "1", "", "1"], ["1", ""]),
        ] {
            let installed = Settings {
                name_servers: addresses(listed),
                left_out: addresses(left_out),
                follows_members: true,
                allows_other_upstreams: false,
                domain: "test".into(),
                namespace: "default".into(),
                ndots: None,
            };
            let verdicts =
                Verdicts { passed: addresses(passed), differing: addresses(differing), failures: Vec::new() };
            let settings = with_new_lists(installed, &addresses(expected), &verdicts);
            assert_eq!(settings.name_servers, addresses(new_listed), "{case}");
            assert_eq!(settings.left_out, addresses(new_left_out), "{case}");
        }
    }
}
