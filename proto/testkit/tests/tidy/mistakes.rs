//! Known mistakes in systems of this kind, and the tests that would catch each one here. A test checks that every row of
//! the table has tests and that they exist.
//!
//! | # | Mistake | Consequence |
//! |---|---|---|
//! | 1 | apply does not deduplicate by request ID | a retry creates or allocates twice |
//! | 2 | a write that timed out is resent as a new request | a lost update |
//! | 3 | a read is not confirmed by a quorum | a deposed leader returns stale data |
//! | 4 | a read joins a ReadIndex round that started before it | occasional stale reads |
//! | 5 | reads are served before the term's first entry is committed | stale reads after an election |
//! | 6 | a read does not wait until its read index is applied | a follower returns stale data |
//! | 7 | reads rely on a lease, and a clock is wrong | stale reads |
//! | 8 | the revision is not a function of the log | revisions differ between members or go backwards |
//! | 9 | the snapshot omits the revision | the revision resets after a snapshot is installed |
//! | 10 | the snapshot omits the allocation pools | an address is allocated twice |
//! | 11 | request IDs are omitted from the snapshot, or expire by wall clock | a retry is executed twice |
//! | 12 | an allocation and its object are in separate entries | an address leaks or is allocated twice |
//! | 13 | apply reads the clock, or generates random numbers or IDs | members diverge |
//! | 14 | apply iterates over unordered maps | members diverge |
//! | 15 | members on different versions apply different rules | members diverge |
//! | 16 | apply panics on bad input | every member enters a crash loop |
//! | 17 | followers or readers decide that a lease has expired | members diverge |
//! | 18 | a new leader expires every lease | all endpoints flap |
//! | 19 | the start of a watch races with a write | an event is lost or duplicated |
//! | 20 | a watch continues across a snapshot installation | events are lost |
//! | 21 | a watch resumes on a lagging server | the watch goes back in time |
//! | 22 | a bookmark overtakes events | the events are lost when the watch resumes |
//! | 23 | the events of one revision are delivered partially | a client acts on half a change |
//! | 24 | a slow watcher blocks the server, or has an unbounded buffer | a stall, or memory exhaustion |
//! | 25 | a wake-up is lost | the last write is not delivered until the next one |
//! | 26 | a write is acknowledged before it is synced | a crash loses the write |
//! | 27 | a disk error is ignored | a write is silently lost |
//! | 28 | a member ID is reused, or a wiped member rejoins as if it had its data | two leaders |
//! | 29 | a controller keeps running after losing leadership | it acts on stale state |
//! | 30 | a timeout is reported as a failure | a write that succeeded is repeated |

