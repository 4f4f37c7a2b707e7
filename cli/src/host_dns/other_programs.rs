//! Interprets what DHCP and VPN clients do to the installed `/etc/resolv.conf`. Pure.
//!
//! They replace it, often keeping some of its lines. They put back a copy that they have saved. Or they add a name server
//! at the top, and later remove that line.

use super::render;
use fairlead_server_dns::NODE_LOCAL_ADDRESS;
use fairlead_server_dns::host_resolvers::resolv_conf::{MAX_NAME_SERVERS, ResolvConf, Server, decode};
use fairlead_server_dns::host_resolvers::{HostFiles, MARKER};
use fairlead_server_dns::internal::{ADDED_COMMENT, added_servers};

/// Returns what another program has put in place of the installed `/etc/resolv.conf`, which may be an earlier installed
/// one. An edit is no replacement, and an empty file is still being written.
pub fn replacement(files: &HostFiles) -> Option<&[u8]> {
    let copy = files.installed_copy.as_ref()?;
    let current = files.resolv_conf.as_deref().filter(|current| !current.is_empty())?;
    let is_ours = files.is_resolv_conf_installed() && decode(current).lines().any(|line| line.starts_with(MARKER));
    let is_earlier =
        render::recorded_original(current).is_some_and(|listed| Some(listed) != render::recorded_original(copy));
    (!is_ours || is_earlier).then_some(current)
}

/// Removes what a program has taken over from the installed file. dhclient keeps its name servers if a lease has none, and
/// vpnc its search domains. A file without another name server, as dhcpcd writes before it has a lease, gets the earlier
/// ones.
pub fn without_fairlead(current: &[u8], files: &HostFiles) -> Vec<u8> {
    let mut servers = ResolvConf::parse(current).servers;
    let fairlead = files.fairlead_addresses();
    let lists_fairlead = servers.iter().any(|server| fairlead.contains(&server.ip));
    if !servers.is_empty() && !lists_fairlead && !render::has_cluster_domains(current) {
        return current.to_vec();
    }
    servers.retain(|server| !fairlead.contains(&server.ip));
    // An earlier installed file may list servers that the present one does not.
    if let Some(recorded) = render::recorded_original(current).filter(|_| lists_fairlead || servers.is_empty()) {
        servers = recorded;
    } else if servers.is_empty() {
        servers = ResolvConf::parse(files.backup.as_deref().unwrap_or_default()).servers;
    }
    render::with_name_servers(render::without_set_up(current).as_bytes(), &servers).into_bytes()
}

/// Returns the host's own settings, if they are neither in the saved original nor simply in `/etc/resolv.conf`. That is so
/// before `dns refresh` has seen a file with parts of the set-up, or if a VPN client puts one back after `dns uninstall`.
pub fn recovered_original(files: &HostFiles) -> Option<Vec<u8>> {
    let current = files.resolv_conf.as_deref().filter(|_| !files.links_to_resolved())?;
    let is_replaced = replacement(files).is_some() && render::has_cluster_domains(current);
    let names_original = render::recorded_original(current).is_some_and(|servers| !servers.is_empty());
    let is_orphan = files.is_backup_lost() && names_original;
    (is_replaced || is_orphan).then(|| without_fairlead(current, files))
}

/// Returns the new content of the installed file, if a program has added name servers at its top or has removed them again.
///
/// The added lines move below three for the agent, where the C libraries ignore them and the program still finds them. The
/// agent asks those name servers first for as long as the lines exist.
pub fn with_agent_first(files: &HostFiles) -> Option<String> {
    let installed = ResolvConf::parse(files.installed_copy.as_deref()?).servers;
    let agent = installed.iter().find(|server| server.ip == NODE_LOCAL_ADDRESS)?;
    let current = files.resolv_conf.as_deref().filter(|_| files.is_resolv_conf_installed())?;
    let text = decode(current);
    let listed = ResolvConf::parse_effective(current).servers;
    let leading: Vec<Server> = listed.iter().take_while(|server| !installed.contains(server)).cloned().collect();
    let mut added = added_servers(files);
    let is_withdrawn = added.is_empty() && text.contains(ADDED_COMMENT);
    if leading.is_empty() && !is_withdrawn {
        return None;
    }
    added.retain(|server| !leading.contains(server));
    added.splice(0..0, leading);

    let comment = (!added.is_empty()).then(|| format!("{ADDED_COMMENT} {}", render::join(&added)));
    let mut servers = if added.is_empty() { installed.clone() } else { vec![agent.clone(); MAX_NAME_SERVERS] };
    let others = listed.iter().filter(|server| !installed.contains(server) && !added.contains(server));
    servers.extend(added.iter().chain(others).cloned());
    let mut block: Vec<String> =
        comment.into_iter().chain(servers.iter().map(|server| format!("nameserver {server}"))).collect();

    let mut lines = Vec::new();
    for line in text.lines().filter(|line| !line.starts_with(ADDED_COMMENT)) {
        match ResolvConf::parse_effective(line.as_bytes()).servers.first() {
            // The block takes the place of Fairlead's first line, and is empty afterwards.
            Some(server) if installed.contains(server) => lines.append(&mut block),
            Some(_) => {}
            None => lines.push(line.to_owned()),
        }
    }
    Some(lines.join("\n") + "\n")
}
