//! Keeps the servers that a node's resolver lists in line with the cluster's members.

use super::cluster::{self, Cluster};
use super::plan::{self, Mode};
use super::render::Settings;
use super::{Report, inspect_host, install, lock, probe, read_files, run_steps, upstreams};
use crate::options::GlobalOptions;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::MAX_NAME_SERVERS;
use fairlead_server_dns::inspect::is_own_address;
use std::net::IpAddr;

/// Removes former members from the list, and fills it with current ones that pass the tests of `dns install`.
pub(super) async fn follow(global: &GlobalOptions) -> anyhow::Result<()> {
    let files = read_files();
    let installed =
        Settings::installed(&files).filter(|settings| settings.follows_members && settings.has_node_local());
    let Some(installed) = installed else { return Ok(()) };
    let members = cluster::members(global).await?;
    let listed = &installed.name_servers;
    // The only server of a cluster may follow its host to another address, so that host does not add it.
    let candidates = if matches!(members[..], [only] if is_own_address(only)) { &[] } else { &members[..] };
    if members.is_empty() || derive(listed, &members, candidates) == *listed {
        return Ok(());
    }

    // The tests can take seconds, so they run without the lock.
    let mode = if files.installed_copy.is_some() { Mode::ResolvConf } else { Mode::Resolved };
    let uses_tls = install::uses_tls(&inspect_host()?, mode).await?;
    let others = listed.iter().filter(|server| !members.contains(server));
    let servers = others.chain(candidates).copied().collect();
    let cluster = Cluster { domain: installed.domain.clone(), servers, server_names: Vec::new(), is_node: true };
    let own = upstreams::own(&files).await;
    let needs = probe::Needs { upstreams: &own, uses_tls, allows_other_upstreams: installed.allows_other_upstreams };
    let working = probe::select_name_servers(&cluster, &needs).await?;
    let name_servers = derive(listed, &members, &working);

    let _lock = lock().await?;
    let mut host = inspect_host()?;
    let is_untouched = host.files.installed_copy == files.installed_copy
        && host.files.resolved_configs == files.resolved_configs
        && (mode == Mode::Resolved || host.files.resolv_conf == files.installed_copy);
    if name_servers == *listed || !is_untouched {
        return Ok(());
    }
    host.uses_tls = uses_tls;
    host.avoids_restart = true;
    // This changes the list alone, and must not start a standby that is stopped.
    host.standby = None;
    let plan = plan::install(&host, mode, &Settings { name_servers, ..installed })?;
    run_steps(&plan.steps, false, Report::EveryStep)
}

/// Returns the new list. A member stays listed while it is down, and so does any other address that works, because a
/// server may answer DNS queries at a second one.
fn derive(listed: &[IpAddr], members: &[IpAddr], working: &[IpAddr]) -> Vec<IpAddr> {
    let stays =
        |server: &&IpAddr| **server == NODE_LOCAL_ADDRESS || members.contains(server) || working.contains(server);
    let added = working.iter().filter(|server| !listed.contains(server));
    listed.iter().filter(stays).chain(added).copied().take(MAX_NAME_SERVERS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replaces_only_the_servers_that_have_left() {
        let agent = IpAddr::from(NODE_LOCAL_ADDRESS);
        let [first, second, third] = [1, 2, 3].map(|number| IpAddr::from([10, 0, 0, number]));
        let listed = [agent, first, second];
        assert_eq!(derive(&listed, &[first, second, third], &[third]), listed, "both are down");
        assert_eq!(derive(&listed, &[second, third], &[agent, third, second]), [agent, second, third]);
        assert_eq!(derive(&listed, &[second, third], &[agent, second]), [agent, second], "the new one fails its test");
        assert_eq!(derive(&[agent], &[first, second, third], &[first, second, third]), listed);
    }
}
