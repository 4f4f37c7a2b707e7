//! Decides which files of other programs the upstreams follow. Pure.
//!
//! dhclient and NetworkManager record a lease's name servers even if they are told to leave `/etc/resolv.conf` alone.
//! Their records are the side files. One counts only if it listed the same name servers as the original did when saved.

use super::render::SideFiles;
use fairlead_server_dns::host_resolvers::resolv_conf::{ResolvConf, Server};
use fairlead_server_dns::host_resolvers::{HostFiles, is_from_lease};
use fairlead_server_dns::internal::NetworkManagerList;

/// Compares the side files with an `original` that is about to be saved. `leased` has the name servers of dhclient's lease.
pub fn observe(files: &HostFiles, leased: &[Server], original: &ResolvConf) -> SideFiles {
    SideFiles {
        lease: is_from_lease(&original.servers, leased).then(|| leased.to_vec()),
        network_manager: NetworkManagerList::observe(files, original),
    }
}

/// Like [`observe`], but a host that is set up keeps its decisions, because the side files may have changed since.
pub fn decide(files: &HostFiles, leased: &[Server], original: &ResolvConf, is_original_working: bool) -> SideFiles {
    let observed = observe(files, leased, original);
    if !files.is_resolv_conf_installed() {
        return observed;
    }
    let network_manager = match NetworkManagerList::recorded(files) {
        NetworkManagerList::Undecided if is_original_working => observed.network_manager,
        recorded => recorded,
    };
    let lease = files.recorded_lease().filter(|recorded| is_from_lease(&original.servers, recorded));
    SideFiles { lease, network_manager }
}

/// Returns the name servers of the original `/etc/resolv.conf`, whatever the side files say today.
pub fn saved_servers(files: &HostFiles) -> Vec<Server> {
    HostFiles { network_manager: None, ..files.clone() }.effective_servers(Vec::new)
}
