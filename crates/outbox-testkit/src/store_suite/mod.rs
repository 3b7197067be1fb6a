//! The conformance suite for [`Store`] implementations.
//!
//! Implement [`StoreHarness`] and call [`store_suite!`](crate::store_suite!) to generate one test per check. A check
//! panics if the store violates the contract.
//!
//! The suite needs concurrent writers: it commits events while another transaction that has inserted one is still open.
//! A store that allows only one writer at a time cannot pass it.
//!
//! Only [`StoreHarness::insert_with_id`] is optional. If it returns `None`, the two checks that need it print
//! `NOT CLAIMED` and pass.

pub mod ownership;
pub mod payloads;
pub mod reading;
pub mod routes;
pub mod scheduled;
pub mod schedules;
pub mod visibility;
pub mod write_back;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use outbox_core::{
    Claimed, Confirmed, EventId, Lane, NewEvent, Ownership, Payload, ReadBatch, ReadRequest, ReadScope, Selection,
    Store, Unwanted,
};

/// Provides a fresh outbox for one check. A panic in these methods is a harness failure, not a store failure.
#[async_trait]
pub trait StoreHarness: Send + Sync {
    /// Returns the store of a new, distinct relay that owns nothing yet.
    async fn relay(&self) -> Arc<dyn Store>;

    /// Writes these events in one transaction, in this order, and commits it. Returns their event IDs in order.
    async fn insert(&self, events: Vec<NewEvent>) -> Vec<EventId>;

    /// Schedules these events in one transaction, in this order, each for its time. Returns their event IDs in order.
    async fn schedule(&self, events: Vec<(NewEvent, SystemTime)>) -> Vec<EventId>;

    /// Opens a producer's transaction.
    async fn begin(&self) -> Box<dyn OpenTransaction>;

    /// Opens a transaction that locks the event and its retry row, if any, against deletes and updates until it ends.
    async fn lock(&self, id: i64) -> Box<dyn OpenTransaction>;

    /// Makes every relay of the route eligible for its share of the buckets, skipping the wait for newly joined relays.
    async fn age_relays(&self, route: &str);

    /// Expires every lease on the route, by the database clock.
    async fn end_leases(&self, route: &str);

    /// Returns the committed events in row ID order.
    async fn remaining(&self) -> Vec<StoredEvent>;

    /// Returns the retry rows in row ID order.
    async fn retries(&self) -> Vec<StoredRetry>;

    /// Returns the dead letters, oldest first.
    async fn dead_letters(&self) -> Vec<StoredDeadLetter>;

    /// Unblocks the event and resets its attempts and crashes, as an operator would.
    async fn unblock(&self, id: i64);

    /// Makes a waiting event due now, as an operator would.
    async fn make_due(&self, id: i64);

    /// Deletes the event's retry row, as an operator would.
    async fn clear_retry(&self, id: i64);

    /// Deletes only the event's row, as an operator would. Its retry row may remain.
    async fn delete_event(&self, id: i64);

    /// Commits an event with an explicit, unused row ID, bypassing the sequence, which producers cannot do. Returns its
    /// event ID, or `None` if unsupported.
    async fn insert_with_id(&self, id: i64, event: NewEvent) -> Option<EventId>;
}

/// A transaction concurrent with the relays, usually a producer's. Rolls back on drop.
#[async_trait]
pub trait OpenTransaction: Send {
    /// Inserts an event without committing. Its row ID is allocated immediately.
    async fn insert(&mut self, event: NewEvent) -> EventId;

    /// Commits the transaction. Its events are visible when this returns.
    async fn commit(self: Box<Self>);

    /// Rolls back the transaction.
    async fn rollback(self: Box<Self>);
}

/// The IDs of a committed event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredEvent {
    /// The row ID.
    pub id: i64,
    /// The event ID.
    pub event_id: EventId,
}

/// A retry row.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredRetry {
    /// The row ID.
    pub id: i64,
    /// The number of attempts used.
    pub attempts: u32,
    /// The number of crashes attributed to the event.
    pub crashes: u32,
    /// The event blocks its aggregate.
    pub blocked: bool,
    /// The name of the last error's kind.
    pub kind: String,
    /// The last error.
    pub error: String,
}

/// A dead letter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredDeadLetter {
    /// The event ID.
    pub event_id: EventId,
    /// The event's payload, as it was written.
    pub payload: Payload,
    /// The number of attempts used.
    pub attempts: u32,
    /// The name of the error's kind.
    pub kind: String,
    /// The error message.
    pub reason: String,
}

