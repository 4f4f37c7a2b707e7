//! The kinds of probes, and how a SYN shows its kind to the rules. Pure.

use crate::packet::tcp::USUAL_WINDOW;
use crate::packet_path::headers::{DRY_PROBE_BITS, PROBE_KIND_MASK, PROBE_WINDOW, REAL_PROBE_BITS};

/// How far a probe goes, and what it counts as on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeKind {
    /// The probed node answers it at the point where it would leave for an endpoint.
    Dry,
    /// It reaches an endpoint, but outlier detection ignores it. Its failure thus gives no reason for further probes.
    Real,
    /// It is treated like a client's, so a node ejects an endpoint that fails it.
    LikeClient,
}

impl ProbeKind {
    /// Returns the kind of the SYN that has this sequence number.
    pub fn of(sequence: u32) -> Self {
        let marked =
            [Self::Dry, Self::Real].into_iter().find(|kind| sequence & PROBE_KIND_MASK == kind.sequence_bits());
        marked.unwrap_or(Self::LikeClient)
    }

    /// Returns the value of [`PROBE_KIND_MASK`] in its sequence numbers.
    pub fn sequence_bits(self) -> u32 {
        match self {
            Self::Dry => DRY_PROBE_BITS,
            Self::Real => REAL_PROBE_BITS,
            Self::LikeClient => 0,
        }
    }

    pub fn window(self) -> u16 {
        match self {
            Self::Dry | Self::Real => PROBE_WINDOW,
            Self::LikeClient => USUAL_WINDOW,
        }
    }
}
