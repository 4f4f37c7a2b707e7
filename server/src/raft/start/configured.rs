//! Reads the members and their addresses from the configuration. Pure.

use super::{ConsensusConfig, StartError};
use crate::storage::raft_types::{MemberAddress, member_id};
use std::collections::{BTreeMap, BTreeSet};
use tonic::transport::Endpoint;

/// Returns the members that are known without a log: those in the join response or in `--initial-cluster`.
pub(super) fn initial_members(config: &ConsensusConfig) -> BTreeMap<u64, MemberAddress> {
    let address = |name: &String, address: &String| MemberAddress { name: name.clone(), peer_address: address.clone() };
    match &config.joined {
        Some(joined) => joined.members.iter().map(|(id, name, peer)| (*id, address(name, peer))).collect(),
        None => config.initial_cluster.iter().map(|(name, peer)| (member_id(name), address(name, peer))).collect(),
    }
}

/// Returns the peer address that this member asks the others to dial.
pub(super) fn advertised_address(
    config: &ConsensusConfig,
    advertise_peer: Option<String>,
) -> Result<String, StartError> {
    let Some(address) = advertise_peer else {
        let listed = config.initial_cluster.iter().find(|(name, _)| *name == config.name);
        return Ok(listed.map(|(_, address)| address.clone()).unwrap_or_default());
    };
    let has_port = address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    if !has_port || Endpoint::from_shared(format!("http://{address}")).is_err() {
        return Err(StartError::Founding(format!("--advertise-peer: {address:?} is not HOST:PORT")));
    }
    Ok(address)
}

pub(super) fn validate_initial_cluster(config: &ConsensusConfig) -> Result<(), StartError> {
    let list = &config.initial_cluster;
    let names: BTreeSet<&String> = list.iter().map(|(name, _)| name).collect();
    let ids: BTreeSet<u64> = list.iter().map(|(name, _)| member_id(name)).collect();
    let addresses: BTreeSet<&String> = list.iter().map(|(_, address)| address).collect();
    let problem = if !names.contains(&config.name) {
        format!("this member ({}) is not listed; add it or correct --name", config.name)
    } else if names.len() < list.len() {
        "a name occurs twice; member names must be unique".to_owned()
    } else if addresses.len() < list.len() {
        "an address occurs twice; peer addresses must be unique".to_owned()
    } else if ids.len() < list.len() {
        "two names hash to the same member ID; rename one of them".to_owned()
    } else {
        return Ok(());
    };
    Err(StartError::Founding(format!("--initial-cluster: {problem}")))
}
