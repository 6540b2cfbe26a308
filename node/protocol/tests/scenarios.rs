//! Runs the scenario tests in `node/protocol/scenarios/`. Each file is a readable transcript: commands, and the
//! replicas' reactions to them.
//!
//! Each file is one test. The replicas are the real ones, on the in-memory store. This harness only schedules inputs
//! and records effects. When a scenario fails, lines with `-` are in the file, and lines with `+` happened instead.
//!
//! A transcript shows the current feature level. The test also replays it at the level of each earlier release.
//!
//! To add a scenario, create a file with a comment and commands, and add its name below. Then run the following
//! command, which writes the actual behaviour into the files. Use it after a protocol change too, and review the result
//! before you keep it.
//!
//! ```text
//! UNDERSTUDY_REWRITE=1 cargo nextest run --cargo-profile ci -p understudy-protocol --test scenarios
//! ```
//!
//! | command | effect |
//! |---|---|
//! | `cluster n1 n2` | creates machines with empty disks. The first is the primary of epoch 1 and has a lease; the others follow it |
//! | `copies n1 n2` | only starts the machines. Both commands take `interval=MS`, `log-bytes=N` and `delta=N` (the number of missing records from which a delta is considered) |
//! | `row epoch=2 primary=n2 secondaries=n1 joining=n4` | sends a new shard assignment to all running nodes, to those in `to=n1,n2`, or `to=nobody`. Also `in-sync=n1,n2 min-in-sync=2`, `eligible=n3` (left the set, but may be promoted), `witnesses=n1`, `open-cuts=1.2:n1+n3`, `forced=2` (an epoch begun by a forced promotion), `primary=n1#1` (an earlier process) |
//! | `tell n1` | sends n1 the newest assignment |
//! | `lease n1 epoch=1 for=500`, `lease n1 none` | sets the managers' lease. Without `for=` it does not expire |
//! | `beacons n1 n2 lease=1000`, `beacons n1` | sets the ms that these nodes request in lease requests (beacons). Without `lease=` the nodes are stalled and send none |
//! | `seal n1 epoch=2` | seals the replica. Also `hand-over=n2 within=500`, or `grace=1000` (the ms for which the old primary may still have a lease) |
//! | `delete n1 row=2` | allows the replica to be deleted, as of the second assignment, or by default the newest |
//! | `clients n1 keep=16 age=5000` | sets how many outcomes are kept per client, and for how many ms. Also `ended=2` (client 2 ended), `revision=7` (of the client data), and the namespace settings `log-bytes=N`, `log-age=MS`, `cut-off=reapply`, `discard`, `hold` or `merge`, `expiry-paused=true`, `forward=components`, `operation` or `object` |
//! | `level 2 n1 n2` | raises these nodes to feature level 2, in a scenario that began lower, such as with `cluster level=1 n1 n2` |
//! | `needs-level 8` | declares that the scenario uses a feature of level 8, so it is not replayed below that level |
//! | `clock n1 behind=50 ahead=20` | sets the bounds within which n1 knows the managers' clock, which begins at 10000 ms. With `unknown=1`, n1 does not know it |
//! | `pace n1 bytes=350000` | limits the bytes of full copies that n1 sends per second; 0 means unlimited |
//! | `write n1 c1:5 if x absent; put x a` | submits request 5 of client 1. Options before the content: `copies=2`, `within=500`, `answered=4` (the floor). Operations: `put K V`, `delete K`, `set K NAME V`, `remove K NAME`, `add K N`, `add K NAME N`, `expire K MS` (0: never; also with `if-unset` after it), `append K V`, `get K`, `resolve c1:2@1.3` (the conflict about c1:2, whose record 1.3 was undone). Conditions: `if K absent`, `present`, `at 1.2` or `is V`, and `if conflict c1:2@1.3 at 2.5`. `a*300000` repeats the letter |
//! | `write n1 c1:5 call delete-prefix a/` | submits a request that n1 computes. Also `call rename OLD NEW` and `call fail`. The option `attempt=1` marks the first attempt |
//! | `write n1 c1:5 fence` | fences request 5, so that it never runs |
//! | `clients n1 distribution=1` | lets n1 request consent from subscribers |
//! | `write n1 c1:5 consent=5000 put x a` | submits a write that needs the subscribers' consent within 5000 ms. With `willing=5000`, one subscriber is enough |
//! | `subscribe n1 s1 scope=a/,b/ keep=60000` | registers subscriber 1 with n1. Also `renew n1 s1 s2`, `leave n1 s1` |
//! | `consent n1 s1 c1:5@1.4 refuses=REASON` | lets s1 decline the update c1:5 that record 1.4 opened, or accept it if there is no reason. `cancel n1 c1:5` cancels the update |
//! | `read n1 x` | reads a key. Also `level=any`, `level=session token=1.2,2.3` or `level=bounded staleness=300`; the last two take `within=500` |
//! | `find n1 c1:5` | looks up the outcome of the request at n1 |
//! | `persist n1 2` | makes the two oldest batches (by default all) durable, and notifies the replica. `sync n1 2` and `report n1` are the two halves |
//! | `deliver n1->n2 1`, `drop n1->n2 1` | delivers or drops the oldest message (by default all) |
//! | `repeat n1->n2`, `defer n1->n2` | delivers the oldest message and keeps it in flight, or moves it behind the others |
//! | `settle` | runs disks and network until nothing is pending |
//! | `time 100`, `tick n1` | advances time by 100 ms; ticks n1 (by default all nodes) |
//! | `crash n1 keep=1`, `start n1` | kills the process, with one unsynced batch reaching the disk; restarts it |
//! | `lose n2 x`, `alter n2 x`, `garble n2 x` | makes object x on n2's disk missing, different or unreadable. `garble n2 1.4` corrupts record 1.4, with `staged=1` in a delta or a full copy. `alter n2 c1:5` changes a dedup entry. `garble n2 subscriber=s1` corrupts the stored entry of s1 |
//! | `again n2` | reopens a failed replica |
//! | `room short left=90000 n1` | sets free disk space below the reserve; writes that free space may use 90000 bytes. Also `tight`, `enough` |
//! | `scrub n1 after=x bytes=100 within=1000` | lets the primary compare a page of its objects with the other replicas. With `after=outcomes` it compares dedup entries. With `primary-wins=1` the primary wins a tie |
//! | `show n1 log`, `compare n1 n2`, `network` | prints the disk contents (also `objects`, `dedup`, `orphans`, `position`, `age`); whether the disks are equal; the messages in flight |
//! | `quietly COMMAND` | prints only the messages to clients and managers |

