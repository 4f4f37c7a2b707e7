//! Asks the cluster whether it can do without this host's server.

use crate::client::installation::hosts_client::OwnIdentity;
use crate::client::installation::installed::Installed;
use fairlead_proto::v1::ClusterDescription;
use std::net::{IpAddr, SocketAddr, UdpSocket};

/// What the cluster has of this host's server.
#[derive(Default)]
pub struct Membership {
    /// A connection to the other servers as this member. `None` if the cluster has no such member.
    pub member: Option<OwnIdentity>,
    /// The gRPC addresses of the other members that are running. Empty if this host has no server.
    pub other_servers: Vec<String>,
    pub remaining_voters: usize,
}

/// Adds what an unanswered question means.
pub fn unknown(error: anyhow::Error) -> anyhow::Error {
    error.context("failed to ask the cluster whether it can do without this host")
}

/// Asks `servers` about this host's server, and fails if that must not be removed.
pub async fn examine_member(installed: &Installed, servers: &[String]) -> anyhow::Result<Membership> {
    let Some(own) = OwnIdentity::member(installed, servers).map_err(unknown)? else {
        let has_database = installed.server.data_dir().join("db").exists();
        anyhow::ensure!(!has_database, "the server has data but no certificate, so it may have the only copy");
        return Ok(Membership::default());
    };
    let cluster = own.describe().await.map_err(unknown)?;
    let others = cluster.members.iter().filter(|other| other.name != cluster.name);
    let remaining_voters = others.clone().filter(|other| other.voter).count();
    let other_servers: Vec<String> =
        others.filter(|other| other.reachable).map(|other| other.grpc_address.clone()).collect();
    let mut member = None;
    if may_remove_member(&cluster, |ip| is_own_address(ip) || is_public_address(ip))? {
        // This host's server stops when it is removed, so its response could be lost.
        member = OwnIdentity::member(installed, &other_servers)?.map(|own| OwnIdentity { name: cluster.name, ..own });
    }
    Ok(Membership { member, other_servers, remaining_voters })
}

/// Returns whether this host is a member, and fails if the cluster needs it.
fn may_remove_member(cluster: &ClusterDescription, is_own: fn(IpAddr) -> bool) -> anyhow::Result<bool> {
    let Some(own) = cluster.members.iter().find(|member| member.name == cluster.name) else { return Ok(false) };
    let name = &own.name;
    anyhow::ensure!(
        own.peer_address.parse::<SocketAddr>().map_or(true, |address| is_own(address.ip())),
        "member {name} has the address {}, which this host lacks; unless this host is a copy of it, run `fairlead member \
         remove {name}` first",
        own.peer_address
    );
    let others: Vec<_> = cluster.members.iter().filter(|member| member.voter && member.name != *name).collect();
    anyhow::ensure!(
        !others.is_empty(),
        "{name} is the only voting server, so removing it would delete the cluster's data and end the cluster; add \
         another server first, or save the data with `fairlead snapshot save`"
    );
    let down: Vec<&str> = others.iter().filter(|member| !member.reachable).map(|member| member.name.as_str()).collect();
    anyhow::ensure!(
        !own.voter || down.len() * 2 < others.len(),
        "without {name} the cluster would lose its quorum, because these servers are down: {}; start them, or remove \
         them with `fairlead delete host NAME`",
        down.join(", ")
    );
    Ok(true)
}

/// Returns whether `ip` leads to this host through NAT. It does not lead to a copy of the host.
fn is_public_address(ip: IpAddr) -> bool {
    let plan = crate::client::installation::record::Record::load().ok().flatten().and_then(|record| record.plan);
    plan.is_some_and(|plan| plan.public_address() == Some(ip) && is_own_address(plan.address))
}

pub fn is_own_address(ip: IpAddr) -> bool {
    match crate::client::installation::addresses::read() {
        Ok(all) => ip.is_loopback() || all.iter().any(|address| address.ip == ip),
        Err(_) => UdpSocket::bind((ip, 0)).is_ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::MemberDescription;

    /// Each letter is a member: `v` a voter, `d` a voter that is down, and `l` a learner. This host is the first.
    fn verdict(members: &str, is_own: fn(IpAddr) -> bool) -> String {
        let member = |(index, state)| MemberDescription {
            name: format!("n{index}"),
            peer_address: format!("10.0.0.{index}:7401"),
            voter: state != 'l',
            reachable: state != 'd',
            ..MemberDescription::default()
        };
        let members = members.chars().enumerate().map(member).collect();
        let cluster = ClusterDescription { name: "n0".into(), members, ..ClusterDescription::default() };
        may_remove_member(&cluster, is_own).map_or_else(|error| error.to_string(), |is_member| is_member.to_string())
    }

    #[test]
    fn a_member_leaves_only_if_the_cluster_survives() {
        for members in ["vv", "vvv", "dvv", "vvvd", "lv", "lvvd", "vvvvd"] {
            assert_eq!(verdict(members, |_| true), "true", "{members}");
        }
        for (members, reason) in [("v", "only voting"), ("vl", "only voting"), ("vvd", "down: n2"), ("vvvdd", "n3, n4")]
        {
            assert!(verdict(members, |_| true).contains(reason), "{members}");
        }
        assert_eq!(verdict("", |_| true), "false");
        assert!(verdict("vvv", |_| false).contains("which this host lacks"));
    }
}
