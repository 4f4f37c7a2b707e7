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
const COVERING_TESTS: &[(usize, &[(&str, &str)])] = &[
    (
        1,
        &[
            ("server/tests/it/three_servers.rs", "retry_is_deduplicated_across_members"),
            ("server/machine/src/tests/requests.rs", "retry_returns_original_outcome_and_current_object"),
        ],
    ),
    (
        2,
        &[
            ("cli/tests/it/client.rs", "retries_write_on_next_server_with_same_request_id"),
            ("server/tests/it/three_servers.rs", "updates_through_alternating_members_succeed_despite_lag"),
        ],
    ),
    (3, &[("cli/tests/it/servers.rs", "deposed_leader_serves_no_stale_reads")]),
    (
        4,
        &[
            ("server/src/raft/reads/read.rs", "reader_never_joins_round_in_progress"),
            ("server/tests/it/three_servers.rs", "reads_on_every_member_see_acknowledged_writes"),
        ],
    ),
    (5, &[("cli/tests/it/servers.rs", "deposed_leader_serves_no_stale_reads")]),
    (6, &[("server/tests/it/three_servers.rs", "reads_on_every_member_see_acknowledged_writes")]),
    (7, &[("proto/testkit/tests/tidy/sources.rs", "lease_reads_are_not_used")]),
    (8, &[("server/machine/src/fixtures/random.rs", "invariants_hold_after_every_command")]),
    (9, &[("server/src/storage/tests/snapshots.rs", "installed_snapshot_survives_restart")]),
    (10, &[("server/src/storage/tests/snapshots.rs", "snapshot_captures_complete_state_at_one_index")]),
    (
        11,
        &[
            ("server/src/storage/tests/snapshots.rs", "snapshot_captures_complete_state_at_one_index"),
            ("server/machine/src/tests/requests.rs", "retry_of_evicted_write_has_unknown_outcome"),
        ],
    ),
    (
        12,
        &[
            ("server/src/storage/tests/crash.rs", "crash_preserves_acknowledged_prefix"),
            ("cli/tests/it/servers.rs", "cluster_ip_is_exclusive_and_freed_on_delete"),
        ],
    ),
    (13, &[("proto/testkit/tests/tidy/sources.rs", "pure_modules_have_no_io_clock_or_randomness")]),
    (14, &[("proto/testkit/tests/tidy/sources.rs", "pure_modules_have_no_io_clock_or_randomness")]),
    (
        15,
        &[
            ("server/machine/src/version.rs", "rejects_newer_command_until_version_is_raised"),
            ("server/src/raft/tests.rs", "machine_version_rises_after_last_member_upgrades"),
            ("server/src/raft/tests.rs", "diverged_member_is_fenced_and_cannot_restart"),
        ],
    ),
    (
        16,
        &[
            ("server/machine/src/fixtures/random.rs", "invariants_hold_after_every_command"),
            ("server/machine/src/tests/requests.rs", "rejects_empty_commands"),
        ],
    ),
    (17, &[("server/machine/src/tests/nodes.rs", "expires_only_observed_lease_epoch")]),
    (
        18,
        &[(
            "server/src/controller/failure_detector/tests/scenarios.rs",
            "new_leader_gives_every_node_a_full_grace_period",
        )],
    ),
    (19, &[("server/src/api/watch/stream.rs", "delivers_each_event_once_from_any_start_revision")]),
    (20, &[("server/src/api/watch/stream.rs", "snapshot_without_missed_events_ends_watch")]),
    (
        21,
        &[
            ("cli/tests/it/client.rs", "watch_resumes_on_another_server"),
            ("server/tests/it/three_servers.rs", "watch_from_future_revision_waits_for_it"),
        ],
    ),
    (22, &[("server/src/api/watch/stream.rs", "delivers_last_write_immediately_and_bookmarks_after_events")]),
    (23, &[("server/src/sync/delta.rs", "deltas_always_fold_to_full_view")]),
    (24, &[("server/src/api/watch/stream.rs", "stalled_watcher_expires_without_blocking_others")]),
    (25, &[("server/src/api/watch/stream.rs", "delivers_last_write_immediately_and_bookmarks_after_events")]),
    (
        26,
        &[
            ("server/src/storage/tests/crash.rs", "crash_preserves_acknowledged_prefix"),
            ("server/tests/it/three_servers.rs", "acknowledged_writes_survive_killing_all_members"),
        ],
    ),
    (
        27,
        &[
            ("server/src/storage/tests/logs.rs", "write_failure_is_permanent"),
            ("server/src/raft/tests.rs", "disk_failure_stops_member_without_acknowledging_write"),
        ],
    ),
    (
        28,
        &[
            ("server/machine/src/members.rs", "rejects_reused_id_and_duplicate_name"),
            ("server/tests/it/three_servers.rs", "wiped_member_recovers_data_before_voting"),
            ("cli/tests/it/members.rs", "server_joins_is_promoted_and_is_removed_permanently"),
        ],
    ),
    (29, &[("server/machine/src/tests/nodes.rs", "expires_only_observed_lease_epoch")]),
    (
        30,
        &[
            ("cli/tests/it/client.rs", "unknown_outcome_exits_with_code_3"),
            ("server/src/raft/tests.rs", "only_unsent_writes_are_reported_as_not_proposed"),
        ],
    ),
];

#[test]
fn every_mistake_has_existing_tests() {
    let root = crate::root();
    let source = std::fs::read_to_string(root.join("proto/testkit/tests/tidy/mistakes.rs")).unwrap();
    let row_count = source.lines().filter(|line| line.starts_with("//! | ") && !line.starts_with("//! | #")).count();
    let numbers: Vec<usize> = COVERING_TESTS.iter().map(|(number, _)| *number).collect();
    assert_eq!(numbers, (1..=row_count).collect::<Vec<_>>());
    let mut missing = Vec::new();
    for (number, tests) in COVERING_TESTS {
        assert!(!tests.is_empty(), "{number} has no test");
        for (file, name) in *tests {
            let text = std::fs::read_to_string(root.join(file)).unwrap_or_default();
            let lines: Vec<&str> = text.lines().map(str::trim_start).collect();
            let declares = |line: &str| line.contains(&format!("fn {name}("));
            let index = lines.iter().position(|line| declares(line));
            let is_test = index
                .is_some_and(|index| lines[index.saturating_sub(3)..index].iter().any(|line| line.contains("test")));
            if !is_test {
                missing.push(format!("{number}: {file} has no test {name}"));
            }
        }
    }
    assert!(missing.is_empty(), "{missing:#?}");
}
