//! The timers of failure detection and failover that depend on each other, and the inequalities between them.
//!
//! A timer belongs here if changing it alone could break another module. One that only sets a cost or a rate stays
//! beside its code. The inequalities at the end are checked at compile time.
//!
//! Servers and agents of different releases run together, so an inequality between the two must also hold with the
//! other side's released value.
//!
//! Only Fairlead's own crates need this module. It is not offered to other programs, and can change in any release.

use std::time::Duration;

/// An agent that keeps waiting for a CPU makes its routine intervals, and its timeouts for servers, this many times
/// as long.
pub const OVERLOAD_FACTOR: u32 = 4;

/// How a node pings other hosts, and when they count as silent or dead.
pub mod hosts {
    use super::Duration;

    /// The shortest interval between probes to a host that responds. It is also how long a reply may take before it is
    /// overdue, and the beat on which the agent's other loops wake.
    pub const WATCH_INTERVAL: Duration = Duration::from_millis(100);
    /// Interval between probes to a host whose reply is overdue, so that packet loss has to hit several in a row.
    pub const OVERDUE_INTERVAL: Duration = Duration::from_millis(50);
    /// A nearby host is *silent* once it has left its probes unanswered for this long. New traffic then avoids it.
    pub const SILENT_AFTER: Duration = Duration::from_millis(240);
    /// It is *dead* after this long, which permits what cannot be undone. That outlasts the pause of a virtual machine
    /// for a snapshot or a migration.
    pub const DEAD_AFTER: Duration = Duration::from_secs(5);
    /// Interval between probes that no failover waits for: to a witness, and to a host that has long been silent.
    pub const SLOW_INTERVAL: Duration = Duration::from_millis(500);
    /// A silent neighbor is probed at a higher rate for this long, within which every successor has had its turn.
    pub const URGENT_PERIOD: Duration = Duration::from_secs(2);
    /// The gateway, or every witness, is lost after this much silence. That moves addresses, so it spans many probes.
    pub const LOST_AFTER: Duration = Duration::from_millis(1_200);
    /// A gateway that has returned proves nothing for this long, because the holder may not have noticed yet.
    pub const GATEWAY_SETTLING: Duration = Duration::from_secs(2);
    /// While there is anything to answer or watch, a longer time between two wake-ups of the announcer means that the
    /// process did not run. The probes of neighbors wake it at least three times as often.
    pub const STALL: Duration = Duration::from_millis(1_500);
}

/// When a successor takes an address from its holder.
pub mod takeover {
    use super::Duration;

    /// The first successor starts to take over when the holder's host is silent. Each further one waits this much longer,
    /// in which the one before it probes and announces.
    pub const STAGGER: Duration = Duration::from_millis(250);
    /// The same for evidence that is gathered less often, so that the successors do not get it at the same time.
    pub const SLOW_STAGGER: Duration = STAGGER.saturating_mul(2);
    /// Patience with a holder whose host responds. It outlasts a restart of the agent, and the 10 s after which the
    /// leader moves the address itself.
    pub const AGENT_SILENCE: Duration = Duration::from_secs(12);
    /// The same for the owner, while another node holds its address. It is shorter because the leader watches only the
    /// owner, and will not step in.
    pub const OWNER_PATIENCE: Duration = Duration::from_secs(2);
    /// Patience with a holder whose host has never responded. Nothing suggests that only its agent is away.
    pub const UNHEARD_SILENCE: Duration = Duration::from_secs(1);
    /// How long servers get to confirm the view, before a holder that is left to them is presumed dead. It leaves time
    /// for one request to time out.
    pub const SERVER_PATIENCE: Duration = Duration::from_secs(3);
}

/// How long an address stays in each state of its ownership.
pub mod ownership {
    use super::Duration;

