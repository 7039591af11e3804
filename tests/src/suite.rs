//! The list of all scenarios, and the function that runs them as tests.

use crate::{Runtime, SCENARIO, locks, membership, messages, os, outcomes, pending, security, topics};
use libtest_mimic::{Arguments, Trial};
use std::process::ExitCode;

/// Number of scenarios that run at the same time. They mostly wait, so it can be higher than the number
/// of processors.
const MAX_PARALLEL: usize = 12;

/// A scenario for one runtime.
#[derive(Clone, Copy, Debug)]
pub struct Scenario {
    /// Name of the test.
    pub name: &'static str,
    /// Runs the scenario. Panics if it fails.
    pub run: fn(),
}

/// Runs scenarios as tests. Uses the arguments of this program, which come from `cargo test`.
pub fn run(scenarios: impl IntoIterator<Item = Scenario>) -> ExitCode {
    let mut args = Arguments::from_args();
    args.test_threads.get_or_insert(MAX_PARALLEL);
    let process = u128::from(std::process::id()) << 64;
    let trials = scenarios
        .into_iter()
        .zip(1..)
        .map(|(Scenario { name, run }, number)| {
            Trial::test(name, move || {
                SCENARIO.set(process | number);
                run();
                Ok(())
            })
        });
    libtest_mimic::run(&args, trials.collect()).exit_code()
}

macro_rules! list {
    ($runtime:ident: $($($module:ident)::+ { $($scenario:ident),+ })+) => {
        [$(list!(@module $runtime { $($module::)+ } $($scenario)+)),+].concat()
    };
    (@module $runtime:ident $module:tt $($scenario:ident)+) => {
        vec![$(list!(@one $runtime $module $scenario)),+]
    };
    (@one $runtime:ident { $($module:tt)+ } $scenario:ident) => {
        Scenario {
            name: stringify!($scenario),
            run: || $runtime::test($($module)+ $scenario::<$runtime>),
        }
    };
}