/// Generates one `#[tokio::test]` for each check of the store suite.
///
/// Each test is named after the behaviour that it checks. To find its check function, search this documentation for the
/// test's name.
///
/// The argument is the path of an `async fn() -> Option<H>`, or of a function that returns such a future, with
/// `H: StoreHarness`, called once for each check. `None` means that the service is unavailable, which the function must
/// report. The calling crate needs `tokio` with `macros` and `rt-multi-thread`.
///
/// ```ignore
/// mod contract {
///     outbox_testkit::store_suite!(super::setup);
/// }
/// ```
#[macro_export]
macro_rules! store_suite {
    ($setup:path) => {
        $crate::store_suite! { @tests $setup;
            visibility {
                uncommitted_event_is_invisible => nothing_is_visible_before_its_commit,
                rolled_back_event_is_never_read => nothing_is_visible_after_a_rollback,
                late_commit_is_read_before_its_successor => a_late_commit_is_read_next_in_order_with_its_successor,
                long_transaction_is_read_after_commit => a_transaction_open_for_long_is_read_after_its_commit,
                all_events_of_late_commit_are_read_in_order => a_late_transaction_of_several_events_is_read_whole,
            }
            reading {
                read_respects_id_order_and_row_limit => events_come_in_id_order_within_the_row_limit,
                byte_limit_always_allows_one_event => batches_are_bounded_in_bytes_but_never_empty,
                empty_outbox_returns_empty_batch => an_empty_outbox_reads_empty,
                lane_does_not_return_event_twice => a_known_event_is_not_read_again,
                evicted_event_is_reloaded_only_by_key => a_dropped_event_is_read_again_by_its_key_only,
                skipped_events_are_returned_by_key_read => what_is_unwanted_comes_by_its_key_at_the_latest,
                read_by_key_filters_and_paginates => keys_are_read_exactly_and_in_pages,
                cancelled_read_loses_no_events => a_dropped_read_is_made_again,
                sweep_ignores_tracked_and_settled_events => a_sweep_finds_nothing_when_all_is_well,
                sweep_finds_event_below_low_watermark => a_sweep_finds_what_reads_can_not,
            }
            ownership {
                concurrent_rebalance_keeps_one_owner_per_bucket => each_bucket_has_one_owner_among_many_relays,
                buckets_are_balanced_across_relays => relays_share_a_route_fairly,
                new_relay_takes_no_buckets_from_established_relay => a_new_relay_takes_no_share,
                released_buckets_are_acquirable_and_fence_former_owner => a_part_that_is_given_back_is_free_and_fenced,
                acquired_bucket_is_read_from_the_start => a_gained_bucket_is_read_from_zero,
                buckets_are_reacquired_after_lost_response => a_take_whose_answer_was_lost_is_made_again,
                expired_lease_allows_takeover => a_route_is_taken_over_when_its_lease_ends,
                renewal_extends_lease_or_reports_loss => a_renewal_extends_or_reports_the_loss,
                release_allows_immediate_takeover_without_using_attempts
                    => a_released_route_is_free_at_once_and_charges_nothing,
                write_with_stale_fencing_token_is_rejected => a_stale_token_changes_nothing,
                former_owner_can_delete_acknowledged_events => a_stale_owner_still_settles,
                former_owner_cannot_release_route => a_stale_owner_can_not_release,
                unclean_exits_are_counted_until_release_or_reset
                    => deaths_are_counted_until_a_release_or_until_outlived,
                former_owner_cannot_reset_unclean_exit_count => a_stale_owner_can_not_forget_deaths,
            }
            write_back {
                settle_deletes_only_given_events => a_settled_event_is_gone,
                settle_requires_matching_row_id_and_event_id => settling_is_by_id_and_identity,
                settle_is_idempotent => settling_twice_is_no_error,
                settle_skips_and_reports_locked_rows => a_locked_event_is_told_and_holds_up_no_other,
                retry_is_due_after_its_delay => a_retry_waits_for_its_delay,
                repeated_retry_write_counts_one_attempt => a_repeated_retry_is_counted_once,
                settle_deletes_retry_row => settling_removes_the_retry_row,
                retry_states_reflect_operator_changes => an_operators_change_is_seen,
                crash_count_is_persisted_and_can_be_reset => a_charged_crash_waits_and_is_taken_back,
                event_stays_blocked_until_operator_unblocks_it => a_blocked_event_stays_until_an_operator_lets_it_go,
                blocked_event_reports_its_reason_and_next_try => blocked_event_reports_its_reason_and_next_try,
                dead_letter_keeps_payload_attempts_and_reason => a_dead_letter_is_moved_with_its_reason,
                write_back_for_deleted_event_removes_retry_row
                    => a_change_of_what_is_gone_removes_the_left_over_retry_row,
                write_back_requires_matching_row_id_and_event_id => a_change_is_by_id_and_identity,
                write_back_returns_one_status_per_change => many_changes_have_one_status_each,
                write_back_skips_and_reports_locked_rows => a_change_of_what_is_locked_is_told_and_holds_up_no_other,
            }
            payloads {
                payloads_round_trip_byte_for_byte => payloads_come_back_byte_for_byte,
                large_payload_round_trips => a_large_payload_comes_back,
                names_and_headers_round_trip => names_and_headers_come_back,
                ordering_key_depends_only_on_aggregate => equal_aggregates_have_equal_keys,
            }
            routes {
                event_goes_to_first_matching_route => the_first_route_that_matches_takes_an_event,
                late_commit_is_read_in_order_by_matching_route => a_late_commit_is_read_by_its_own_route_in_order,
                backlog_of_other_routes_is_scanned_once => another_routes_backlog_is_passed_once,
                read_by_key_applies_route_filter => a_read_of_keys_keeps_to_its_route,
                sweep_applies_route_filter => a_sweep_keeps_to_its_route,
                unrouted_lane_returns_unmatched_events => what_no_route_takes_is_found,
                routes_are_owned_independently => routes_have_one_owner_each,
                changed_route_config_waits_for_all_releases => other_routes_wait_for_the_last_owner,
                changed_route_config_waits_for_lease_expiry => other_routes_wait_for_the_end_of_leases,
            }
            scheduled {
                only_due_events_are_promoted_in_due_order => what_is_due_is_promoted_in_that_order_and_nothing_else,
                concurrent_relays_promote_each_event_once_in_order => many_relays_promote_each_event_once_and_in_order,
            }
            schedules {
                random_interleavings_preserve_events_and_order => random_schedules_lose_nothing_and_keep_order,
                random_interleavings_with_two_routes_preserve_events_and_order
                    => random_schedules_of_two_routes_lose_nothing_and_keep_order,
            }
        }
    };
    // Each entry is `test name => check function`. The two names differ because the functions are public API and cannot
    // be renamed.
    (@tests $setup:path; $($module:ident { $($test:ident => $check:ident,)+ })+) => {
        $($(
            #[::tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $test() {
                if let Some(harness) = $setup().await {
                    $crate::store_suite::$module::$check(&harness).await;
                }
            }
        )+)+
    };
}