    /// Wait after each of the three probes of a first use. They take 1 s, where those of RFC 5227 would take 4 to 7 s.
    pub const FIRST_USE_PROBE_WAIT: Duration = Duration::from_millis(333);
    /// Wait after the only probe, if there is other evidence that the address needs a holder. Clients wait meanwhile.
    pub const SINGLE_PROBE_WAIT: Duration = Duration::from_millis(50);
    /// Wait after each of several probes for a holder that may well be there, so that one lost frame does not hide it.
    pub const REPEATED_PROBE_WAIT: Duration = Duration::from_millis(100);
    /// A foreign machine is reported once it has answered for this long. That outlasts the handover of a node of an
    /// earlier release, whose frames have no signature.
    pub const CONFLICT_DELAY: Duration = Duration::from_millis(2_500);
    /// The same for a new address, which no node can be handing over.
    pub const NEW_CONFLICT_DELAY: Duration = Duration::from_millis(500);
    /// How long a former holder answers while it waits for the new owner, which has to program its rules and probe
    /// first.
    pub const HANDOVER_PERIOD: Duration = Duration::from_secs(2);
    /// An address that was found unused needs no further probe for this long. It covers the report to the servers and
    /// the return of their decision.
    pub const PROBE_VALIDITY: Duration = Duration::from_secs(5);
    /// A holder in doubt announces after this long if no server confirms it, because a successor may have come and
    /// gone. It leaves time for a request to confirm the view to time out.
    pub const DOUBT_PERIOD: Duration = Duration::from_secs(3);
    /// A node that has taken over gives the servers' other choice this long to program its rules, probe and show
    /// itself.
    pub const NEW_OWNER_PATIENCE: Duration = Duration::from_millis(1_500);
    /// Interval at which a report about an address is repeated until the view reflects it. Nothing else acknowledges
    /// it.
    pub const REPEAT_REPORT_INTERVAL: Duration = Duration::from_millis(500);
}

/// How an agent tells the servers of a silent host.
pub mod host_monitor {
    use super::Duration;

    /// How long a suspicion is repeated, because it is lost while the servers have no leader.
    pub const REPORT_PERIOD: Duration = Duration::from_secs(15);
    /// The duration of a leader election with the default timeout. The silent host may have run the leader.
    pub const ELECTION_PERIOD: Duration = Duration::from_secs(4);
    /// Interval between the repetitions of a suspicion after [`ELECTION_PERIOD`].
    pub const LATE_REPORT_INTERVAL: Duration = Duration::from_secs(1);
    /// Average time between two repeated suspicions. A server drops those that come more often than every 40 ms.
    pub const REPORT_SPACING: Duration = Duration::from_millis(50);
}

/// When an agent ejects an endpoint that does not answer.
pub mod ejection {
    use super::Duration;

    /// How long the kernel remembers an endpoint that leaves a SYN unanswered.
    pub const UNANSWERED_TIMEOUT: Duration = Duration::from_secs(3);
    /// Longest time between two steps while a SYN is unanswered, so a suspicion is at most this late.
    pub const STEP_INTERVAL: Duration = Duration::from_millis(100);
    /// The same while all is well. The kernel notes the time of each SYN, so it need not be seen before it is overdue.
    pub const CALM_STEP_INTERVAL: Duration = MIN_SUSPICION_DELAY.saturating_add(STEP_INTERVAL);
    /// The same on an overloaded host.
    pub const OVERLOADED_STEP_INTERVAL: Duration = Duration::from_millis(400);
    /// A step that is later than this follows a stall.
    pub const MAX_LATENESS: Duration = Duration::from_millis(500);
    /// An endpoint is suspected once a SYN has been unanswered for twice its round-trip time, and at least this long.
    pub const MIN_SUSPICION_DELAY: Duration = Duration::from_millis(100);
    /// However slow an endpoint has been, it is suspected after this long, while the kernel still remembers the SYN.
    pub const MAX_SUSPICION_DELAY: Duration = Duration::from_secs(2);
    /// Delay from one attempt to connect to a suspect to the next.
    pub const STAGGER: Duration = Duration::from_millis(75);
    /// The last attempt gets twice the round-trip time, and at least this long.
    pub const MIN_RESPONSE_TIME: Duration = Duration::from_millis(225);
}

/// When a path probe counts as failed, and for how long.
pub mod path {
    use super::Duration;

