//! Remembers the reverse names that the upstreams have given to the addresses of endpoints.
//!
//! Such a name hides the endpoint's own. Without this memory, the address would change its name whenever the upstreams
//! fail.

use crate::answer::Answer;
use crate::forward::Resolved;
use fairlead_proto::lock::MutexExt as _;
use hickory_proto::op::ResponseCode;
use hickory_proto::rr::Name;
use std::collections::HashMap;
use std::sync::Mutex;

/// Maximum number of addresses whose names are remembered.
const MAX_ADDRESSES: usize = 4096;
/// An answer with more records is not remembered.
const MAX_RECORDS: usize = 8;

/// The upstreams' last answer to each PTR query for which they had records.
#[derive(Default)]
pub(super) struct SiteNames {
    answers: Mutex<HashMap<Name, Answer>>,
}

impl SiteNames {
    /// Takes the upstreams' verdict on `name`, or `None` if they failed. Returns the verdict that counts.
    pub fn update(&self, name: &Name, verdict: Option<Resolved>) -> Option<Resolved> {
        let mut answers = self.answers.locked();
        let Some(resolved) = verdict else {
            let answer = answers.get(name)?.clone();
            return Some(Resolved { answer, authentic_data: false });
        };

        answers.remove(name);
        let records = &resolved.answer.answers;
        if resolved.answer.code == ResponseCode::NoError && (1..=MAX_RECORDS).contains(&records.len()) {
            // Any entry may make room. Its address gets a new one at its next look-up.
            if answers.len() >= MAX_ADDRESSES
                && let Some(evicted) = answers.keys().next().cloned()
            {
                answers.remove(&evicted);
            }
            let mut answer = Answer { answers: records.clone(), ..Answer::from_code(ResponseCode::NoError) };
            answer.forbid_caching();
            answers.insert(name.clone(), answer);
        }
        Some(resolved)
    }
}
