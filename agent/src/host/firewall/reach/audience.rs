//! Finds out who gets in at a frontend, by judging one sample client of each network that a rule names. Pure.
//!
//! Rules cannot tell apart two clients that lie in the same named networks, so a stranger, who lies in none, stands for
//! the rest of the Internet.

use crate::host::firewall::inbound::frontends::is_public;
use crate::host::ruleset::Passage;
use crate::plan::Family;
use fairlead_proto::v1::Audience;
use ipnet::IpNet;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// Maximum number of networks that are judged for one frontend. A ban list can have thousands.
const MAX_JUDGED: usize = 64;
const MAX_EXCEPTIONS: usize = 8;
/// Number of addresses among which a network's sample client is sought.
const SAMPLE_ATTEMPTS: u128 = 16;

/// The reason for a client that the Service itself does not admit.
pub(super) const SOURCE_RANGES: &str = "loadBalancerSourceRanges";

/// Who gets in at one frontend.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Verdict {
    pub audience: Audience,
    /// The networks that fare differently from a stranger.
    pub exceptions: Vec<IpNet>,
    pub has_more_exceptions: bool,
    /// What stops a stranger, or could not be judged.
    pub reason: String,
}

impl From<Passage> for Verdict {
    fn from(passage: Passage) -> Self {
        let (audience, reason) = match passage {
            Passage::Passes => (Audience::Anyone, String::new()),
            Passage::Uncertain(rule) => (Audience::Unknown, format!("cannot judge {rule}")),
            Passage::Stopped(reason) => (Audience::Nobody, reason),
        };
        Self { audience, exceptions: Vec::new(), has_more_exceptions: false, reason }
    }
}

/// The sample clients of one address family.
pub(super) struct Clients {
    pub stranger: IpAddr,
    /// One of each named network, the widest first.
    all: Vec<(IpNet, IpAddr)>,
    /// The same for the networks that may get in where a stranger does not.
    favoured: Vec<(IpNet, IpAddr)>,
}

impl Clients {
    /// Chooses clients for the `named` networks, of which `favoured` are a part. None of them `is_inside` the cluster.
    pub fn new(
        family: Family,
        named: &BTreeSet<IpNet>,
        favoured: &BTreeSet<IpNet>,
        is_inside: impl Fn(IpAddr) -> bool,
    ) -> Self {
        let is_relevant = |network: &&IpNet| Family::from_ip(network.addr()) == family && network.prefix_len() > 0;
        let named: Vec<IpNet> = named.iter().filter(is_relevant).copied().collect();
        let sample = |mut networks: Vec<IpNet>| {
            networks.sort_by_key(IpNet::prefix_len);
            let clients = networks.into_iter().filter_map(|net| Some((net, client_in(net, &named, &is_inside)?)));
            // One more shows that the list is cut short.
            clients.take(MAX_JUDGED + 1).collect()
        };
        Self {
            stranger: stranger(family, &named),
            all: sample(named.clone()),
            favoured: sample(favoured.iter().filter(is_relevant).copied().collect()),
        }
    }

    /// Returns what becomes of a stranger, without looking for exceptions.
    pub fn judge_stranger(&self, passage: impl Fn(IpAddr) -> Passage) -> Verdict {
        passage(self.stranger).into()
    }

    /// Returns who gets in, if `passage` says what becomes of each client.
    pub fn judge(&self, passage: impl Fn(IpAddr) -> Passage) -> Verdict {
        let mut verdict = self.judge_stranger(&passage);
        let (clients, exceptional) = match verdict.audience {
            Audience::Anyone => (&self.all, Audience::Nobody),
            Audience::Nobody => (&self.favoured, Audience::Anyone),
            Audience::Some | Audience::Unknown => return verdict,
        };
        verdict.has_more_exceptions = clients.len() > MAX_JUDGED;
        for (network, client) in clients.iter().take(MAX_JUDGED) {
            if verdict.exceptions.iter().any(|wider| wider.contains(network)) {
                continue;
            }
            let audience = Verdict::from(passage(*client)).audience;
            if audience == exceptional && verdict.exceptions.len() < MAX_EXCEPTIONS {
                verdict.exceptions.push(*network);
            } else if audience != verdict.audience {
                verdict.has_more_exceptions = true;
            }
        }
        let has_exceptions = !verdict.exceptions.is_empty() || verdict.has_more_exceptions;
        if verdict.audience == Audience::Nobody && has_exceptions {
            verdict.audience = Audience::Some;
        }
        // If no client gets in, the cause is what stops those within the source ranges.
        if verdict.audience == Audience::Nobody && verdict.reason == SOURCE_RANGES {
            let mut reasons = clients.iter().map(|(_, client)| Verdict::from(passage(*client)).reason);
            verdict.reason = reasons.find(|reason| reason != SOURCE_RANGES).unwrap_or(verdict.reason);
        }
        verdict
    }
}

