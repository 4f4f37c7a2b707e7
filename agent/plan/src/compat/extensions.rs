//! Converts between the types that can grow and the released ones that carry them.
//!
//! Programs construct [`Rule`] and [`HostFacts`] field by field, so neither can get another field. They cannot be replaced
//! either, because the released [`Plane`](crate::Plane) trait and its operations contain them. Only this module knows
//! where they store an [`ExtraMatch`] and a [`Topology`].

use crate::iptables::Rule;
use crate::iptables::extra_match::{ExtraMatch, address_of_byte, last_byte};
use crate::published::PublishedPorts;
use crate::{Family, HostFacts, Topology};
use std::net::IpAddr;
use std::sync::Arc;

// A rule states its extra match in its comment. All other comments start with different words, or with a Service's name.
const PORTS_LABEL: &str = "NodePorts in ";
const SOURCE_BYTE_LABEL: &str = "new clients ending in ";

impl Rule {
    /// Creates a rule that has only this match. Its comment must not be replaced.
    pub(crate) fn matching(extra: &ExtraMatch) -> Self {
        let comment = match extra {
            ExtraMatch::DestinationPorts(ports) => format!("{PORTS_LABEL}{}:{}", ports.start(), ports.end()),
            ExtraMatch::LastSourceByte(family, byte) => {
                format!("{SOURCE_BYTE_LABEL}{}", address_of_byte(*family, *byte))
            }
        };
        Self::commented(&comment)
    }

    /// Returns the rule's extra match, if it has one.
    pub(crate) fn extra_match(&self) -> Option<ExtraMatch> {
        let comment = self.comment.as_deref()?;
        if let Some(ports) = comment.strip_prefix(PORTS_LABEL) {
            self.protocol?;
            let (first, last) = ports.split_once(':')?;
            return Some(ExtraMatch::DestinationPorts(first.parse().ok()?..=last.parse().ok()?));
        }
        let address: IpAddr = comment.strip_prefix(SOURCE_BYTE_LABEL)?.parse().ok()?;
        Some(ExtraMatch::LastSourceByte(Family::from_ip(address), last_byte(address)))
    }
}

/// The facts that [`HostFacts`] has no field for. They are stored in [`PublishedPorts`], its only opaque field.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct HostExtension(Arc<Topology>);

impl HostFacts {
    /// Returns the networks that the host connects to the rest of the cluster.
    #[must_use]
    pub fn topology(&self) -> &Topology {
        &self.published.extension.0
    }

    /// Replaces the topology.
    pub fn set_topology(&mut self, topology: Topology) {
        self.published.extension = HostExtension(Arc::new(topology));
    }

    /// Replaces the published ports, and nothing else.
    pub fn set_published(&mut self, mut ports: PublishedPorts) {
        ports.extension = self.published.extension.clone();
        self.published = ports;
    }
}
