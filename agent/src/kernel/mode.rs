//! The agent's modes, one for each data plane, and their names.

use std::fmt;
use std::str::FromStr;

/// A data plane.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    /// The first of nftables, IPVS and iptables that the host supports, or dry-run without `CAP_NET_ADMIN`.
    Auto,
    /// iptables.
    Iptables,
    /// IPVS virtual servers, with ipsets and a few iptables rules.
    Ipvs,
    /// Flat nftables maps in a dedicated table.
    Nftables,
    /// Renders rules without installing them.
    DryRun,
}

impl Mode {
    /// Every mode.
    pub const ALL: [Self; 5] = [Self::Auto, Self::Iptables, Self::Ipvs, Self::Nftables, Self::DryRun];

    /// Returns the name that `--mode` accepts.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Iptables => "iptables",
            Self::Ipvs => "ipvs",
            Self::Nftables => "nftables",
            Self::DryRun => "dry-run",
        }
    }
}

impl fmt::Display for Mode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The error for a string that names no [`Mode`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown mode {0:?}: choose auto, iptables, ipvs, nftables or dry-run")]
pub struct UnknownMode(pub String);

impl FromStr for Mode {
    type Err = UnknownMode;

    fn from_str(text: &str) -> Result<Self, UnknownMode> {
        Self::ALL.into_iter().find(|mode| mode.name() == text).ok_or_else(|| UnknownMode(text.to_owned()))
    }
}