/// Returns a public address that lies in none of the `named` networks, if there is one.
fn stranger(family: Family, named: &[IpNet]) -> IpAddr {
    let in_block = |block: u8| match family {
        Family::V4 => IpAddr::from([block, 77, 77, 77]),
        Family::V6 => IpAddr::from([0x2a00 + u16::from(block), 0x77, 0, 0, 0, 0, 0, 0x77]),
    };
    let is_unnamed = |ip: &IpAddr| is_public(*ip) && !named.iter().any(|network| network.contains(ip));
    (1..=223).map(in_block).find(is_unnamed).unwrap_or(in_block(1))
}

/// Returns an address of `network` that a client may have, preferably outside the narrower `named` networks.
fn client_in(network: IpNet, named: &[IpNet], is_inside: impl Fn(IpAddr) -> bool) -> Option<IpAddr> {
    let host_bits = network.max_prefix_len() - network.prefix_len();
    let size = 1u128 << host_bits;
    let step = (size / SAMPLE_ATTEMPTS).max(1);
    let at = |offset: u128| match network.network() {
        IpAddr::V4(first) => u32::try_from(offset).ok().map(|it| Ipv4Addr::from_bits(first.to_bits() + it).into()),
        IpAddr::V6(first) => Some(Ipv6Addr::from_bits(first.to_bits() + offset).into()),
    };
    let offsets = (0..SAMPLE_ATTEMPTS.min(size)).map(|index| index * step + step / 2);
    let possible: Vec<IpAddr> = offsets.filter_map(at).filter(|ip| is_routed(*ip) && !is_inside(*ip)).collect();
    let is_in_narrower = |ip: &IpAddr| named.iter().any(|it| it.prefix_len() > network.prefix_len() && it.contains(ip));
    possible.iter().find(|ip| !is_in_narrower(ip)).or(possible.first()).copied()
}

/// Returns whether another machine can open a connection from `ip`.
fn is_routed(ip: IpAddr) -> bool {
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    !(is_link_local || ip.is_loopback() || ip.is_multicast() || ip.is_unspecified())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn networks(texts: &[&str]) -> BTreeSet<IpNet> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    fn passes_if(condition: bool) -> Passage {
        if condition { Passage::Passes } else { Passage::Stopped("a rule".into()) }
    }

    #[test]
    fn ban_inside_an_allowed_network_does_not_hide_it() {
        let named = networks(&["10.0.0.0/8", "10.0.0.0/9", "10.200.0.0/16", "127.0.0.0/8", "fd00::/8"]);
        let [allowed, banned] = ["10.0.0.0/8", "10.0.0.0/9"].map(|text| text.parse::<IpNet>().unwrap());
        let clients = Clients::new(Family::V4, &named, &named, |_| false);
        let verdict = clients.judge(|ip| passes_if(ip.is_loopback() || allowed.contains(&ip) && !banned.contains(&ip)));
        assert_eq!((verdict.audience, verdict.exceptions), (Audience::Some, vec![allowed]));
    }

    #[test]
    fn rule_for_the_nodes_admits_nobody_from_outside() {
        let (named, node) = (networks(&["10.0.0.12/32"]), IpAddr::from([10, 0, 0, 12]));
        let clients = Clients::new(Family::V4, &named, &named, |ip| ip == node);
        assert_eq!(clients.judge(|ip| passes_if(ip == node)).audience, Audience::Nobody);
    }

    #[test]
    fn long_ban_list_is_cut_short_and_opens_nothing() {
        let bans: BTreeSet<IpNet> = (1..=200).map(|block| IpAddr::from([block, 77, 77, 77]).into()).collect();
        let clients = Clients::new(Family::V4, &bans, &BTreeSet::new(), |_| false);
        let open = clients.judge(|ip| passes_if(!bans.contains(&ip.into())));
        assert_eq!((open.audience, open.exceptions.len(), open.has_more_exceptions), (Audience::Anyone, 8, true));
        assert_eq!(clients.judge(|_| passes_if(false)).audience, Audience::Nobody);
    }
}