    /// The interval between rounds. Each lane sends one probe per round, so this sets what the probes cost while all
    /// pass.
    pub const ROUND: Duration = Duration::from_secs(1);
    /// A failure is confirmed this long after the first probe was sent. Ejection and other nodes' rules need that long.
    pub const GRACE: Duration = Duration::from_secs(1);
    /// A confirmation asks again who answers for an address, unless that was done within this time. It is less than
    /// [`GRACE`], so the answer that a sample failed with is not the one that confirms it.
    pub const FRESH: Duration = Duration::from_millis(500);
    /// A failure is tested again after this long. It is a little less than the monitor's round, so every round does so.
    pub const RETEST_AFTER: Duration = Duration::from_millis(900);
    /// A failure is forgotten if no test has confirmed it for this long, which leaves time for several tests.
    pub const MAX_UNCONFIRMED: Duration = Duration::from_secs(6);
    /// A report about another node's path is repeated after this long. It is a little less than two of the monitor's
    /// rounds, so every second does so.
    pub const REPEAT_AFTER: Duration = Duration::from_millis(1_900);
    /// Such a report counts for this long unless it is repeated. Observers repeat it every 2 s, so one may be lost.
    pub const REPORT_LIFETIME: Duration = Duration::from_secs(6);
}

/// The agent's end of its stream to a server.
pub mod agent_stream {
    use super::Duration;

    /// Time limit for connecting to a server.
    pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
    /// Interval between the heartbeats of a node that owns addresses, whatever `--renew-seconds` says.
    pub const OWNER_HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
    /// The first delay before an agent connects again. It doubles with each failure.
    pub const MIN_BACKOFF: Duration = Duration::from_millis(100);
    /// The longest delay before an agent connects again.
    pub const MAX_BACKOFF: Duration = Duration::from_secs(3);
    /// The same on an overloaded host that owns no addresses.
    pub const OVERLOADED_MAX_BACKOFF: Duration = Duration::from_secs(6);
    /// How long an agent waits for a server to confirm that its view is current.
    pub const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
    /// How long a leaving agent waits for its traffic to be handed over.
    pub const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);
}

/// The server's end of that stream.
pub mod server_stream {
    use super::Duration;

    /// Interval at which the rate limit allows one more suspicion.
    pub const SUSPICION_INTERVAL: Duration = Duration::from_millis(40);
    /// How long a leaving agent is kept waiting for the other nodes.
    pub const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
    /// A report about an address that has waited this long, as during an election, was not repeated and so no longer
    /// holds.
    pub const ADDRESS_REPORT_LIFETIME: Duration = Duration::from_secs(2);
}

/// The failure detector on the leader.
pub mod leader {
    use super::Duration;

    /// How often leases are evaluated, besides after each suspicion and check.
    pub const TICK_INTERVAL: Duration = Duration::from_millis(250);
    /// A longer gap between two inputs means that the leader itself did not run.
    pub const PAUSE_THRESHOLD: Duration = Duration::from_secs(1);
    /// The shortest window of a check. It holds several probes, so that packet loss does not look like silence.
    pub const MIN_WINDOW: Duration = Duration::from_millis(400);
    /// The window of a check of endpoints. It is longer, because a backend may be slow to accept.
    pub const ENDPOINTS_WINDOW: Duration = Duration::from_secs(1);
    /// The window of the check that finds a host dead. It outlasts the queues of a link that is merely congested.
    pub const DEATH_WINDOW: Duration = Duration::from_secs(2);
    /// Time that a check allows, besides its window, for queries to travel and for observers to reconnect.
    pub const DEADLINE_MARGIN: Duration = Duration::from_millis(600);
    /// An owner of addresses, which sends a heartbeat every second, loses them after this much silence.
    pub const OWNER_SILENCE: Duration = Duration::from_secs(10);
    /// How long agents get to reconnect after the leader was cut off, unless their grace period is shorter. It covers
    /// their longest backoff and a connection attempt that is in flight, twice.
    pub const RECONNECT_TIME: Duration = Duration::from_secs(15);
    /// How long an unresolved suspicion is kept after its last report, and a refuted one is remembered.
    pub const SUSPICION_LIFETIME: Duration = Duration::from_secs(5);
    /// How long the expiry of a dead host may wait for the checks of other hosts, so that the nodes get one change
    /// for all of them. Hosts that die together are suspected within this time of each other.
    pub const BATCH_DELAY: Duration = Duration::from_millis(400);
    /// How long a verdict may be acted on. The other checks that the guard waits for end within this time.
    pub const FINDING_LIFETIME: Duration = Duration::from_millis(1_500);
}