const ROUTE: &str = "suite";
/// Longer than any check runs, so that leases expire only through [`StoreHarness::end_leases`].
const LEASE: Duration = Duration::from_secs(600);

fn event(aggregate_id: &str, number: usize) -> NewEvent {
    NewEvent::new("order", aggregate_id, "order.changed", Payload::raw_json(format!("{{\"number\":{number}}}")))
}

fn forward(max_events: usize) -> ReadRequest {
    ReadRequest {
        scope: ReadScope::Forward,
        max_events,
        max_bytes: 16 * 1024 * 1024,
        forget: Vec::new(),
        dropped: Vec::new(),
        unwanted: Unwanted::default(),
    }
}

async fn acquire(store: &dyn Store) -> Ownership {
    try_acquire(store).await.expect("a free route must be acquirable")
}

async fn try_acquire(store: &dyn Store) -> Option<Ownership> {
    store.acquire(&Selection::everything(ROUTE), LEASE).await.expect("acquire failed").owned()
}

async fn open(store: &dyn Store, ownership: &Ownership) -> Box<dyn Lane> {
    store.open_lane(ownership).await.expect("open_lane failed")
}

async fn read(lane: &mut dyn Lane, request: ReadRequest) -> ReadBatch {
    let (max_events, max_bytes) = (request.max_events, request.max_bytes);
    let batch = lane.read(request).await.expect("read failed");
    assert!(batch.events.len() <= max_events, "{} events, asked for at most {max_events}", batch.events.len());
    let ids: Vec<_> = batch.events.iter().map(|event| event.envelope.id).collect();
    assert!(ids.is_sorted_by(|a, b| a < b), "a batch must be in id order: {ids:?}");
    let before_last: usize = batch.events.iter().rev().skip(1).map(|event| event.envelope.payload.data().len()).sum();
    assert!(before_last <= max_bytes, "{before_last} bytes before the last event, asked for at most {max_bytes}");
    batch
}

/// Reads new events until the lane reports that it has no more.
async fn read_all(lane: &mut dyn Lane) -> Vec<Claimed> {
    let mut events = Vec::new();
    for _ in 0..1000 {
        let batch = read(lane, forward(1000)).await;
        events.extend(batch.events);
        if batch.complete {
            return events;
        }
    }
    panic!("no complete batch after 1000 reads and {} events", events.len());
}

fn event_ids(events: &[Claimed]) -> Vec<EventId> {
    events.iter().map(|event| event.envelope.event_id).collect()
}

fn confirmed(event: &Claimed) -> Confirmed {
    let envelope = &event.envelope;
    Confirmed { id: envelope.id, event_id: envelope.event_id, retried: event.retrying.is_some(), locked: false }
}

async fn settle(store: &dyn Store, events: &[Claimed]) {
    let confirmed: Vec<_> = events.iter().map(confirmed).collect();
    store.settle(ROUTE, &confirmed).await.expect("settle failed");
}

/// Creates a relay, acquires the route and opens a lane.
async fn reader(harness: &dyn StoreHarness) -> (Arc<dyn Store>, Ownership, Box<dyn Lane>) {
    let store = harness.relay().await;
    let ownership = acquire(&*store).await;
    let lane = open(&*store, &ownership).await;
    (store, ownership, lane)
}
