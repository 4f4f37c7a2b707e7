//! Compares the host's real look-ups before and after a change.

use fairlead_agent::diagnostics::is_missing_name;
use futures::future::join_all;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::time::Duration;

/// A name that exists wherever there is internet access (RFC 2606). Its addresses change, so they are not compared.
const PUBLIC_NAME: &str = "example.com.";
/// Time limit for a look-up before the change. One that takes longer proves nothing.
const TIME_BEFORE: Duration = Duration::from_secs(6);
/// Time limit afterwards, when the name may pass more search domains.
const TIME_AFTER: Duration = Duration::from_secs(12);
/// How often a look-up must be worse. A daemon may need a moment to notice the change.
const ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// What `getaddrinfo` gave for a name.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Outcome {
    Found(BTreeSet<IpAddr>),
    Missing,
    Failed(String),
}

impl fmt::Display for Outcome {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Found(addresses) => write!(formatter, "{}", super::render::join(&Vec::from_iter(addresses))),
            Self::Missing => write!(formatter, "does not exist"),
            Self::Failed(reason) => write!(formatter, "fails ({reason})"),
        }
    }
}

/// The results of the look-ups that worked before a change.
pub struct Baseline(BTreeMap<String, Outcome>);

impl Baseline {
    /// Looks up `names`, the host's `domains`, and names that every host has an answer for.
    pub async fn record(names: Vec<String>, domains: &[String]) -> Self {
        // No cache has this one, so its answer shows that an upstream was reached.
        let unused = format!("fairlead-{}", uuid::Uuid::new_v4().simple());
        let in_domains = domains.iter().flat_map(|domain| [format!("{domain}."), format!("{unused}.{domain}.")]);
        let general = [PUBLIC_NAME.to_owned(), format!("{unused}.{PUBLIC_NAME}"), unused.clone()];
        let names: BTreeSet<String> =
            names.into_iter().chain(in_domains).chain(general).filter(|name| !name.is_empty()).collect();
        let outcomes = join_all(names.iter().map(|name| look_up(name, TIME_BEFORE))).await;
        Self(names.into_iter().zip(outcomes).filter(|(_, outcome)| !matches!(outcome, Outcome::Failed(_))).collect())
    }

    /// Repeats the look-ups, and describes each that has got worse.
    pub async fn compare(&self) -> Vec<String> {
        let compare = async |(name, before): (&String, &Outcome)| {
            let mut after = look_up(name, TIME_AFTER).await;
            for _ in 1..ATTEMPTS {
                if is_worse(name, before, &after) {
                    tokio::time::sleep(RETRY_PAUSE).await;
                    after = look_up(name, TIME_AFTER).await;
                }
            }
            is_worse(name, before, &after).then(|| format!("{name}: {before} before, {after} afterwards"))
        };
        join_all(self.0.iter().map(compare)).await.into_iter().flatten().collect()
    }
}

/// glibc notices a changed resolv.conf at the next call.
async fn look_up(name: &str, time_limit: Duration) -> Outcome {
    match tokio::time::timeout(time_limit, tokio::net::lookup_host((name, 0))).await {
        Ok(Ok(found)) => Outcome::Found(found.map(|address| address.ip()).collect()),
        Ok(Err(error)) if is_missing_name(&error) => Outcome::Missing,
        Ok(Err(error)) => Outcome::Failed(error.to_string().replace("failed to lookup address information: ", "")),
        Err(_) => Outcome::Failed("timed out".to_owned()),
    }
}

fn is_worse(name: &str, before: &Outcome, after: &Outcome) -> bool {
    match (before, after) {
        (Outcome::Found(before), Outcome::Found(after)) => !name.ends_with(PUBLIC_NAME) && before.is_disjoint(after),
        (Outcome::Found(_), _) | (Outcome::Missing, Outcome::Failed(_)) => true,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lost_failing_and_redirected_names_are_worse() {
        let found = |hosts: &[u8]| Outcome::Found(hosts.iter().map(|host| IpAddr::from([192, 0, 2, *host])).collect());
        let failed = Outcome::Failed(String::new());
        for (name, before, after, expected) in [
            ("db", found(&[1, 2]), found(&[2, 3]), false),
            ("db", found(&[1]), found(&[2]), true),
            (PUBLIC_NAME, found(&[1]), found(&[2]), false),
            (PUBLIC_NAME, found(&[1]), Outcome::Missing, true),
            ("db", Outcome::Missing, failed, true),
            ("db", Outcome::Missing, found(&[1]), false),
        ] {
            assert_eq!(is_worse(name, &before, &after), expected, "{name}: {before}, {after}");
        }
    }
}