/// For each row number, the tests that cover it, as (file, test name).
const SHOWN_BY: &[(usize, &[(&str, &str)])] = &[
    (
        1,
        &[
            ("server/tests/it/three_servers.rs", "a_retry_is_executed_once_whichever_member_takes_it"),
            ("server/src/machine/tests/requests.rs", "a_retry_gets_the_first_outcome_and_the_object_as_it_is"),
        ],
    ),
    (
        2,
        &[
            ("cli/tests/it/client.rs", "a_write_is_sent_again_elsewhere_with_the_same_request_id"),
            (
                "server/tests/it/three_servers.rs",
                "updates_through_members_in_turn_are_all_made_although_a_member_may_lag",
            ),
        ],
    ),
    (3, &[("cli/tests/it/servers.rs", "a_leader_that_slept_through_an_election_answers_nothing_old")]),
    (
        4,
        &[
            ("server/src/raft/read.rs", "who_asks_after_a_round_was_sent_gets_the_next_one"),
            ("server/tests/it/three_servers.rs", "a_read_after_an_acknowledged_write_sees_it_on_every_member"),
        ],
    ),
    (5, &[("cli/tests/it/servers.rs", "a_leader_that_slept_through_an_election_answers_nothing_old")]),
    (6, &[("server/tests/it/three_servers.rs", "a_read_after_an_acknowledged_write_sees_it_on_every_member")]),
    (7, &[("proto/testkit/tests/tidy/sources.rs", "no_read_trusts_a_clock")]),
    (8, &[("server/src/machine/tests/random.rs", "every_law_holds_after_every_command")]),
    (9, &[("server/src/storage/tests/snapshots.rs", "an_installed_snapshot_is_the_state_also_after_a_restart")]),
    (10, &[("server/src/storage/tests/snapshots.rs", "a_snapshot_is_of_one_moment_and_holds_everything")]),
    (
        11,
        &[
            ("server/src/storage/tests/snapshots.rs", "a_snapshot_is_of_one_moment_and_holds_everything"),
            ("server/src/machine/tests/requests.rs", "outcomes_beyond_the_bound_are_unknown_never_executed_twice"),
        ],
    ),
    (
        12,
        &[
            (
                "server/src/storage/tests/crash.rs",
                "a_crash_at_any_moment_leaves_a_prefix_with_all_that_was_acknowledged",
            ),
            ("cli/tests/it/servers.rs", "an_address_is_taken_once_and_freed_at_once"),
        ],
    ),
    (13, &[("proto/testkit/tests/tidy/sources.rs", "pure_rooms_are_pure")]),
    (14, &[("proto/testkit/tests/tidy/sources.rs", "pure_rooms_are_pure")]),
    (
        15,
        &[
            ("server/src/machine/version.rs", "a_newer_command_is_refused_until_the_version_has_risen"),
            ("server/src/raft/tests.rs", "the_machine_version_rises_when_the_last_member_is_new"),
            ("server/src/raft/tests.rs", "a_member_whose_state_differs_is_stopped_and_does_not_start_again"),
        ],
    ),
    (
        16,
        &[
            ("server/src/machine/tests/random.rs", "every_law_holds_after_every_command"),
            ("server/src/machine/tests/requests.rs", "what_is_no_command_is_refused"),
        ],
    ),
    (17, &[("server/src/machine/tests/nodes.rs", "only_the_observed_lease_expires")]),
    (18, &[("server/src/controller/lease.rs", "a_new_leader_gives_every_node_a_fresh_grace")]),
    (19, &[("server/src/watch/stream.rs", "any_start_gives_every_later_event_once_while_writes_go_on")]),
    (20, &[("server/src/watch/stream.rs", "a_state_that_came_without_the_events_between_ends_the_watch")]),
    (
        21,
        &[
            ("cli/tests/it/client.rs", "a_watch_goes_on_at_another_server"),
            ("server/tests/it/three_servers.rs", "a_watch_from_a_revision_that_is_not_reached_waits_for_it"),
        ],
    ),
    (22, &[("server/src/watch/stream.rs", "bookmarks_come_after_what_they_cover_and_the_last_write_wakes")]),
    (23, &[("server/src/sync/delta.rs", "any_cut_and_any_coalescing_give_the_full_view")]),
    (24, &[("server/src/watch/stream.rs", "who_reads_nothing_holds_up_nobody_and_is_told_to_list_anew")]),
    (25, &[("server/src/watch/stream.rs", "bookmarks_come_after_what_they_cover_and_the_last_write_wakes")]),
    (
        26,
        &[
            (
                "server/src/storage/tests/crash.rs",
                "a_crash_at_any_moment_leaves_a_prefix_with_all_that_was_acknowledged",
            ),
            ("server/tests/it/three_servers.rs", "all_are_killed_at_once_and_everything_acknowledged_is_there"),
        ],
    ),
    (
        27,
        &[
            ("server/src/storage/tests/logs.rs", "a_broken_disk_is_final"),
            ("server/src/raft/tests.rs", "a_broken_disk_stops_the_member_and_no_write_is_acknowledged"),
        ],
    ),
    (
        28,
        &[
            ("server/src/machine/members.rs", "an_id_is_given_once_and_a_name_to_one_at_a_time"),
            ("server/tests/it/three_servers.rs", "a_member_that_lost_its_disk_gets_everything_back_before_it_votes"),
            ("cli/tests/it/members.rs", "a_server_joins_reads_votes_and_leaves_for_good"),
        ],
    ),
    (29, &[("server/src/machine/tests/nodes.rs", "only_the_observed_lease_expires")]),
    (
        30,
        &[
            ("cli/tests/it/client.rs", "an_outcome_that_nobody_knows_ends_with_three"),
            ("server/src/raft/tests.rs", "only_what_was_never_sent_is_certainly_not_proposed"),
        ],
    ),
];

#[test]
fn every_mistake_has_existing_tests() {
    let top = crate::root();
    let own = std::fs::read_to_string(top.join("proto/testkit/tests/tidy/mistakes.rs")).unwrap();
    let listed = own.lines().filter(|line| line.starts_with("//! | ") && !line.starts_with("//! | #")).count();
    let numbers: Vec<usize> = SHOWN_BY.iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, (1..=listed).collect::<Vec<_>>());
    let mut absent = Vec::new();
    for (number, tests) in SHOWN_BY {
        assert!(!tests.is_empty(), "{number} has no test");
        for (file, name) in *tests {
            let text = std::fs::read_to_string(top.join(file)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
            let declares = |line: &str| line.contains(&format!("fn {name}("));
            let at = lines.iter().position(|line| declares(line));
            let is_test = at.is_some_and(|at| lines[at.saturating_sub(3)..at].iter().any(|line| line.contains("test")));
            if !is_test {
                absent.push(format!("{number}: {file} has no test {name}"));
            }
        }
    }
    assert!(absent.is_empty(), "{absent:#?}");
}
