//! Queries and answers as values.

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::{Name, RData, Record, RecordType};
use std::net::IpAddr;

/// The schema version published in the TXT record of `dns-version.<zone>`.
pub const SCHEMA_VERSION: &str = "1.1.0";
/// Maximum number of A, AAAA or SRV records in an answer, and of glue records.
pub const MAX_RECORDS: usize = 4096;

/// A DNS query.
#[derive(Clone, Debug)]
pub struct Query {
    /// The queried name. Its case is preserved in the answer.
    pub name: Name,
    /// The queried record type.
    pub kind: RecordType,
    /// The offset by which record sets are rotated, modulo their length. It is set to the message ID, which balances
    /// clients that always use the first record.
    pub turn: usize,
    /// The local address that received the query, used as the name server's address.
    pub server: Option<IpAddr>,
}

/// The response code and record sections of a DNS response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The response code. `Refused` if the server is not authoritative for the name.
    pub code: ResponseCode,
    /// The answer section.
    pub answers: Vec<Record>,
    /// The authority section, which holds the SOA of a negative answer.
    pub authority: Vec<Record>,
    /// The additional section, which holds the addresses of the names in the answers.
    pub additionals: Vec<Record>,
}

impl Answer {
    /// Creates an answer with a response code and no records.
    #[must_use]
    pub fn from_code(code: ResponseCode) -> Self {
        Self { code, answers: Vec::new(), authority: Vec::new(), additionals: Vec::new() }
    }

    pub(crate) fn sections(&self) -> [&[Record]; 3] {
        [&self.answers, &self.authority, &self.additionals]
    }

    pub(crate) fn sections_mut(&mut self) -> [&mut Vec<Record>; 3] {
        [&mut self.answers, &mut self.authority, &mut self.additionals]
    }

    /// Prevents caching by setting every TTL, including the SOA's negative-caching TTL, to 0.
    pub fn forbid_caching(&mut self) {
        for record in self.sections_mut().into_iter().flatten() {
            record.ttl = 0;
            if let RData::SOA(soa) = &mut record.data {
                soa.minimum = 0;
            }
        }
    }
}
