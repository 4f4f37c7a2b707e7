//! The reasons for which no probe is sent through a path. Pure.

use std::fmt;

/// Why a path is not probed. It is displayed as the message of the path's result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Obstacle {
    // The Service and its port.
    OptedOut,
    NotTcp,
    NoEndpoints,
    NoLocalEndpoint,
    // The address.
    NodeIsThisHost,
    NodeIsBehindNat,
    Routed,
    NotAnnounced,
    NotServedOnPort,
    // The node that would send the probes.
    NoSourceAddress,
    OtherSegment,
    NotProgrammed,
    ProbesOff,
    // The query.
    TooManyPorts,
}

impl fmt::Display for Obstacle {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::OptedOut => "the Service has the annotation fairlead.io/path-probes=false",
            // Released clients look for the words "only TCP".
            Self::NotTcp => "only TCP ports can be probed",
            Self::NoEndpoints => "the Service has no ready endpoint for this port and family",
            Self::NoLocalEndpoint => "the traffic policy is Local, and the node has no ready endpoint",
            Self::NodeIsThisHost => "the node's address does not lead to another host",
            Self::NodeIsBehindNat => "the node is behind NAT, so its NodePorts can be tested only from its own site",
            Self::Routed => "a routed address can be tested only from beyond the router",
            Self::NotAnnounced => "the address is not announced yet",
            Self::NotServedOnPort => "the address is not served on this port",
            Self::NoSourceAddress => "the node that sends the probes has no address of this family",
            Self::OtherSegment => "the node that sends the probes is on another segment",
            Self::NotProgrammed => "the node has not programmed the Service's latest change",
            Self::ProbesOff => "the agent runs with --path-probes off",
            Self::TooManyPorts => "the Service has more ports than one query tests",
        })
    }
}
