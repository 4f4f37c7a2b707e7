//! Reads from a node's stored report whether it takes part in checks of hosts.
//!
//! Each evaluation asks that of every node. Decoding the whole reports, with their texts, would take half of its time.

use fairlead_proto::v1::Node;
use prost::Message;

/// The part of [`fairlead_proto::v1::HostReport`] that is needed.
#[derive(Message)]
struct Report {
    #[prost(message, optional, tag = "4")]
    failover: Option<Support>,
}

#[derive(Message)]
struct Support {
    #[prost(bool, tag = "1")]
    host_checks: bool,
}

pub(super) fn has_host_checks(node: &Node) -> bool {
    let report = Report::decode(node.host_report.as_slice()).unwrap_or_default();
    report.failover.is_some_and(|support| support.host_checks)
}

#[cfg(test)]
mod tests {
    use super::*;
    use fairlead_proto::v1::{FailoverSupport, HostReport};

    #[test]
    fn agrees_with_the_whole_report() {
        assert!(!has_host_checks(&Node::default()));
        for host_checks in [false, true] {
            let failover = Some(FailoverSupport { host_checks, layer2: true, ..FailoverSupport::default() });
            let report = HostReport { failover, addresses: vec!["10.0.0.1".into()], ..HostReport::default() };
            assert_eq!(has_host_checks(&Node { host_report: report.encode_to_vec(), ..Node::default() }), host_checks);
        }
    }
}
