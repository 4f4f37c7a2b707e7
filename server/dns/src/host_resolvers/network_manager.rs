//! Decides whether NetworkManager's own list of name servers says anything about the host. Pure.
//!
//! NetworkManager keeps that list current even if it may no longer write `/etc/resolv.conf`. But it also keeps it if the
//! host has never used those name servers, as with `dns=none` or `dns=dnsmasq`. The list therefore counts only if it
//! agreed with the host's file when that was saved.

use super::resolv_conf::{NETWORK_MANAGER, ResolvConf};
use super::{HostFiles, has_line, parse, recorded};

/// Starts the comment in the installed `/etc/resolv.conf` that lists the name servers on which both agreed.
const FOLLOWED_COMMENT: &str = "# Fairlead follows NetworkManager while the original lists:";
const IGNORED_COMMENT: &str = "# The original does not list NetworkManager's name servers.";

/// What NetworkManager's list means for the upstreams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NetworkManagerList {
    /// It replaces the original name servers.
    Followed,
    /// It has no effect.
    Ignored,
    /// It comes after the original name servers. Releases up to 0.5.0 followed it without a comparison, so on their hosts
    /// either may be the only ones that work.
    Undecided,
}

impl NetworkManagerList {
    /// Compares the list in `files` with the `original` resolv.conf.
    #[must_use]
    pub fn observe(files: &HostFiles, original: &ResolvConf) -> Self {
        let managed = parse(files.network_manager.as_deref()).servers;
        let agrees = is_author(original) && !managed.is_empty() && managed == original.servers;
        if agrees { Self::Followed } else { Self::Ignored }
    }

    /// Returns the decision that the installed `/etc/resolv.conf` records.
    #[must_use]
    pub fn recorded(files: &HostFiles) -> Self {
        let original = files.effective_original();
        if !files.is_resolv_conf_installed() || !is_author(&original) {
            return Self::Ignored;
        }
        let installed = files.resolv_conf.as_deref();
        match recorded(installed.unwrap_or_default(), FOLLOWED_COMMENT) {
            Some(agreed) if agreed == original.servers => Self::Followed,
            // The administrator has given the saved file other name servers.
            Some(_) => Self::Ignored,
            None if has_line(installed, IGNORED_COMMENT) => Self::Ignored,
            None => Self::Undecided,
        }
    }

    /// Returns the comment that records this decision, if the `original` resolv.conf needs one.
    #[must_use]
    pub fn comment(self, original: &ResolvConf) -> Option<String> {
        let servers: Vec<String> = original.servers.iter().map(ToString::to_string).collect();
        match self {
            Self::Followed => Some(format!("{FOLLOWED_COMMENT} {}", servers.join(" "))),
            Self::Ignored if is_author(original) => Some(IGNORED_COMMENT.to_owned()),
            Self::Ignored | Self::Undecided => None,
        }
    }
}

/// Returns whether NetworkManager has written the file, at least at some time.
fn is_author(original: &ResolvConf) -> bool {
    original.manager == Some(NETWORK_MANAGER)
}
