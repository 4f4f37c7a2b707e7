//! Looks up a name at the agent's own DNS listener, through the address that clients use.

use super::{resolved, unresolved};
use crate::diagnostics::connectivity::dial::exchange_dns;
use crate::diagnostics::connectivity::dns::{self, Kind, Record, Reply};
use crate::kernel::linux::EventLoop;
use fairlead_proto::v1::{LookupOutcome, LookupResolver, NameLookup};
use hickory_proto::op::Message;
use hickory_proto::rr::rdata::opt::{EdnsCode, EdnsOption};
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::time::Duration;

/// The EDNS option that carries an Extended DNS Error (RFC 8914).
const EXTENDED_ERROR_OPTION: u16 = 15;
/// The extended errors "Stale Answer" and "Stale NXDOMAIN Answer".
const STALE_ERRORS: [u16; 2] = [3, 19];
/// The response codes NOERROR and NXDOMAIN.
const CONCLUSIVE_CODES: [u8; 2] = [0, 3];

/// A reply and whether it is marked stale, or the reason why there was no reply.
type QueryResult = Result<(Reply, bool), String>;

/// Queries `address` for the A and AAAA records of `name`. Blocks for up to `time_limit`.
pub(super) fn look_up(address: SocketAddr, name: &str, namespace: Option<&Path>, time_limit: Duration) -> NameLookup {
    let query_both = async || {
        let query = |kind| exchange_dns(address, name, kind, time_limit, decode);
        let (v4, v6) = futures::future::join(query(Kind::A), query(Kind::Aaaa)).await;
        [v4, v6]
    };
    match EventLoop::new("look-up", namespace).block_on(query_both) {
        Ok(results) => combine(name, &results),
        Err(error) => unresolved(LookupResolver::NodeLocal, name, LookupOutcome::NotExamined, &error.to_string()),
    }
}

fn decode(id: u16, bytes: &[u8]) -> Option<(Reply, bool)> {
    let reply = dns::reply(id, bytes)?;
    let message = Message::from_vec(bytes).ok()?;
    let option = message.edns.as_ref().and_then(|edns| edns.options().get(EdnsCode::Unknown(EXTENDED_ERROR_OPTION)));
    let stale = match option {
        Some(EdnsOption::Unknown(_, data)) => {
            data.first_chunk().is_some_and(|code| STALE_ERRORS.contains(&u16::from_be_bytes(*code)))
        }
        _ => false,
    };
    Some((reply, stale))
}

/// Merges the results of the two queries. As with `getaddrinfo`, addresses of one family are a success.
fn combine(name: &str, results: &[QueryResult]) -> NameLookup {
    let replies = || results.iter().flatten().map(|(reply, _)| reply);
    let to_address = |record: &Record| match record {
        Record::Address(address) => Some(*address),
        _ => None,
    };
    let addresses: Vec<IpAddr> = replies().flat_map(|reply| &reply.records).filter_map(to_address).collect();
    let failure = |outcome, message: &str| unresolved(LookupResolver::NodeLocal, name, outcome, message);
    let lookup = if !addresses.is_empty() {
        resolved(LookupResolver::NodeLocal, name, addresses)
    } else if let Some(reply) = replies().find(|reply| !CONCLUSIVE_CODES.contains(&reply.code)) {
        failure(LookupOutcome::Failed, &reply.code_name())
    } else if let Some(error) = results.iter().find_map(|result| result.as_ref().err()) {
        failure(LookupOutcome::NoResponse, error)
    } else if replies().all(|reply| reply.code == 0) {
        failure(LookupOutcome::NoAddress, "no A or AAAA record")
    } else {
        failure(LookupOutcome::NoAddress, "NXDOMAIN")
    };
    NameLookup {
        stale: results.iter().flatten().any(|(_, stale)| *stale),
        truncated: replies().any(|reply| reply.truncated),
        ..lookup
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(code: u8, addresses: &[&str]) -> (Reply, bool) {
        let records = addresses.iter().map(|text| Record::Address(text.parse().unwrap())).collect();
        (Reply { code, truncated: false, records }, false)
    }

    #[test]
    fn combines_both_families() {
        let outcome = |v4: QueryResult, v6: QueryResult| combine("web", &[v4, v6]).outcome();
        let both = combine("web", &[Ok(reply(0, &["10.96.0.10"])), Ok(reply(0, &["fd00::a"]))]);
        assert_eq!(both.addresses, ["10.96.0.10", "fd00::a"]);
        assert_eq!(outcome(Ok(reply(0, &["10.96.0.10"])), Ok(reply(2, &[]))), LookupOutcome::Resolved);
        assert_eq!(outcome(Ok(reply(3, &[])), Ok(reply(3, &[]))), LookupOutcome::NoAddress);
        assert_eq!(outcome(Ok(reply(2, &[])), Ok(reply(0, &[]))), LookupOutcome::Failed);
        assert_eq!(outcome(Err("no reply".into()), Ok(reply(0, &[]))), LookupOutcome::NoResponse);
    }

    #[test]
    fn recognizes_stale_answers() {
        let is_stale = |extended_error: u8| {
            let mut bytes = vec![0, 9, 0x84, 0, 0, 0, 0, 0, 0, 0, 0, 1];
            bytes.extend([0, 0, 41, 4, 0, 0, 0, 0, 0, 0, 6, 0, 15, 0, 2, 0, extended_error]);
            decode(9, &bytes).unwrap().1
        };
        assert_eq!([3, 19, 22].map(is_stale), [true, true, false]);
    }
}
