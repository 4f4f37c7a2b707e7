//! Looks up names with `getaddrinfo`, as the host's programs do.
//!
//! The call cannot be cancelled, so each look-up runs on its own thread, which may outlive the time limit.

use super::{resolved, unresolved};
use fairlead_proto::v1::{LookupOutcome, LookupResolver, NameLookup};
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::sync::mpsc;
use std::time::Instant;
use tokio::sync::Semaphore;

/// Limits the number of threads that wait for the host's resolver.
static THREADS: Semaphore = Semaphore::const_new(8);
/// How glibc and musl word `EAI_NONAME` and `EAI_NODATA`. The standard library does not expose the code.
const NO_ADDRESS_MESSAGES: [&str; 4] =
    ["Name or service not known", "No address associated", "Name does not resolve", "Name has no usable address"];

/// Returns whether an error of the host's resolver says that the name has no address, and not that the look-up failed.
#[must_use]
pub fn is_missing_name(error: &io::Error) -> bool {
    NO_ADDRESS_MESSAGES.iter().any(|message| error.to_string().contains(message))
}

/// Looks up `name`, unless `deadline` has passed. Returns `None` if there is no result by then.
pub(super) fn look_up_until(name: &str, deadline: Instant) -> Option<NameLookup> {
    let lookup = (Instant::now() < deadline).then(|| PendingLookup::start(name.to_owned()).wait(deadline))?;
    let has_result = !matches!(lookup.outcome(), LookupOutcome::NoResponse | LookupOutcome::NotExamined);
    has_result.then_some(lookup)
}

/// Returns the addresses that `name` resolves to by `deadline`.
pub(super) fn addresses_of(name: &str, deadline: Instant) -> Vec<String> {
    look_up_until(name, deadline).unwrap_or_default().addresses
}

/// A look-up in progress.
pub(super) struct PendingLookup {
    name: String,
    /// The receiver of the result, or the reason why the look-up did not start.
    result: Result<mpsc::Receiver<io::Result<Vec<IpAddr>>>, String>,
}

impl PendingLookup {
    /// Starts to look up `name`.
    pub(super) fn start(name: String) -> Self {
        Self::start_with(name, &THREADS, |name| Ok((name, 0).to_socket_addrs()?.map(|address| address.ip()).collect()))
    }

    fn start_with(
        name: String,
        threads: &'static Semaphore,
        look_up: impl FnOnce(&str) -> io::Result<Vec<IpAddr>> + Send + 'static,
    ) -> Self {
        let Ok(permit) = threads.try_acquire() else {
            return Self { name, result: Err("too many earlier look-ups are still waiting for it".to_owned()) };
        };
        let (sender, receiver) = mpsc::channel();
        let thread_name = name.clone();
        let spawned = std::thread::Builder::new().name("getaddrinfo".to_owned()).spawn(move || {
            let result = look_up(&thread_name);
            drop(permit);
            let _ = sender.send(result);
        });
        Self { name, result: spawned.map(|_| receiver).map_err(|error| format!("failed to start a thread: {error}")) }
    }

    /// Waits for the result until `deadline`.
    pub(super) fn wait(self, deadline: Instant) -> NameLookup {
        let failure = |outcome, message: &str| unresolved(LookupResolver::Host, &self.name, outcome, message);
        let receiver = match &self.result {
            Ok(receiver) => receiver,
            Err(reason) => return failure(LookupOutcome::NotExamined, reason),
        };
        match receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok(Ok(addresses)) => resolved(LookupResolver::Host, &self.name, addresses),
            Ok(Err(error)) => {
                let text = error.to_string();
                let text = text.trim_start_matches("failed to lookup address information: ");
                failure(if is_missing_name(&error) { LookupOutcome::NoAddress } else { LookupOutcome::Failed }, text)
            }
            Err(_) => failure(LookupOutcome::NoResponse, "the look-up timed out"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn hung_lookup_times_out_and_keeps_its_thread() {
        static ONE_THREAD: Semaphore = Semaphore::const_new(1);
        let (release, released) = mpsc::channel::<()>();
        let hung = PendingLookup::start_with("a".into(), &ONE_THREAD, move |_| {
            let _ = released.recv();
            Ok(Vec::new())
        });
        assert_eq!(hung.wait(Instant::now()).outcome(), LookupOutcome::NoResponse);
        let rejected = PendingLookup::start_with("b".into(), &ONE_THREAD, |_| Ok(Vec::new()));
        assert_eq!(rejected.wait(Instant::now()).outcome(), LookupOutcome::NotExamined);
        drop(release);
    }

    #[test]
    fn distinguishes_missing_name_from_resolver_failure() {
        let outcome = |message: &'static str| {
            let lookup = PendingLookup::start_with("a".into(), &THREADS, move |_| Err(io::Error::other(message)));
            lookup.wait(Instant::now() + Duration::from_secs(60)).outcome()
        };
        assert_eq!(outcome("Name or service not known"), LookupOutcome::NoAddress);
        assert_eq!(outcome("Temporary failure in name resolution"), LookupOutcome::Failed);
    }
}
