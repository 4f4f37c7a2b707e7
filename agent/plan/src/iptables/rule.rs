//! A model of the iptables rules that Fairlead writes. Rules with other matches or targets cannot be represented.
//!
//! Rules are rendered in `iptables-save` syntax, so the text that is written, read back and shown to users is the same.
//!
//! Invariant: a rendered rule is a single line. Free text enters it only through [`sanitize_comment`].

use crate::host::{ADMITTED_FLOW_MARK, OWN_FLOW_MARK};
use crate::iptables::extra_match::ExtraMatch;
use crate::service::Protocol;
use ipnet::IpNet;
use std::fmt;
use std::net::SocketAddr;

#[cfg(not(without_compat))]
#[doc(hidden)]
pub use crate::compat::iptables::rule::*;

pub use crate::packet_path::marks::MASQUERADE_MARK;

/// The maximum length of a rule comment in the kernel.
const MAX_COMMENT_BYTES: usize = 255;

/// A match on the source or destination address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct NetMatch {
    /// Whether to match addresses outside the network instead.
    pub negated: bool,
    /// The network to match.
    pub net: IpNet,
}

/// A set of conntrack states, for `--ctstate`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConntrackStates {
    /// `NEW`: the packet starts a connection.
    pub new: bool,
    /// `ESTABLISHED`: the packet belongs to an existing connection.
    pub established: bool,
    /// `RELATED`: the packet is associated with an existing connection, as an ICMP error is.
    pub related: bool,
    /// `INVALID`: conntrack cannot associate the packet with a connection.
    pub invalid: bool,
    /// `DNAT`: the connection's destination was translated.
    pub dnat: bool,
}

/// A use of the `recent` match, which implements session affinity.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recent {
    /// Records the source address in the named list.
    Set(String),
    /// Matches a source address that was recorded in the named list within the given number of seconds.
    Check(String, u32),
}

/// The action that a rule applies to matching packets.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Target {
    /// No action. The rule only counts packets or carries a comment.
    #[default]
    None,
    /// Jumps to another chain.
    Jump(String),
    /// Accepts the packet.
    Accept,
    /// Drops the packet silently.
    Drop,
    /// Rejects the packet with ICMP port unreachable.
    Reject,
    /// Rejects the packet with a TCP reset. ICMP errors are rate-limited, and over IPv6 Linux acts on one only after a
    /// second SYN.
    Reset,
    /// Returns to the calling chain.
    Return,
    /// Sets the packet mark to `(mark & !mask) ^ value`.
    Mark {
        /// The bits to toggle.
        value: u32,
        /// The bits to clear first.
        mask: u32,
    },
    /// Sets [`ADMITTED_FLOW_MARK`] in the conntrack mark.
    MarkServiceFlow,
    /// Replaces the source with this node's address and a random port.
    Masquerade,
    /// Replaces the destination with this endpoint.
    Dnat(SocketAddr),
}

/// An iptables rule. The target applies if all of the matches hold.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// Matches the source address.
    pub source: Option<NetMatch>,
    /// Matches the destination address.
    pub destination: Option<NetMatch>,
    /// Matches the incoming interface.
    pub in_interface: Option<Box<str>>,
    /// Matches packets that leave through their incoming interface. Requires `in_interface`.
    pub same_interface: bool,
    /// Matches connections whose conntrack mark has [`OWN_FLOW_MARK`].
    pub service_flow: bool,
    /// Matches the transport protocol.
    pub protocol: Option<Protocol>,
    /// Matches any of these conntrack states.
    pub states: Option<ConntrackStates>,
    /// A human-readable comment.
    pub comment: Option<String>,
    /// Matches the packet mark, as `(value, mask, negated)`.
    pub mark: Option<(u32, u32, bool)>,
    /// Matches if the source is an address of this node.
    pub source_local: bool,
    /// Matches if the destination is an address of this node.
    pub destination_local: bool,
    /// Matches at random with this probability, in units of 2^-31.
    pub probability: Option<u32>,
    /// Records or checks the client for session affinity.
    pub recent: Option<Recent>,
    /// Matches the destination port. Requires `protocol`.
    pub destination_port: Option<u16>,
    /// The action to apply.
    pub target: Target,
}

