//! Observes the LoadBalancer addresses from the LAN: who answers ARP, whom the servers name, and whether a connection
//! gets a response.

use super::changes::{State, state_of};
use super::{SERVICES, arp};
use crate::hosts::Host;
use crate::workload::{Worker, dataplane};
use anyhow::{anyhow, ensure};
use fairlead_proto::v1::Kind;
use std::net::{Ipv4Addr, SocketAddr};

/// Number of consecutive surveys in which every address must be in order. They take at least a second.
pub const STEADY_SURVEYS: usize = 5;

/// One observation of every address.
pub type Survey = Vec<AddressObservation>;

/// One observation of an address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AddressObservation {
    /// The address.
    pub ip: Ipv4Addr,
    /// Its owner according to a linearizable read.
    pub owner: Option<String>,
    /// The hosts that replied to an ARP request.
    pub responders: Vec<String>,
    /// Whether a connection to the address got a response from a pod.
    pub served: bool,
}

impl AddressObservation {
    /// Returns what is wrong with the address, given the node that is cut off or stopped, if any.
    #[must_use]
    pub fn problem(&self, absent: Option<&str>) -> Option<&'static str> {
        match (self.owner.as_deref(), self.responders.as_slice()) {
            (_, [_, _, ..]) => Some("two-hosts-answer"),
            (None, _) => Some("address-without-owner"),
            (owner, _) if owner == absent => Some("absent-node-owns-address"),
            (_, []) => Some("owner-does-not-answer"),
            (Some(owner), [responder]) if owner != responder.as_str() => Some("wrong-host-answers"),
            _ => (!self.served).then_some("address-does-not-serve"),
        }
    }
}

/// Observes every address once.
pub(super) async fn take(worker: &mut Worker) -> anyhow::Result<Survey> {
    let listed = worker.client.list_objects(Kind::Service, "default").await;
    let (objects, _) = listed.map_err(|error| anyhow!("failed to list the Services: {error:?}"))?;
    let mut owners: Vec<(Ipv4Addr, Option<String>)> = Vec::new();
    for state in objects.iter().filter_map(state_of) {
        if let State::Address { ip, owner } = state {
            owners.push((ip.parse()?, owner));
        }
    }
    ensure!(owners.len() == SERVICES.len(), "{} of {} Services have an address", owners.len(), SERVICES.len());
    let hosts: Vec<Host> = worker.stage.cluster.all_hosts().collect();
    tokio::task::spawn_blocking(move || observe(owners, &hosts)).await?
}

fn observe(owners: Vec<(Ipv4Addr, Option<String>)>, hosts: &[Host]) -> anyhow::Result<Survey> {
    let replies = arp::ask(&owners.iter().map(|(ip, _)| *ip).collect::<Vec<_>>())?;
    let host_name = |mac: [u8; 6]| {
        hosts.iter().find(|host| host.mac() == mac).map_or_else(|| format!("{mac:02x?}"), |host| host.name())
    };
    let observations = owners.into_iter().map(|(ip, owner)| AddressObservation {
        ip,
        owner,
        responders: replies.iter().filter(|(address, _)| *address == ip).map(|(_, mac)| host_name(*mac)).collect(),
        served: dataplane::connect_once(SocketAddr::from((ip, 80))).is_ok(),
    });
    Ok(observations.collect())
}