/// Returns the scenarios that run on any runtime, including the simulator.
pub fn scenarios<R: Runtime>() -> Vec<Scenario> {
    list!(R:
        // The longest ones come first.
        security { key_rotation_keeps_all_members, ready_fails_after_missed_rotation,
            nodes_with_other_keys_do_not_join, node_with_other_settings_is_quarantined }
        locks::guards { downgrade_admits_readers_and_no_writer,
            disconnected_holder_loses_lock_before_next_grant, work_is_dropped_when_lock_is_lost,
            leaving_node_releases_lock_at_once, panic_releases_lock, panic_in_work_releases_lock,
            leases_are_renewed, lease_can_be_shortened_and_extended, lock_is_at_risk_before_it_is_lost,
            lock_of_crashed_holder_expires, revoke_waits_for_lease_of_crashed_holder,
            guard_keeps_node_running, guards_and_requests_end_when_all_nodes_leave,
            many_locks_are_released_at_once }
        locks { holders_take_turns_with_rising_tokens, try_lock_error_names_holder,
            semaphores_and_readers_share_locks, released_lock_can_be_acquired_at_once,
            waiters_are_served_by_priority, invalid_requests_are_refused, requests_beyond_limits_are_refused,
            no_lock_is_granted_without_quorum, health_shows_whether_locks_are_available,
            lock_error_names_missing_setting, best_effort_locks_survive_leader_change }
        locks::cancel { cancelled_acquire_leaves_no_waiter, acquire_can_be_cancelled_at_any_poll,
            work_can_be_cancelled_at_any_poll, queries_can_be_cancelled_at_any_poll }
        locks::elections { all_nodes_see_elected_leader, candidate_leads_again_after_loss, candidates_lead_by_priority,
            disconnected_leader_stops_before_next_election, requests_reach_leader_when_it_changes }
        locks::shards { shards_are_balanced_when_replicas_join_and_leave, shards_move_when_replica_is_cut_off,
            shard_finishes_before_it_moves, one_replica_runs_more_shards_than_it_may_request,
            shards_report_wrong_numbers, shard_waits_for_its_handlers_when_it_moves,
            finishing_replica_gets_requests_and_keeps_its_number }
        locks::releases { try_lock_succeeds_on_any_node_when_release_has_returned,
            release_is_unconfirmed_and_work_is_finished_when_quorum_is_lost, ages_continue_when_leader_leaves }
        locks::all { lock_all_has_no_deadlock_when_orders_differ, lock_all_holds_no_lock_when_it_fails,
            lock_all_begins_again_when_lock_is_lost_during_wait }
        locks::once { each_planned_run_is_done_once }
        locks::every { scheduled_runs_are_done_once_when_all_replicas_take_part,
            run_is_tried_again_after_backoff_when_it_fails, late_run_does_not_begin_when_max_delay_has_passed,
            job_returns_error_when_settings_are_invalid, all_nodes_list_last_runs }
        locks::stopping { lease_is_renewed_while_node_stops, run_finishes_when_node_stops,
            lead_finishes_when_node_stops, once_is_recorded_when_node_stops,
            schedule_ends_after_its_run_when_node_stops, work_is_dropped_when_limit_of_shutdown_passes,
            guard_is_lost_at_once_when_no_work_runs, waiting_calls_end_when_node_stops,
            nested_calls_continue_when_node_stops }
        locks::queries { all_nodes_list_and_revoke_locks, long_list_has_several_pages,
            filters_return_matching_rows, watch_reports_each_change, status_counts_locks_and_requests }
        membership { nodes_join_by_name_address_and_gossip, crash_is_reported_as_failure,
            shutdown_is_reported_as_leave, node_leaves_when_last_handle_is_dropped,
            restarted_process_is_new_member, broadcast_waits_for_quorum, broadcast_reaches_twenty_nodes,
            error_names_all_invalid_settings, unresolved_seed_is_reported,
            clusters_with_other_names_stay_separate }
        messages { messages_arrive_in_order, requests_return_replies, large_message_arrives_despite_loss,
            too_large_message_is_refused, request_fails_when_peer_leaves_or_crashes,
            slow_reader_delays_only_its_senders }
        outcomes { broadcasts_fail_without_quorum, readers_share_casts_in_order, invalid_replies_are_refused,
            answers_arrive_one_by_one, undeliverable_messages_are_refused }
        topics { topics_keep_their_messages_apart, request_fails_with_reason_when_handler_does_not_reply,
            sender_gets_error_when_queue_of_topic_is_full, unread_messages_hold_up_only_their_sender,
            request_is_read_when_fields_are_added, large_replies_arrive_when_they_exceed_window,
            slow_topic_leaves_room_for_requests_of_others, accepted_messages_are_handled_when_node_stops,
            error_admits_own_handler_when_quorum_is_missing, node_addresses_itself }
        pending { shutdown_ends_pending_calls }
    )
}

/// Returns the scenarios that measure time, and so need a simulated clock.
pub fn scenarios_timed<R: Runtime>() -> Vec<Scenario> {
    list!(R: locks::shards { shards_pause_briefly_when_replicas_are_replaced })
}

/// Returns the scenarios that need an operating system.
pub fn scenarios_os<R: Runtime>() -> Vec<Scenario> {
    list!(R:
        os::replicas { staying_replica_keeps_lock_when_service_is_scaled, health_reports_witness_when_it_hangs,
            replica_takes_locks_when_it_is_not_in_voters }
        os::children { resumed_process_reports_no_failure, killed_process_can_be_replaced, child }
        os::leaks { hundreds_of_clusters, requests_that_are_given_up, dead_seeds }
        os::sockets { node_reports_why_it_is_not_ready, nodes_join_over_ipv6,
            nodes_join_when_seeds_are_second_addresses, nodes_join_over_both_families_by_default,
            bind_error_contains_address }
        os::threads { candidate_leads_again_when_lease_ends_during_step, guard_releases_lock_outside_runtime, calls_work_outside_runtime }
    )
}
