//! Checks whether this process may program packet filters.
//!
//! The kernel requires `CAP_NET_ADMIN` (see capabilities(7)). Being root is neither necessary nor sufficient: a systemd
//! service can hold the capability without it.

/// Number of CAP_NET_ADMIN in `linux/capability.h`.
const CAP_NET_ADMIN: u32 = 12;

/// Returns whether this process may change rules, addresses and routes.
#[must_use]
pub fn has_net_admin() -> bool {
    has_capability(capabilities(), CAP_NET_ADMIN)
}

/// Returns this process's effective capabilities as a bit mask, or 0 if they cannot be read.
#[must_use]
pub fn capabilities() -> u64 {
    std::fs::read_to_string("/proc/self/status").map_or(0, |status| parse_effective(&status))
}

/// Returns whether the bit mask `capabilities` contains the capability with the given number.
#[must_use]
pub fn has_capability(capabilities: u64, capability: u32) -> bool {
    capabilities >> capability & 1 == 1
}

/// Parses the effective capabilities from the contents of `/proc/PID/status`.
fn parse_effective(status: &str) -> u64 {
    let bits = status.lines().find_map(|line| line.strip_prefix("CapEff:"));
    bits.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok()).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_only_effective_capabilities() {
        for (status, expected) in [
            ("Name:\tx\nCapPrm:\t000001ffffffffff\nCapEff:\t000001ffffffffff\n", true),
            ("CapEff:\t0000000000003400\n", true),
            ("CapEff:\t0000000000002400\n", false),
            ("CapPrm:\t0000000000003400\nCapEff:\t0000000000000000\n", false),
            ("CapBnd:\t0000000000003400\n", false),
            ("CapEff:\tno number\n", false),
            ("", false),
        ] {
            assert_eq!(has_capability(parse_effective(status), CAP_NET_ADMIN), expected, "{status:?}");
        }
    }
}
