//! The tasks that send greetings and store changed addresses in Raft's membership.

use crate::raft::Consensus;
use crate::raft::peers::greeting::Responses;
use crate::raft::recovery::rollback::RollbackDetector;
use crate::runtime::beat;
use fairlead_proto::lock::MutexExt as _;
use std::time::Duration;
use tokio::time::Instant;

/// Pause between rounds of greetings.
const GREETING_INTERVAL: Duration = Duration::from_secs(1);
/// How often the leader looks for addresses that Raft's membership lacks.
const STORE_INTERVAL: Duration = Duration::from_millis(250);
/// How long a change of this member's address may take before an alarm is raised.
const ADDRESS_ALARM_DELAY: Duration = Duration::from_secs(10);

impl Consensus {
    /// Greets the other members and acts on their responses, until this member stops.
    pub(in crate::raft) async fn run_greetings(self, mut detector: RollbackDetector) {
        tokio::select! {
            biased;
            () = self.inner.cancel.cancelled() => {}
            failure = self.greet_repeatedly(&mut detector) => drop(self.inner.failure.send_replace(Some(failure))),
            () = self.store_addresses_repeatedly() => {}
        }
        // Keep what the others have reported since the last round. Storage reports a failure itself.
        let _ = detector.save(false).await;
    }

    /// Returns only if this member must stop, with the reason.
    async fn greet_repeatedly(&self, detector: &mut RollbackDetector) -> String {
        let (greeter, started_at) = (&self.inner.greeter, Instant::now());
        loop {
            let responses = match greeter.greet_all().await {
                Ok(responses) => responses,
                Err(failure) => return failure,
            };
            if let Err(error) = detector.check(self, &responses).await {
                return error.to_string();
            }
            greeter.learn_addresses(&responses).await;
            if started_at.elapsed() >= ADDRESS_ALARM_DELAY {
                greeter.alarms.set("address", self.describe_unused_address(&responses));
            }
            beat::sleep(GREETING_INTERVAL).await;
        }
    }

    async fn store_addresses_repeatedly(&self) {
        loop {
            beat::sleep(STORE_INTERVAL).await;
            let moved = self.inner.greeter.addresses.locked().moved();
            if !moved.is_empty() && self.is_leader() {
                match self.set_member_addresses(moved).await {
                    Ok(()) => tracing::info!("stored the changed peer addresses"),
                    Err(error) => tracing::debug!(%error, "failed to store the changed peer addresses; retrying"),
                }
            }
        }
    }

    /// Explains why Raft's membership lacks the address that this member advertises, if it does.
    fn describe_unused_address(&self, responses: &Responses) -> Option<String> {
        let (name, advertised) = (&self.inner.name, &self.inner.greeter.advertised);
        let members = self.raft_members();
        let stored = &members.get(&self.inner.id).filter(|own| own.peer_address != *advertised)?.peer_address;
        let refusal = responses.iter().find(|(_, response)| !response.address_error.is_empty());
        let reason = match refusal {
            Some((id, response)) => {
                let other = members.get(id).map_or("a member", |member| member.name.as_str());
                format!("{other} reports that {}; check --advertise-peer and --listen-peer", response.address_error)
            }
            None if responses.is_empty() => "no other member responds; upgrade them if they run an older version, or \
                 list their addresses in --initial-cluster if they have moved too"
                .to_owned(),
            None => "the change needs a quorum, and a leader that does not run an older version".to_owned(),
        };
        Some(format!("{name} advertises the peer address {advertised}, but the cluster still has {stored}: {reason}"))
    }
}
