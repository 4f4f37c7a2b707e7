//! Deals with a server whose host has lost the address that it was configured with, as after a new DHCP lease.

use crate::system::{SETUP_RECORD, files};
use fairlead_agent::kernel::linux::RouteSocket;
use fairlead_agent::kernel::network::Network;
use fairlead_agent::plan::Family;
use fairlead_server::{Config, RunOptions};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;
use tokio_util::sync::CancellationToken;

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Replaces a lost address with that of `interface`, and stops the server through `cancel` when that happens later, so
/// that systemd starts it again. Without an interface, it only explains the loss.
///
/// # Errors
/// Fails if the server cannot run with the host's addresses.
pub(super) fn follow(
    interface: Option<String>,
    config: &mut Config,
    options: &mut RunOptions,
    cancel: &CancellationToken,
) -> anyhow::Result<()> {
    let is_set_up = files::is_present(SETUP_RECORD);
    let Some(mut peer) = advertised(config, options).filter(|_| is_set_up || interface.is_some()) else {
        return Ok(());
    };
    let (old, network) = (peer.ip(), read_network()?);
    if network.address(old).is_none() {
        let new = replacement(old, interface.as_deref(), &network);
        let error = describe_loss(old, new.or_else(|| replacement(old, Some(""), &network)), is_set_up);
        match new {
            Some(new) => {
                tracing::info!(%old, %new, "the host has lost the configured address");
                peer.set_ip(new);
                options.advertise_peer = Some(peer.to_string());
                options.move_error = Some(error);
                if config.listen_dns.ip() == old {
                    config.listen_dns.set_ip(new);
                }
            }
            None if config.listen_dns.ip() == old => anyhow::bail!(error),
            // Such an address belongs to a NAT device.
            None => return Ok(()),
        }
    }
    if let Some(interface) = interface {
        tokio::spawn(stop_after_change(peer.ip(), interface, cancel.clone()));
    }
    Ok(())
}

/// Returns the server's peer address, unless it is a name or on the loopback interface.
fn advertised(config: &Config, options: &RunOptions) -> Option<SocketAddr> {
    let listed = config.initial_cluster.iter().find(|(name, _)| *name == config.name).map(|(_, address)| address);
    let address: SocketAddr = options.advertise_peer.as_ref().or(listed)?.parse().ok()?;
    (!address.ip().is_loopback()).then_some(address)
}

fn read_network() -> std::io::Result<Network> {
    RouteSocket::open()?.read()
}

/// Returns the address of `interface`. If the host has no such interface, as after it was renamed, that of the default
/// route stands in.
fn replacement(old: IpAddr, interface: Option<&str>, network: &Network) -> Option<IpAddr> {
    let (mut name, family) = (interface?, Family::from_ip(old));
    if network.interfaces.values().all(|known| known.name != name) {
        let everything = ipnet::IpNet::new(old, 0).ok()?.trunc();
        name = network.name(network.route_to(everything)?.interface)?;
    }
    network.interface_address(name, family)
}

fn describe_loss(old: IpAddr, new: Option<IpAddr>, is_set_up: bool) -> String {
    let new = new.map_or_else(|| "ADDRESS".to_owned(), |ip| ip.to_string());
    let remedy = if is_set_up {
        format!("move the server with `fairlead join --address {new}`")
    } else {
        format!("put {new} into advertise-peer and listen-dns")
    };
    format!("this host no longer has the server's address {old}; give it back, or {remedy}")
}

async fn stop_after_change(old: IpAddr, interface: String, cancel: CancellationToken) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Binding is much cheaper than reading the host's routes.
        if std::net::UdpSocket::bind((old, 0)).is_ok() {
            continue;
        }
        let Ok(Ok(network)) = tokio::task::spawn_blocking(read_network).await else { continue };
        // Another interface does not stand in here: this one may be about to come back.
        let new = network.interface_address(&interface, Family::from_ip(old));
        if let Some(new) = new.filter(|_| network.address(old).is_none()) {
            tracing::warn!(%old, %new, "the host's address has changed; stopping, in order to start with the new one");
            return cancel.cancel();
        }
    }
}
