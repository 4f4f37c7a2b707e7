//! Names of Fairlead's iptables chains. They match kube-proxy's, including the hashes, so existing runbooks and tools
//! apply.
//!
//! Invariant: [`ChainNames::owns`] accepts exactly the names that this module generates, except kube-proxy's canary. It
//! is the only test that `diff` uses to decide which chains it may delete.

use data_encoding::BASE32;
use sha2::{Digest as _, Sha256};
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::names::*;

/// The maximum length of a chain name in the kernel.
const MAX_CHAIN_NAME_BYTES: usize = 28;
/// The length of the hash in a chain name.
const HASH_CHARS: usize = 16;
/// The maximum prefix length that leaves space for `-SVC-` and the hash.
const MAX_PREFIX_CHARS: usize = MAX_CHAIN_NAME_BYTES - HASH_CHARS - "-SVC-".len();

const FIXED_SUFFIXES: [&str; 11] = [
    "SERVICES",
    "NODEPORTS",
    "POSTROUTING",
    "MARK-MASQ",
    "MARK-ROUTED",
    "EXTERNAL-SERVICES",
    "FORWARD",
    "PROXY-FIREWALL",
    "FAIRLEAD",
    "CLUSTER-IPS",
    "REJECT",
];
const HASHED_KINDS: [&str; 5] = ["SVC", "SVL", "EXT", "FW", "SEP"];

/// The error returned for an invalid chain prefix.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("chain prefix {0:?} must be 1 to {MAX_PREFIX_CHARS} capital letters or digits, starting with a letter")]
pub struct InvalidPrefix(pub String);

/// Generates the iptables chain names for one prefix.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChainNames {
    prefix: String,
}

impl Default for ChainNames {
    /// Uses kube-proxy's prefix, `KUBE`.
    fn default() -> Self {
        Self { prefix: "KUBE".to_owned() }
    }
}

impl ChainNames {
    /// Validates `prefix` and creates the chain names for it.
    ///
    /// # Errors
    /// Returns [`InvalidPrefix`] unless the prefix consists of capital letters and digits, starts with a letter and
    /// fits the kernel's limit on chain names. Other characters could make it match another program's chains.
    pub fn new(prefix: &str) -> Result<Self, InvalidPrefix> {
        let valid_chars = prefix.bytes().all(|byte| byte.is_ascii_uppercase() || byte.is_ascii_digit());
        let starts_with_letter = prefix.bytes().next().is_some_and(|byte| byte.is_ascii_uppercase());
        if valid_chars && starts_with_letter && prefix.len() <= MAX_PREFIX_CHARS {
            Ok(Self { prefix: prefix.to_owned() })
        } else {
            Err(InvalidPrefix(prefix.to_owned()))
        }
    }

    /// Returns the prefix.
    #[must_use]
    pub fn prefix(&self) -> &str {
        &self.prefix
    }

    /// Returns the chain that matches ClusterIPs, external IPs and load-balancer IPs.
    #[must_use]
    pub fn services(&self) -> String {
        self.fixed("SERVICES")
    }
    /// Returns the chain that matches NodePorts.
    #[must_use]
    pub fn node_ports(&self) -> String {
        self.fixed("NODEPORTS")
    }
    /// Returns the chain that masquerades marked packets.
    #[must_use]
    pub fn postrouting(&self) -> String {
        self.fixed("POSTROUTING")
    }
    /// Returns the chain that marks packets for masquerading.
    #[must_use]
    pub fn mark_masq(&self) -> String {
        self.fixed("MARK-MASQ")
    }
    /// Returns the chain that marks the packets of clients that route a ClusterIP to this node.
    pub(crate) fn mark_routed(&self) -> String {
        self.fixed("MARK-ROUTED")
    }
    /// Returns the chain that rejects traffic to external frontends without endpoints.
    #[must_use]
    pub fn external_services(&self) -> String {
        self.fixed("EXTERNAL-SERVICES")
    }
    /// Returns the chain that restricts forwarding to Service traffic, on hosts that forward nothing else.
    #[must_use]
    pub fn forward(&self) -> String {
        self.fixed("FORWARD")
    }
    /// Returns the chain that drops traffic from outside the load-balancer source ranges.
    #[must_use]
    pub fn firewall(&self) -> String {
        self.fixed("PROXY-FIREWALL")
    }
    /// Returns the chain that rejects undefined ports of a ClusterIP and drops traffic to unallocated ClusterIPs.
    #[must_use]
    pub fn cluster_ips(&self) -> String {
        self.fixed("CLUSTER-IPS")
    }
    /// Returns the chain that rejects a packet, with a reset for TCP and an ICMP error otherwise.
    #[must_use]
    pub fn reject(&self) -> String {
        self.fixed("REJECT")
    }
    /// Returns the marker chain, whose presence shows that the chains with this prefix are Fairlead's, not
    /// kube-proxy's.
    #[must_use]
    pub fn marker(&self) -> String {
        self.fixed("FAIRLEAD")
    }
    /// Returns kube-proxy's canary chain, whose presence shows that kube-proxy has written rules.
    #[must_use]
    pub fn canary(&self) -> String {
        self.fixed("PROXY-CANARY")
    }