/// Returns `part / whole` in the kernel's unit of 2^-31. The value passes through kube-proxy's text format (`%0.10f`),
/// so that both round identically.
#[must_use]
#[allow(
    clippy::cast_precision_loss,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "0..=1 times 2^31"
)]
pub fn scaled_probability(part: u64, whole: u64) -> u32 {
    let text = format!("{:.10}", part as f64 / (whole.max(1) as f64));
    parse_probability(&text).unwrap_or(1 << 31)
}

/// Parses a decimal probability between 0 and 1 into units of 2^-31.
#[must_use]
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "checked to be within 0..=1")]
pub fn parse_probability(text: &str) -> Option<u32> {
    let value: f64 = text.parse().ok()?;
    (0.0..=1.0).contains(&value).then(|| (value * f64::from(1_u32 << 31)).round() as u32)
}

/// Formats a probability. A value of 1/n gets kube-proxy's text (`%0.10f`), and any other gets 11 decimal places.
#[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "at most 2^31")]
fn render_probability(probability: u32) -> String {
    let value = f64::from(probability) / f64::from(1_u32 << 31);
    let n = (1.0 / value).round();
    if n.is_finite() && scaled_probability(1, n as u64) == probability {
        format!("{:.10}", 1.0 / n)
    } else {
        format!("{value:.11}")
    }
}

/// Makes `text` safe for a rule comment: replaces every character that is not known to be safe within a quoted line
/// with `_`, and truncates to the kernel's limit.
#[must_use]
pub fn sanitize_comment(text: &str) -> Option<String> {
    let is_safe = |c: char| c.is_ascii_alphanumeric() || "-_./:>;,[] ".contains(c);
    Some(text.chars().map(|c| if is_safe(c) { c } else { '_' }).take(MAX_COMMENT_BYTES).collect())
}

impl Rule {
    /// Creates a rule that has only a comment.
    #[must_use]
    pub fn commented(text: &str) -> Self {
        Self { comment: sanitize_comment(text), ..Self::default() }
    }

    /// Sets the rule's target.
    #[must_use]
    pub fn with_target(mut self, target: Target) -> Self {
        self.target = target;
        self
    }

    /// Sets the rule's target to a jump to `chain`.
    #[must_use]
    pub fn jump(self, chain: &str) -> Self {
        self.with_target(Target::Jump(chain.to_owned()))
    }

    /// Returns the chain that the rule jumps to, if any.
    #[must_use]
    pub fn jumps_to(&self) -> Option<&str> {
        match &self.target {
            Target::Jump(chain) => Some(chain),
            _ => None,
        }
    }
}

impl fmt::Display for Rule {
    /// Formats the text that follows `-A CHAIN `.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = Vec::with_capacity(12);
        let extra = self.extra_match();
        if let Some(source @ ExtraMatch::LastSourceByte(..)) = &extra {
            parts.push(source.to_string());
        }
        for (flag, net) in [("-s", &self.source), ("-d", &self.destination)] {
            if let Some(NetMatch { negated, net }) = net {
                parts.push(format!("{}{flag} {}", if *negated { "! " } else { "" }, net));
            }
        }
        if let Some(name) = &self.in_interface {
            parts.push(format!("-i {name}"));
            parts.extend(self.same_interface.then(|| format!("-o {name}")));
        }
        if let Some(protocol) = self.protocol {
            parts.push(format!("-p {}", protocol.name()));
        }
        parts.extend(self.service_flow.then(service_flow_match));
        if let Some(states) = self.states {
            parts.push(format!("-m conntrack --ctstate {}", render_states(states)));
        }
        if let Some(text) = &self.comment {
            parts.push(format!("-m comment --comment {}", quoted(text)));
        }
        if let Some((value, mask, negated)) = self.mark {
            parts.push(format!("-m mark {}--mark {value:#x}/{mask:#x}", if negated { "! " } else { "" }));
        }
        for (local, flag) in [(self.source_local, "--src-type"), (self.destination_local, "--dst-type")] {
            if local {
                parts.push(format!("-m addrtype {flag} LOCAL"));
            }
        }
        if let Some(probability) = self.probability {
            parts.push(format!("-m statistic --mode random --probability {}", render_probability(probability)));
        }
        match &self.recent {
            Some(Recent::Set(list)) => parts.push(format!("-m recent --set --name {list}")),
            Some(Recent::Check(list, seconds)) => {
                parts.push(format!("-m recent --rcheck --seconds {seconds} --reap --name {list}"));
            }
            None => {}
        }
        if let Some(protocol) = self.protocol {
            parts.push(format!("-m {}", protocol.name()));
            parts.extend(self.destination_port.map(|port| format!("--dport {port}")));
        }
        if let Some(ports @ ExtraMatch::DestinationPorts(_)) = &extra {
            parts.push(ports.to_string());
        }
        parts.extend(render_target(self));
        f.write_str(&parts.join(" "))
    }
}

