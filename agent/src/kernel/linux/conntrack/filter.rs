//! Encodes the filter of a conntrack dump. Pure.

use super::table::{
    DESTINATION_PORT, PROTOCOL_NUMBER, SOURCE_PORT, TUPLE_IP, TUPLE_ORIGINAL, TUPLE_PROTOCOL, TUPLE_REPLY, put_ip,
};
use crate::kernel::linux::wire::{put_attribute, put_nested};
use crate::plan::Family;
use crate::plan::flows::{FlowSelector, ReplySource};
use crate::plan::nftables::set::protocol_number;
use crate::plan::service::Protocol;
use std::net::{IpAddr, SocketAddr};

/// CTA_FILTER.
const FILTER: u16 = 25;

// Flags that select the tuple fields that a dump filter compares (since Linux 5.8, net/netfilter/nf_internals.h).
const BY_SOURCE: u32 = 1;
const BY_DESTINATION: u32 = 1 << 1;
const BY_PROTOCOL: u32 = 1 << 3;
const BY_SOURCE_PORT: u32 = 1 << 4;
const BY_DESTINATION_PORT: u32 = 1 << 5;

/// A dump filter with the fields that all requests of a dump have in common, so that the kernel returns fewer entries.
/// A kernel without filter support returns all entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    protocol: Option<Protocol>,
    /// If set, it is compared instead of the destination.
    source: Option<SocketAddr>,
    destination: (Option<IpAddr>, Option<u16>),
    reply_source: (Option<IpAddr>, Option<u16>),
}

impl Filter {
    pub(super) fn tcp() -> Self {
        Self { protocol: Some(Protocol::Tcp), ..Self::default() }
    }

    pub(super) fn udp() -> Self {
        Self { protocol: Some(Protocol::Udp), ..Self::default() }
    }

    /// Returns the narrowest filter that matches all of `flows`, which should not be empty.
    pub(super) fn common<'a>(flows: impl Iterator<Item = &'a FlowSelector>) -> Self {
        let filter_for = |flows: &FlowSelector| {
            let port = if let ReplySource::By(endpoint) = flows.answered { Some(endpoint.port()) } else { None };
            Self {
                protocol: Some(flows.frontend.protocol),
                source: None,
                destination: (flows.frontend.address, Some(flows.frontend.port)),
                reply_source: (flows.reply_address(), port),
            }
        };
        flows.map(filter_for).reduce(Self::common_with).unwrap_or_default()
    }

    /// Returns the narrowest filter for the TCP connections that one of `endpoints` answers.
    pub(super) fn tcp_answered_by(endpoints: impl Iterator<Item = SocketAddr>) -> Self {
        let filter_for =
            |endpoint: SocketAddr| Self { reply_source: (Some(endpoint.ip()), Some(endpoint.port())), ..Self::tcp() };
        endpoints.map(filter_for).reduce(Self::common_with).unwrap_or_else(Self::tcp)
    }

    /// Returns the filter for the UDP flows that start at `source`.
    pub(super) fn udp_from(source: SocketAddr) -> Self {
        Self { protocol: Some(Protocol::Udp), source: Some(source), ..Self::default() }
    }

    /// Keeps only the fields on which both filters agree.
    fn common_with(self, other: Self) -> Self {
        fn same<T: PartialEq>(this: Option<T>, other: Option<T>) -> Option<T> {
            this.filter(|this| other.as_ref() == Some(this))
        }
        let protocol = same(self.protocol, other.protocol);
        let common_end = |this: (Option<IpAddr>, Option<u16>), other: (Option<IpAddr>, Option<u16>)| {
            // The kernel compares ports only if the filter also has a protocol.
            (same(this.0, other.0), same(this.1, other.1).filter(|_| protocol.is_some()))
        };
        Self {
            protocol,
            source: same(self.source, other.source),
            destination: common_end(self.destination, other.destination),
            reply_source: common_end(self.reply_source, other.reply_source),
        }
    }

    pub(super) fn write(self, family: Family, out: &mut Vec<u8>) {
        let end = self.source.map_or(self.destination, |source| (Some(source.ip()), Some(source.port())));
        let original = self.write_tuple(out, TUPLE_ORIGINAL, end, family, self.source.is_some());
        let reply = self.write_tuple(out, TUPLE_REPLY, self.reply_source, family, true);
        if original == 0 && reply == 0 {
            return;
        }
        put_nested(out, FILTER, |out| {
            for (kind, compared) in [(1, original), (2, reply)] {
                if compared != 0 {
                    put_attribute(out, kind, &compared.to_ne_bytes());
                }
            }
        });
    }

    /// Writes one end of a tuple and returns the flags of the fields to compare.
    fn write_tuple(
        self,
        out: &mut Vec<u8>,
        kind: u16,
        (address, port): (Option<IpAddr>, Option<u16>),
        family: Family,
        is_source: bool,
    ) -> u32 {
        let mut compared = 0;
        put_nested(out, kind, |out| {
            // Linux inverts the comparison of IPv6 addresses and returns the entries that differ (observed on 6.18).
            if let Some(address) = address.filter(|_| family == Family::V4) {
                compared |= if is_source { BY_SOURCE } else { BY_DESTINATION };
                put_nested(out, TUPLE_IP, |out| put_ip(out, family, is_source, address));
            }
            if let Some(protocol) = self.protocol {
                compared |= BY_PROTOCOL;
                put_nested(out, TUPLE_PROTOCOL, |out| {
                    put_attribute(out, PROTOCOL_NUMBER, &[protocol_number(protocol)]);
                    if let Some(port) = port {
                        compared |= if is_source { BY_SOURCE_PORT } else { BY_DESTINATION_PORT };
                        put_attribute(out, if is_source { SOURCE_PORT } else { DESTINATION_PORT }, &port.to_be_bytes());
                    }
                });
            }
        });
        compared
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::flows::Frontend;

    fn flows(address: Option<&str>, endpoint: &str, protocol: Protocol) -> FlowSelector {
        let frontend = Frontend { protocol, address: address.map(|ip| ip.parse().unwrap()), port: 53 };
        FlowSelector { family: Family::V4, frontend, answered: ReplySource::By(endpoint.parse().unwrap()) }
    }

    #[test]
    fn common_filter_keeps_only_shared_fields() {
        let first = flows(Some("10.96.0.10"), "10.244.0.1:53", Protocol::Udp);
        let exact = Filter::common([&first].into_iter());
        let vip = Some("10.96.0.10".parse().unwrap());
        let pod = Some("10.244.0.1".parse().unwrap());
        let udp = Some(Protocol::Udp);
        assert_eq!(
            exact,
            Filter { protocol: udp, source: None, destination: (vip, Some(53)), reply_source: (pod, Some(53)) }
        );
        let node_port = flows(None, "10.244.0.1:53", Protocol::Udp);
        let common = Filter::common([&first, &node_port].into_iter());
        assert_eq!(common, Filter { destination: (None, Some(53)), ..exact });
        let tcp = flows(Some("10.96.0.10"), "10.244.0.1:53", Protocol::Tcp);
        let common = Filter::common([&first, &tcp].into_iter());
        assert_eq!(
            common,
            Filter { protocol: None, source: None, destination: (vip, None), reply_source: (pod, None) }
        );
        assert_eq!(Filter::common([&first, &node_port, &tcp].into_iter()).reply_source, (pod, None));
        let unrelated = flows(None, "10.244.0.2:53", Protocol::Tcp);
        assert_eq!(Filter::common([&first, &unrelated].into_iter()), Filter::default());
    }
}
