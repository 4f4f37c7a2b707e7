//! Lists the open TCP connections that are about to be reset. Uses the calling thread's network namespace.

use super::filter::Filter;
use super::table::{Entry, Table};
use crate::plan::Family;
use crate::plan::flows::Flow;
use crate::plan::host::DNS_ADDRESS;
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;

/// What a reset needs to know of a connection. Unlike an [`Entry`], it outlives the dump.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct OpenConnection {
    pub(crate) client: SocketAddr,
    /// The frontend and the endpoint.
    pub(crate) flow: Flow,
    /// The client's address as the endpoint sees it.
    pub(super) reply_destination: SocketAddr,
    /// The ID of the conntrack entry.
    pub(super) id: [u8; 4],
    /// Whether Fairlead's rules have marked it.
    is_admitted: bool,
    /// Whether the client has not completed the handshake. That of a half-open probe stays so for a minute.
    pub(crate) is_in_handshake: bool,
}

impl OpenConnection {
    pub(super) fn new(entry: &Entry<'_>) -> Self {
        let id = entry.id.try_into().unwrap_or_default();
        Self {
            client: entry.source,
            flow: entry.flow,
            reply_destination: entry.reply_destination,
            id,
            is_admitted: entry.is_admitted,
            is_in_handshake: entry.is_in_handshake,
        }
    }

    pub(super) fn family(&self) -> Family {
        Family::from_ip(self.client.ip())
    }

    /// Returns whether Fairlead has chosen its endpoint. It also marks the connections to a pod's own address.
    pub(crate) fn is_to_service(&self) -> bool {
        // Node-local DNS has rules of its own, and closes its connections itself.
        self.is_admitted && self.is_translated() && self.flow.destination.ip() != DNS_ADDRESS
    }

    fn is_translated(&self) -> bool {
        self.flow.answered_from != self.flow.destination
    }
}

/// Returns the connections for which `is_selected` returns `true`.
///
/// # Errors
/// The conntrack table cannot be read.
pub(crate) fn list_open(
    families: &[Family],
    is_selected: impl Fn(&OpenConnection) -> bool,
) -> io::Result<Vec<OpenConnection>> {
    let mut connections = Vec::new();
    for family in families {
        let is_listed = |entry: &Entry<'_>| is_selected(&OpenConnection::new(entry));
        connections.extend(list(*family, Filter::tcp(), is_listed)?);
    }
    Ok(connections)
}

/// Returns the connections that were translated to one of `endpoints`.
///
/// # Errors
/// The conntrack table cannot be read.
pub(crate) fn list_translated_to(endpoints: &BTreeSet<SocketAddr>) -> io::Result<Vec<OpenConnection>> {
    let is_listed =
        |entry: &Entry<'_>| endpoints.contains(&entry.flow.answered_from) && OpenConnection::new(entry).is_translated();
    let families: BTreeSet<Family> = endpoints.iter().map(|endpoint| Family::from_ip(endpoint.ip())).collect();
    let mut connections = Vec::new();
    for family in families {
        let in_family = endpoints.iter().copied().filter(|endpoint| Family::from_ip(endpoint.ip()) == family);
        connections.extend(list(family, Filter::tcp_answered_by(in_family), is_listed)?);
    }
    Ok(connections)
}

fn list(family: Family, filter: Filter, is_listed: impl Fn(&Entry<'_>) -> bool) -> io::Result<Vec<OpenConnection>> {
    let mut table = Table::open()?;
    let mut connections = Vec::new();
    // A dump walks all buckets, even if they are empty.
    if table.count()? == 0 {
        return Ok(connections);
    }
    table.delete_where(family, filter, |entries, _| {
        let listed = entries.iter().filter(|entry| entry.is_open && is_listed(entry));
        connections.extend(listed.map(OpenConnection::new));
        Ok(0)
    })?;
    Ok(connections)
}