#![allow(clippy::disallowed_methods)] // Tests may do I/O.

mod scenarios {
    pub mod cast;
    pub mod command;
    pub mod earlier_levels;
    pub mod machine;
    pub mod managers;
    pub mod network;
    pub mod script;
    pub mod show;
    pub mod subscribers;
    pub mod trace;
    pub mod walk;
    pub mod world;
}

use scenarios::{earlier_levels, script::Script, walk::Load, walk::Walk, world::World};
use std::path::{Path, PathBuf};
use understudy_proto::{LogPosition, NodeId};
use understudy_protocol::features::FeatureLevel;
use understudy_protocol::shard::message::Message;
use understudy_protocol::store::CopyProgress;

/// Relative to the package directory, in which Cargo starts a test.
const DIR: &str = "scenarios";

macro_rules! stories {
    ($($name:ident)*) => {
        const STORIES: &[&str] = &[$(stringify!($name),)*];
        $(#[test] fn $name() { tell(stringify!($name)); })*
    };
}

stories! {
    a_broken_copy_begins_anew
    a_copy_that_could_not_lead_does_not_offer_itself
    a_copy_that_cannot_read_its_last_record_is_rebuilt
    a_copy_that_cannot_read_its_last_record_does_not_take_over
    an_only_copy_goes_on_without_its_last_record
    a_sound_copy_joins_a_log_at_an_unreadable_record
    a_damaged_primary_sends_what_is_not_committed_from_memory
    a_copy_outside_the_set_is_fed_though_its_primary_is_damaged
    a_subscriber_that_was_cut_off_is_no_conflict
    a_broken_primary_gives_back_and_begins_anew
    a_full_copy_begins_at_a_commit_point_that_cannot_be_read
    a_full_disk_takes_deletes
    a_large_conflict_is_not_put_again
    refused_writes_and_reads_expire_no_outcome
    a_conflict_stays_while_its_resolution_waits_for_consent
    nobody_is_asked_about_a_conflict_alone
    a_level_is_heard_of_by_one_copy_after_the_other
    a_lease_that_was_given_up_stays_so
    a_scrub_compares_outcomes_and_keeps_a_tie
    a_scrub_finds_what_a_copy_lost
    an_only_copy_goes_on_where_consent_meets_damage
    an_only_copy_is_read_though_it_cannot_read_a_subscriber
    two_copies_agree_against_their_primary
    a_chain_of_failovers
    a_clean_hand_over
    what_a_hand_over_held_is_answered_though_the_primary_breaks
    a_hand_over_waits_for_all_that_follow
    a_hand_over_waits_for_a_copy_that_may_be_complete
    a_copy_knows_how_old_it_is
    a_primary_tells_how_old_its_disk_is
    a_copy_puts_what_it_lost
    a_conflict_that_is_cut_off_comes_back_as_it_is
    a_conflict_that_comes_back_late_may_have_run
    a_conflict_that_cannot_be_told_may_have_run_too
    a_copy_that_comes_back_is_not_taken_for_itself
    a_copy_that_may_yet_be_deleted_is_not_complete
    a_copy_that_is_deleted_begins_with_nothing
    a_copy_that_was_left_out_for_a_while_subscribes_again
    a_copy_with_orphans_that_never_comes_back
    a_damaged_copy_that_is_deleted_is_sound_again
    a_deleted_copy_keeps_its_promise
    a_distant_copy_waits_for_its_answer
    what_a_primary_holds_back_is_not_lost
    a_client_that_ended_leaves_nothing
    a_failed_precondition_is_an_outcome
    a_failover_cuts_off_a_tail
    a_failover_while_orphans_go_back
    a_forced_promotion_keeps_what_was_acknowledged
    a_forced_promotion_passes_over_a_sealed_copy
    a_forced_promotion_passes_over_a_delta
    a_full_copy_goes_at_its_pace
    a_full_copy_is_interrupted_and_resumed
    a_full_copy_that_the_log_left_behind_begins_again_at_once
    a_late_chunk_of_an_earlier_full_copy_is_not_taken
    late_chunks_take_nothing_from_a_candidate
    records_wait_until_the_chunks_are_on_the_disk
    a_promoted_copy_submits_its_own_orphans
    a_rebuilt_copy_keeps_its_orphans
    a_repeated_request_gets_the_first_answer
    a_repeated_write_waits_until_its_copies_have_the_epoch
    a_restarted_primary_never_numbers_on
    a_secondary_takes_records_only_in_order
    a_session_read_waits_for_its_token
    a_session_that_saw_a_cut_off_tail_hears_forked
    a_write_streams_and_is_acknowledged
    an_expiry_that_was_cut_off_is_undone
    an_idempotency_key_expires_by_age_across_a_failover
    a_full_shard_refuses_new_idempotency_keys
    an_open_cut_keeps_idempotency_keys
    a_second_use_of_an_idempotency_key_is_not_dropped
    counter_bounds_guard_a_write
    an_old_value_again_is_not_the_same_write
    an_orphan_leaves_the_orphan_log_once
    an_orphan_counts_until_it_has_left_the_disk
    a_late_submission_decides_nothing_again
    an_orphan_that_failed_comes_back_as_its_outcome
    an_orphan_of_a_forgotten_client_may_have_run
    an_orphan_that_read_what_changed_is_a_conflict
    an_orphan_that_the_client_repeated
    an_acknowledged_prefix_deletion_survives_an_attempt_with_the_same_count
    computed_attempts_are_compared_by_their_effects
    a_refusal_is_unknown_while_a_cut_off_attempt_may_exist
    an_attempt_that_failed_comes_back_before_one_that_ran
    an_orphan_whose_object_changed_is_a_conflict
    an_undo_survives_a_crash
    an_open_update_finds_an_object_damaged
    in_sync_answers_when_every_member_has_it
    in_sync_commits_nothing_below_its_minimum
    in_sync_completes_no_copy_that_may_yet_be_deleted
    in_sync_survives_its_primary
    what_is_being_forgotten_is_not_told_as_unknown
    orphans_are_applied_where_nothing_changed
    orphans_pass_an_open_update
    reads_see_the_disk_and_conditions_see_the_newest
    the_log_is_kept_as_its_namespace_says
    the_log_is_trimmed_by_age
    the_log_is_trimmed_by_need_and_size
    the_log_is_trimmed_where_primaries_change_often
    an_orphan_that_found_nothing_where_something_was_deleted_since
    a_delete_that_found_nothing_is_not_undone_by_an_orphan
    a_write_that_comes_back_from_two_stores
    a_damaged_tail_is_given_back
    a_tail_with_a_record_that_cannot_be_read
    a_record_of_which_nothing_tells_is_a_conflict
    what_a_trimmed_log_deleted_cannot_be_told
    what_a_log_no_longer_has_becomes_a_conflict
    an_old_copy_leads_when_there_is_no_other
    an_old_copy_on_a_full_disk_says_that_it_has_given_all
    an_old_copy_leads_though_it_takes_a_new_one
    a_secondary_leads_though_it_takes_a_full_copy
    a_full_copy_without_a_chunk_ends_with_its_epoch
    an_old_record_that_nobody_needs_is_passed_over
    an_only_copy_serves_all_that_can_be_read
    an_only_copy_gives_a_full_copy_where_its_log_cannot_be_read
    an_orphan_waits_where_an_only_copy_cannot_read_its_object
    a_store_that_was_given_up_gives_back_all
    a_new_copy_judges_what_was_cut_off
    a_new_copy_gives_what_an_old_one_lacks
    what_a_client_needs_no_more_is_forgotten_everywhere
    what_waits_at_a_copy_that_goes_is_sent_elsewhere
    the_request_id_alone_does_not_tell_the_last_writer
    two_old_primaries_with_different_tails
    without_a_lease_a_primary_answers_nothing
    witnesses_carry_a_primary_without_managers
    witnesses_that_fail_together_both_stay
    a_witness_waits_out_its_grace
    a_primary_without_a_lease_is_left
    a_shard_that_rests_pulses_rarely
    a_witness_enters_when_it_is_demanded
    a_conflict_is_resolved_once
    a_resolution_that_was_cut_off_comes_back
    a_resolution_meets_another
    an_orphan_found_another_of_a_third_branch
    a_policy_holds_all_for_a_person
    a_discarded_record_that_is_cut_off
    a_policy_discards
    a_delta_brings_a_copy_up_that_missed_many_updates
    a_delta_carries_what_was_forgotten_and_what_conflicts
    a_copy_that_was_built_late_merges
    a_delta_carries_what_was_decided
    a_delta_in_an_in_sync_shard
    a_delta_takes_back_what_was_not_committed
    a_delta_is_interrupted_and_resumed
    a_delta_leaves_a_candidate
    without_managers_a_secondary_waits_for_no_delta
    a_delta_that_cannot_be_read_changes_nothing
    a_delta_waits_for_the_slowest
    a_copy_can_undo_the_records_that_came_with_a_delta
    a_delta_over_a_damaged_copy_becomes_a_full_copy
    a_joining_copy_completes_while_others_write
    a_full_disk_keeps_no_copy_from_being_complete
    a_full_disk_does_not_stop_a_shard_for_good
    who_has_everything_again_is_not_left_behind
    who_lacks_little_again_stays_a_secondary
    who_was_not_heard_yet_is_waited_for
    what_nothing_tells_of_is_a_conflict
    who_took_a_full_copy_stays_a_secondary
    who_was_not_heard_yet_has_what_was_before
    a_full_copy_begins_where_the_slowest_stands
    a_full_copy_begins_where_a_copy_stands_that_is_nearly_a_secondary
    a_cut_closes_without_a_copy_that_is_away
    a_failover_in_the_middle_of_a_delta
    an_operation_is_run_again_at_each_copy
    an_object_is_forwarded_and_mends
    a_copy_that_is_rebuilt_gets_whole_records
    operations_in_an_in_sync_shard
    a_request_does_not_begin_after_its_deadline
    a_request_is_worked_out_by_its_primary
    a_request_that_changes_nothing_leaves_no_record
    what_nobody_has_never_runs
    a_fence_that_was_cut_off_says_nothing_of_other_stores
    a_fence_that_comes_back_late_hides_no_forgotten_request
    an_attempt_hears_never_only_when_every_candidate_knows
    an_update_waits_for_consent
    consent_outlives_its_primary
    who_is_silent_is_asked_no_more
    who_leaves_is_forgotten_when_nobody_asks_it
    who_comes_later_is_not_asked_between
    a_full_disk_accepts_a_computed_cleanup
    a_full_disk_ends_an_open_update
    a_forced_promotion_and_consent
    a_new_member_has_what_any_primary_committed
    a_copy_is_completed_with_the_log_that_it_lacks
    a_row_that_a_primary_never_hears_of
    what_is_staged_counts_for_nothing
    what_never_runs_is_known_to_every_candidate
    a_joining_copy_is_not_one_of_the_copies
    a_member_with_a_full_disk_leaves_the_set
    a_new_primary_serves_beside_a_full_disk
    a_member_with_a_hung_disk_leaves_the_set
    a_member_that_hears_nothing_leaves_the_set
    a_member_that_comes_back_is_not_left_behind
    a_full_copy_asks_again_for_its_records
    an_uncommitted_record_that_cannot_be_read
    a_full_copy_takes_nothing_committed_from_a_candidate
    a_damaged_copy_begins_anew_before_anything_commits
    a_new_primary_needs_no_object_that_its_log_replaces
    a_late_seal_silences_no_witness
    a_shard_that_rests_keeps_its_members
    a_slower_copy_enters_while_others_write
    a_primary_that_cannot_serve_lets_its_witness_go
    a_primary_that_commits_nothing_lets_its_witnesses_go
    a_primary_that_cannot_let_a_member_go_lets_its_witness_go
    a_primary_without_room_lets_its_witness_go
    a_copy_comes_and_goes_without_managers
    a_copy_that_managers_refuse_keeps_nobody_out
    an_old_primary_knows_how_old_its_disk_is
    a_failover_cuts_off_expiring_writes
    a_merge_does_not_revive_what_was_removed
    a_request_never_sees_a_due_object
    an_expiry_counts_only_once_it_is_committed
    an_object_expires_by_a_record
    an_object_stays_while_an_open_update_depends_on_it
    an_uncertain_clock_only_delays_expiry
    cut_off_additions_are_merged
    a_cut_off_time_to_live_does_not_override_a_later_removal
    a_write_first_deletes_all_of_its_due_objects
    cut_off_renewals_are_applied_after_the_first_time_is_over
    a_merged_record_that_is_cut_off_counts_once
    a_write_that_is_tied_to_its_position_is_never_taken
    an_addition_does_not_reach_the_next_window
    nothing_is_merged_below_the_feature_level
    a_retried_addition_is_not_merged
    a_change_to_lazy_revives_no_uncommitted_write
    two_changes_of_mode_revive_no_uncommitted_write
    a_full_copy_is_staged_in_the_new_mode
    a_change_to_in_sync_keeps_a_lazy_tail
    an_only_copy_changes_its_mode_by_a_hand_over_to_itself
    a_copy_in_the_old_mode_is_not_fresh
}

#[test]
fn every_scenario_file_is_listed() {
    let listed: Vec<PathBuf> = STORIES.iter().map(|name| path_of(name)).collect();
    let mut unlisted: Vec<PathBuf> = std::fs::read_dir(DIR)
        .expect("the folder with the stories is there")
        .map(|entry| entry.expect("its entries can be read").path())
        .filter(|path| !listed.contains(path))
        .collect();
    unlisted.sort();
    assert!(
        unlisted.is_empty(),
        "not in the list of stories of tests/scenarios.rs: {unlisted:?}"
    );
}

/// Runs `text` as a scenario and returns the error, or `None` if it passes.
fn error_of(text: &str) -> Option<String> {
    let path = Path::new("a_story.txt");
    let result =
        Script::parse(text).and_then(|mut script| script.run(path, &mut World::new(), false));
    result.err()
}

#[test]
fn scenario_errors_name_their_line() {
    let starts = "# A copy.\ncopies n1\n    n1 starts as process 1, at 0.0, promise 0\n";
    assert_eq!(error_of(starts), None);
    for (more, expected) in [
        ("wait n1\n", ":4: wait n1\n    no command is called 'wait'"),
        ("tick n2\n", ":4: tick n2\n    there is no n2"),
        ("start n1 now\n", ":4: start n1 now\n    n1 runs"),
        (
            "network now\n",
            ":4: network now\n    'now' is not understood here",
        ),
        (
            "time 5 by=n1\n",
            ":4: time 5 by=n1\n    the option 'by=' is not understood here",
        ),
        (
            "persist n1\n",
            ":4: persist n1\n    n1 has nothing to persist",
        ),
        ("\n    n1 dies\n", ":5: this follows no command"),
        ("  n1 dies\n", ":4: what happens is indented by four spaces"),
        ("time 5\n    too much\n", ":4: time 5\n-    too much\n"),
        ("network\n", ":4: network\n+    nothing is under way\n"),
    ] {
        let error = error_of(&format!("{starts}{more}")).unwrap_or_default();
        assert!(error.starts_with(expected), "{more:?} gives {error}");
    }
    assert!(error_of("copies n1\n").is_some_and(|wrong| wrong.contains("opens with a comment")));
}

fn path_of(name: &str) -> PathBuf {
    Path::new(DIR).join(format!("{name}.txt"))
}

fn tell(name: &str) {
    choose_mutant();
    let path = path_of(name);
    let text = std::fs::read_to_string(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    let with_path = |failure: String| format!("\n{}{failure}", path.display());
    let mut script =
        Script::parse(&text).unwrap_or_else(|failure| panic!("{}", with_path(failure)));
    let rewrite = std::env::var_os("UNDERSTUDY_REWRITE").is_some();
    let mut world = World::new();
    let result = script.run(&path, &mut world, rewrite);
    if rewrite && script.to_string() != text {
        std::fs::write(&path, script.to_string()).expect("the story can be rewritten");
    }
    let result = result.and_then(|()| earlier_levels::replay(name, &script, world.level_min));
    result.unwrap_or_else(|failure| panic!("{}", with_path(failure)));
}

/// Enables the mutant (a deliberate bug) named in `UNDERSTUDY_MUTANT`, to see which scenarios catch it.
#[cfg(feature = "mutants")]
fn choose_mutant() {
    if let Ok(name) = std::env::var("UNDERSTUDY_MUTANT") {
        understudy_protocol::mutant::choose(&name).expect("UNDERSTUDY_MUTANT names a mutant");
    }
}

#[cfg(not(feature = "mutants"))]
fn choose_mutant() {}

/// The default number of random walks. Set `WALKS=10000` for more, or `WALK=seed` for one.
const WALKS: u64 = 100;
/// Seeds of a rare case: a forced promotion leaves one replica too many.
const RARE_WALKS: [u64; 4] = [207, 541, 1590, 1612];

#[test]
fn what_failovers_cut_off_comes_back_on_random_walks() {
    run_walks(Load::Plain, FeatureLevel::KNOWN);
}

#[test]
fn writes_survive_random_walks_at_the_first_feature_level() {
    run_walks(Load::Plain, FeatureLevel::RELEASED);
}

#[test]
fn merged_and_expiring_writes_survive_random_walks() {
    run_walks(Load::Carts, FeatureLevel::KNOWN);
}

fn run_walks(load: Load, level: FeatureLevel) {
    choose_mutant();
    let number = |name: &str| std::env::var(name).ok().and_then(|s| s.parse::<u64>().ok());
    let walks = (0..number("WALKS").unwrap_or(WALKS)).chain(RARE_WALKS);
    for seed in number("WALK").map_or(walks.collect(), |seed| vec![seed]) {
        let mut walk = Walk::begin(seed, load, level).expect("it begins");
        let walked = walk.run(150);
        let story = || walk.commands.join("\n");
        assert_eq!(walked, Ok(()), "WALK={seed}, the story:\n{}", story());
    }
}

/// The index is longer than the part that a primary caches, and than one page. Renewals move entries across both limits.
#[test]
fn a_new_primary_deletes_all_due_objects_and_no_others() {
    let mut world = World::new();
    let mut run = |command: &str| {
        world.run(command).expect(command);
        assert_eq!(world.violation(), None, "{command}");
        world.take_trace()
    };
    run("cluster n1 n2 n3");
    let write = |node: u32, client: u32, block: usize, ttl: &dyn Fn(usize) -> usize| {
        let keys = block * 100..(block + 1) * 100;
        let ops = keys.map(|key| format!("add k{key} 1; expire k{key} {}", ttl(key)));
        let ops = ops.collect::<Vec<_>>().join("; ");
        format!("write n{node} c{client}:{} {ops}", block + 1)
    };
    for block in 0..15 {
        run(&write(1, 1, block, &|key| 1_000 + key * 7 % 50));
    }
    for command in [
        "settle",
        "crash n1",
        "row epoch=2 primary=n2 secondaries=n3",
        "lease n2 epoch=2",
        "settle",
        "tick",
    ] {
        run(command);
    }
    for block in 5..10 {
        run(&write(2, 2, block, &|key| [500, 60_000][key % 2]));
    }
    for _ in 0..140 {
        for command in ["settle", "time 20", "tick"] {
            run(command);
        }
    }
    run("settle");
    let objects = run("show n3 objects");
    let count = |text: &str| objects.iter().filter(|line| line.contains(text)).count();
    assert_eq!(
        (count(" until 70000"), count("index 70000"), objects.len()),
        (250, 250, 501)
    );
    run("compare n2 n3");
}

/// Positions are ordered by epoch first, so any version of an earlier epoch lies between the ends of the log.
#[test]
fn a_delta_since_the_highest_version_is_refused() {
    let mut world = World::new();
    for command in [
        "cluster n1 n2 n3",
        "crash n1",
        "row epoch=2 primary=n2 secondaries=n3",
        "lease n2 epoch=2",
        "persist n2",
        "persist n3",
    ] {
        world.run(command).expect(command);
    }
    let queued = world.in_flight(NodeId(3), NodeId(2)).unwrap();
    let Some(Message::Subscribe(subscribe)) = queued.back_mut() else {
        panic!("n3 subscribes to its new primary");
    };
    subscribe.copying = Some(CopyProgress::Objects { after: None });
    subscribe.delta_since = Some(LogPosition::new(1, u64::MAX));
    world.run("deliver n3->n2").unwrap();
    let queued = world.in_flight(NodeId(2), NodeId(3)).unwrap();
    assert!(matches!(queued.back(), Some(Message::Branch(_))));
}