    /// Returns the `KUBE-SVC-…` chain, which balances across the endpoints of a Service port.
    #[must_use]
    pub fn cluster(&self, port_name: &str, protocol: &str) -> String {
        self.hashed("SVC", &[port_name, protocol])
    }
    /// Returns the `KUBE-SVL-…` chain, which balances across this node's endpoints of a Service port.
    #[must_use]
    pub fn local(&self, port_name: &str, protocol: &str) -> String {
        self.hashed("SVL", &[port_name, protocol])
    }
    /// Returns the `KUBE-EXT-…` chain, which handles traffic to the external frontends of a Service port.
    #[must_use]
    pub fn external(&self, port_name: &str, protocol: &str) -> String {
        self.hashed("EXT", &[port_name, protocol])
    }
    /// Returns the `KUBE-FW-…` chain, which allows the load-balancer source ranges of a Service port.
    #[must_use]
    pub fn source_ranges(&self, port_name: &str, protocol: &str) -> String {
        self.hashed("FW", &[port_name, protocol])
    }
    /// Returns the `KUBE-SEP-…` chain, which translates the destination to one endpoint.
    #[must_use]
    pub fn endpoint(&self, port_name: &str, protocol: &str, endpoint: SocketAddr) -> String {
        self.hashed("SEP", &[port_name, protocol, &endpoint.to_string()])
    }

    /// Returns the `KUBE-EXT-RANGE…` chain, which has the entries of `shared_chain` for one range of destinations.
    pub(crate) fn range(&self, shared_chain: &str, range: &str) -> String {
        self.labelled("EXT", "RANGE", &[shared_chain, range])
    }
    /// Returns a chain such as `KUBE-FW-NEWINPUT…`, which has the rules for the new connections in a built-in chain.
    pub(crate) fn new_connections(&self, built_in: &str) -> String {
        self.labelled("FW", &format!("NEW{built_in}"), &[built_in])
    }

    /// Returns `true` if `chain` is a name that this type generates, other than the canary.
    #[must_use]
    pub fn owns(&self, chain: &str) -> bool {
        let Some(rest) = chain.strip_prefix(&self.prefix).and_then(|rest| rest.strip_prefix('-')) else {
            return false;
        };
        FIXED_SUFFIXES.contains(&rest)
            || rest.split_once('-').is_some_and(|(kind, hash)| {
                HASHED_KINDS.contains(&kind)
                    && hash.len() == HASH_CHARS
                    && hash.bytes().all(|byte| byte.is_ascii_uppercase() || (b'2'..=b'7').contains(&byte))
            })
    }

    fn fixed(&self, name: &str) -> String {
        format!("{}-{name}", self.prefix)
    }

    /// Returns a name whose hash starts with `label`. Earlier releases take it for one of their own, so they remove the
    /// chain after a downgrade.
    fn labelled(&self, kind: &str, label: &str, parts: &[&str]) -> String {
        let mut name = self.hashed(kind, parts);
        let hash_start = name.len() - HASH_CHARS;
        name.replace_range(hash_start..hash_start + label.len(), label);
        name
    }

    fn hashed(&self, kind: &str, parts: &[&str]) -> String {
        let mut hasher = Sha256::new();
        for part in parts {
            hasher.update(part.as_bytes());
        }
        let mut hash = BASE32.encode(&hasher.finalize());
        hash.truncate(HASH_CHARS);
        format!("{}-{kind}-{hash}", self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> ChainNames {
        ChainNames::new("KUBE").unwrap()
    }

    #[test]
    fn hashes_match_kube_proxy() {
        for (port_name, protocol, hash) in [
            ("default/kubernetes:https", "tcp", "NPX46M4PTMTKRN6Y"),
            ("kube-system/kube-dns:dns", "udp", "TCOU7JCQXEZGVUNU"),
            ("kube-system/kube-dns:dns-tcp", "tcp", "ERIFXISQEP7F7OF4"),
            ("default/nginx-service", "tcp", "V2OKYYMBY3REGZOG"),
        ] {
            assert_eq!(names().cluster(port_name, protocol), format!("KUBE-SVC-{hash}"));
            assert_eq!(names().local(port_name, protocol), format!("KUBE-SVL-{hash}"));
            assert_eq!(names().external(port_name, protocol), format!("KUBE-EXT-{hash}"));
        }
        let endpoint = "10.244.1.2:80".parse().unwrap();
        assert_eq!(names().endpoint("default/nginx-service", "tcp", endpoint), "KUBE-SEP-MNKVGFJKVZSSJG7K");
    }

    #[test]
    fn owns_only_generated_names() {
        let names = names();
        let endpoint = "[fd00::1]:80".parse().unwrap();
        for owned in [
            names.services(),
            names.node_ports(),
            names.postrouting(),
            names.mark_masq(),
            names.external_services(),
            names.forward(),
            names.firewall(),
            names.marker(),
            names.cluster("a/b", "tcp"),
            names.local("a/b", "tcp"),
            names.external("a/b", "tcp"),
            names.source_ranges("a/b", "tcp"),
            names.endpoint("a/b", "tcp", endpoint),
        ] {
            assert!(names.owns(&owned), "{owned}");
            assert!(owned.len() <= MAX_CHAIN_NAME_BYTES, "{owned}");
            assert!(!ChainNames::new("FL").unwrap().owns(&owned));
        }
        for foreign in [
            "KUBE-FIREWALL",
            "KUBE-MARK-DROP",
            "KUBE-KUBELET-CANARY",
            "KUBE-PROXY-CANARY",
            "KUBE-SVC-short",
            "KUBE-ROUTER-SERVICES",
            "DOCKER",
            "INPUT",
            "KUBE",
            "KUBE-",
        ] {
            assert!(!names.owns(foreign), "{foreign}");
        }
    }

    #[test]
    fn rejects_long_or_malformed_prefixes() {
        assert!(ChainNames::new("FLEADXX").is_ok());
        for invalid in ["", "FAIRLEAD", "kube", "K-", "1K", "K K"] {
            assert!(ChainNames::new(invalid).is_err(), "{invalid}");
        }
    }
}