/// Durations cannot be compared or added at compile time, but numbers can.
const fn ms(duration: Duration) -> u128 {
    duration.as_millis()
}

// Takeovers.
const _: () = {
    // One lost probe moves no address: the regular probe and two repeated ones must all go unanswered.
    assert!(ms(hosts::SILENT_AFTER) > ms(hosts::WATCH_INTERVAL) + 2 * ms(hosts::OVERDUE_INTERVAL));
    // A successor has finished probing before the next one starts, so normally only one takes over. A silent host
    // gets one probe, and a holder that does not answer gets four.
    assert!(ms(takeover::STAGGER) > ms(hosts::WATCH_INTERVAL) + ms(ownership::SINGLE_PROBE_WAIT));
    assert!(ms(takeover::SLOW_STAGGER) > 4 * ms(ownership::REPEATED_PROBE_WAIT));
    // A silent host is probed at the higher rate until the last successor has had its turn. That is an unfit third
    // successor, which waits for seven others.
    assert!(ms(hosts::URGENT_PERIOD) > ms(hosts::SILENT_AFTER) + 7 * ms(takeover::STAGGER));
    // The leader moves the address of a silent agent before a successor does.
    let leaders_check = ms(leader::TICK_INTERVAL) + ms(leader::MIN_WINDOW) + ms(leader::DEADLINE_MARGIN);
    assert!(ms(takeover::AGENT_SILENCE) > ms(leader::OWNER_SILENCE) + leaders_check);
    // A node concludes that there are no servers only after a whole request has timed out.
    assert!(ms(takeover::SERVER_PATIENCE) > ms(agent_stream::CONFIRM_TIMEOUT));
    assert!(ms(ownership::DOUBT_PERIOD) > ms(agent_stream::CONFIRM_TIMEOUT));
    // The announcer tells the three rates of probing apart by their intervals.
    assert!(ms(hosts::WATCH_INTERVAL) > ms(hosts::OVERDUE_INTERVAL));
    assert!(ms(hosts::SLOW_INTERVAL) > ms(hosts::WATCH_INTERVAL));
    // One lost probe does not make a node unfit, and that decision falls while it probes at the higher rate.
    assert!(ms(hosts::URGENT_PERIOD) > ms(hosts::LOST_AFTER));
    assert!(ms(hosts::LOST_AFTER) > 2 * ms(hosts::SLOW_INTERVAL));
    // The holder probes a gateway that has returned before a successor draws conclusions from it.
    assert!(ms(hosts::GATEWAY_SETTLING) > 2 * ms(hosts::SLOW_INTERVAL));
    // An announcer that is merely idle never takes itself for stalled.
    assert!(ms(hosts::STALL) >= 3 * ms(hosts::SLOW_INTERVAL));
};

// Ownership.
const _: () = {
    // A former owner that does not sign its frames has stopped answering before it is reported as a foreign machine.
    assert!(ms(ownership::CONFLICT_DELAY) > ms(ownership::HANDOVER_PERIOD));
    // The new owner can finish its longest series of probes while it is waited for.
    assert!(ms(ownership::HANDOVER_PERIOD) > 3 * ms(ownership::FIRST_USE_PROBE_WAIT));
    assert!(ms(ownership::NEW_OWNER_PATIENCE) > 3 * ms(ownership::FIRST_USE_PROBE_WAIT));
    // A report that still holds is repeated before the server discards it.
    assert!(ms(server_stream::ADDRESS_REPORT_LIFETIME) > 2 * ms(ownership::REPEAT_REPORT_INTERVAL));
};

