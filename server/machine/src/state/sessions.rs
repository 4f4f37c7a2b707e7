//! Queries about the sessions that deduplicate retried writes.

use super::change::session_record;
use super::{SessionHeader, State};
use fairlead_proto::internal::v1::{Outcome, Session, SessionWrite};
use std::sync::Arc;

impl State {
    /// Returns the storage record of a client's dedupe session, without its writes.
    #[must_use]
    pub fn session(&self, client: &str) -> Option<Session> {
        self.sessions.get(client).map(|header| session_record(client, *header))
    }

    /// Returns the storage record of one cached outcome.
    #[must_use]
    pub fn session_write(&self, client: &str, sequence: u64) -> Option<SessionWrite> {
        let outcome = self.cached_outcome(client, sequence)?;
        Some(SessionWrite { sequence, outcome: Some((**outcome).clone()) })
    }

    /// Returns what applying a request again would respond, if it has been executed and its outcome is still cached.
    #[must_use]
    pub fn repeated_outcome(&self, client: &str, sequence: u64) -> Option<Outcome> {
        let outcome = (**self.cached_outcome(client, sequence)?).clone();
        let object = outcome.key.as_ref().and_then(|key| self.get(&fairlead_proto::model::Key::from_wire(key)));
        Some(crate::Applied { outcome, object, ..crate::Applied::default() }.full_outcome())
    }

    pub(crate) fn session_header(&self, client: &str) -> Option<SessionHeader> {
        self.sessions.get(client).copied()
    }

    pub(crate) fn cached_outcome(&self, client: &str, sequence: u64) -> Option<&Arc<Outcome>> {
        self.session_writes.get(&(client.to_owned(), sequence))
    }

    pub(crate) fn session_count(&self) -> usize {
        self.sessions.size()
    }

    /// Returns the client with the least recently used session.
    pub(crate) fn oldest_session(&self) -> Option<String> {
        self.session_order.first().map(|((_, client), ())| client.clone())
    }

    /// Returns a client's cached outcomes, ordered by sequence number.
    pub(crate) fn cached_outcomes<'a>(&'a self, client: &str) -> impl Iterator<Item = (u64, &'a Arc<Outcome>)> + 'a {
        let client = client.to_owned();
        self.session_writes
            .range((client.clone(), 0)..)
            .take_while(move |((owner, _), _)| *owner == client)
            .map(|((_, sequence), outcome)| (*sequence, outcome))
    }

    pub(crate) fn sessions(&self) -> impl Iterator<Item = (&String, &SessionHeader)> + '_ {
        self.sessions.iter()
    }
}