/// The match for connections to a Service.
#[must_use]
pub fn service_flow_match() -> String {
    format!("-m connmark --mark {OWN_FLOW_MARK:#x}/{OWN_FLOW_MARK:#x}")
}

/// The target that marks a connection to a Service.
#[must_use]
pub fn service_flow_target() -> String {
    format!("-j CONNMARK --set-xmark {ADMITTED_FLOW_MARK:#x}/{ADMITTED_FLOW_MARK:#x}")
}

fn render_target(rule: &Rule) -> Option<String> {
    let is_ipv6 = |net: &Option<NetMatch>| net.is_some_and(|net| net.net.addr().is_ipv6());
    Some(match &rule.target {
        Target::None => return None,
        Target::Jump(chain) => format!("-j {chain}"),
        Target::Accept => "-j ACCEPT".to_owned(),
        Target::Drop => "-j DROP".to_owned(),
        Target::Reject if is_ipv6(&rule.destination) => "-j REJECT --reject-with icmp6-port-unreachable".to_owned(),
        // Without an address both families' default is port unreachable.
        Target::Reject if rule.destination.is_none() => "-j REJECT".to_owned(),
        Target::Reject => "-j REJECT --reject-with icmp-port-unreachable".to_owned(),
        Target::Reset => "-j REJECT --reject-with tcp-reset".to_owned(),
        Target::Return => "-j RETURN".to_owned(),
        Target::Mark { value, mask } => format!("-j MARK --set-xmark {value:#x}/{mask:#x}"),
        Target::MarkServiceFlow => service_flow_target(),
        Target::Masquerade => "-j MASQUERADE --random-fully".to_owned(),
        Target::Dnat(endpoint) => format!("-j DNAT --to-destination {endpoint}"),
    })
}

fn render_states(states: ConntrackStates) -> String {
    let flags = [
        (states.invalid, "INVALID"),
        (states.new, "NEW"),
        (states.related, "RELATED"),
        (states.established, "ESTABLISHED"),
        (states.dnat, "DNAT"),
    ];
    flags.iter().filter(|(set, _)| *set).map(|(_, name)| *name).collect::<Vec<_>>().join(",")
}

/// Quotes `text` like `xtables_save_string`: unless it consists only of letters, digits, `-` and `_`.
fn quoted(text: &str) -> String {
    let bare = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte));
    if bare { text.to_owned() } else { format!("\"{text}\"") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probability_text_matches_kube_proxy() {
        for (n, text) in [(1, "1.0000000000"), (2, "0.5000000000"), (3, "0.3333333333"), (4, "0.2500000000")] {
            let rule = Rule { probability: Some(scaled_probability(1, n)), ..Rule::default() };
            assert_eq!(rule.to_string(), format!("-m statistic --mode random --probability {text}"));
        }
        // iptables-save prints kube-proxy's 0.3333333333 differently, but it parses to the same value.
        assert_eq!(parse_probability("0.33333333349"), Some(scaled_probability(1, 3)));
    }

    #[test]
    fn sanitizes_and_truncates_comments() {
        let rule = Rule::commented("a\"\n-A INPUT -j DROP \\ $(x) 'é");
        assert_eq!(rule.to_string().lines().count(), 1);
        assert_eq!(rule.to_string().matches('"').count(), 2);
        assert_eq!(Rule::commented(&"x".repeat(999)).comment.unwrap().len(), 255);
    }
}