// Suspicions and the leader's checks.
const _: () = {
    // The check that finds a host dead follows the one that finds it unreachable.
    assert!(ms(hosts::DEAD_AFTER) > ms(leader::MIN_WINDOW) + ms(leader::DEADLINE_MARGIN) + ms(leader::DEATH_WINDOW));
    // Repeated suspicions stay within the server's rate limit.
    assert!(ms(host_monitor::REPORT_SPACING) > ms(server_stream::SUSPICION_INTERVAL));
    // A suspicion outlasts an election, and the leader does not forget one that is still being repeated.
    assert!(ms(host_monitor::REPORT_PERIOD) > ms(host_monitor::ELECTION_PERIOD));
    assert!(ms(leader::SUSPICION_LIFETIME) > 2 * ms(host_monitor::LATE_REPORT_INTERVAL));
    // A leader that is merely idle never takes itself for paused.
    assert!(ms(leader::PAUSE_THRESHOLD) > 2 * ms(leader::TICK_INTERVAL));
    // A verdict is still valid when the other checks that the mass failure guard waits for have ended.
    assert!(ms(leader::FINDING_LIFETIME) > ms(leader::MIN_WINDOW) + ms(leader::DEADLINE_MARGIN));
    assert!(ms(leader::FINDING_LIFETIME) > ms(leader::BATCH_DELAY) + ms(leader::PAUSE_THRESHOLD));
    // The rest of a rack is suspected one timeout after its first host, and an agent's tick may be an interval late.
    assert!(ms(leader::BATCH_DELAY) > ms(hosts::WATCH_INTERVAL) + ms(hosts::SILENT_AFTER));
    // An owner that only has to reconnect once keeps its addresses.
    let reconnection = ms(agent_stream::MAX_BACKOFF) + ms(agent_stream::CONNECT_TIMEOUT);
    assert!(ms(leader::OWNER_SILENCE) > ms(agent_stream::OWNER_HEARTBEAT_INTERVAL) + reconnection);
    // After the leader was cut off, every agent gets two attempts.
    assert!(ms(leader::RECONNECT_TIME) >= 2 * reconnection);
    assert!(ms(leader::RECONNECT_TIME) > 2 * ms(agent_stream::OVERLOADED_MAX_BACKOFF));
    // A leaving agent waits for as long as the server may take to hand its traffic over.
    assert!(ms(agent_stream::LEAVE_TIMEOUT) > ms(server_stream::HANDOVER_TIMEOUT));
};

// Ejection and path probes.
const _: () = {
    // The kernel still remembers the SYN when the slowest endpoint is suspected.
    assert!(ms(ejection::UNANSWERED_TIMEOUT) > ms(ejection::MAX_SUSPICION_DELAY) + ms(ejection::STEP_INTERVAL));
    // These are the bounds of a `clamp`, which would panic otherwise.
    assert!(ms(ejection::MAX_SUSPICION_DELAY) >= ms(ejection::MIN_SUSPICION_DELAY));
    // An ordinary step is never taken for a stall.
    assert!(ms(ejection::MAX_LATENESS) > 2 * ms(ejection::STEP_INTERVAL));
    // A dead endpoint nearby is ejected before TCP repeats the client's SYN after a second, and before a path probe
    // blames the node for it. A confirmation makes four attempts.
    let suspicion = ms(ejection::OVERLOADED_STEP_INTERVAL);
    assert!(suspicion >= ms(ejection::CALM_STEP_INTERVAL));
    let confirmation = 3 * ms(ejection::STAGGER) + ms(ejection::MIN_RESPONSE_TIME);
    assert!(1_000 > suspicion + confirmation);
    assert!(ms(path::GRACE) > suspicion + confirmation);
    // A failure is not confirmed with the same answer about the address's holder that caused it.
    assert!(ms(path::GRACE) > ms(path::FRESH));
    // Every round tests a failure again, and it is forgotten only after several have not confirmed it.
    assert!(ms(path::ROUND) > ms(path::RETEST_AFTER));
    assert!(ms(path::MAX_UNCONFIRMED) > 3 * ms(path::ROUND));
    // Every second round repeats a report, and one repetition may be lost.
    assert!(2 * ms(path::ROUND) > ms(path::REPEAT_AFTER));
    assert!(ms(path::REPORT_LIFETIME) > 4 * ms(path::ROUND));
};
