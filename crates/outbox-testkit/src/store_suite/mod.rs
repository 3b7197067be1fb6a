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
    Claimed, Confirmed, EventId, Lane, NewEvent, Ownership, Payload, ReadBatch, ReadRequest, ReadScope, RouteReport,
    Selection, Store, Unwanted,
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
/// Each test has the name of its check function.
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
                uncommitted_event_is_invisible,
                rolled_back_event_is_never_read,
                late_commit_is_read_before_its_successor,
                long_transaction_is_read_after_commit,
                all_events_of_late_commit_are_read_in_order,
            }
            reading {
                read_respects_id_order_and_row_limit,
                byte_limit_always_allows_one_event,
                empty_outbox_returns_empty_batch,
                lane_does_not_return_event_twice,
                evicted_event_is_reloaded_only_by_key,
                skipped_events_are_returned_by_key_read,
                read_by_key_filters_and_paginates,
                cancelled_read_loses_no_events,
                sweep_ignores_tracked_and_settled_events,
                sweep_finds_event_below_low_watermark,
            }
            ownership {
                concurrent_rebalance_keeps_one_owner_per_bucket,
                buckets_are_balanced_across_relays,
                new_relay_takes_no_buckets_from_established_relay,
                released_buckets_are_acquirable_and_fence_former_owner,
                acquired_bucket_is_read_from_the_start,
                buckets_are_reacquired_after_lost_response,
                expired_lease_allows_takeover,
                renewal_extends_lease_or_reports_loss,
                release_allows_immediate_takeover_without_using_attempts,
                write_with_stale_fencing_token_is_rejected,
                former_owner_can_delete_acknowledged_events,
                former_owner_cannot_release_route,
                unclean_exits_are_counted_until_release_or_reset,
                former_owner_cannot_reset_unclean_exit_count,
            }
            write_back {
                settle_deletes_only_given_events,
                settle_requires_matching_row_id_and_event_id,
                settle_is_idempotent,
                settle_skips_and_reports_locked_rows,
                retry_is_due_after_its_delay,
                repeated_retry_write_counts_one_attempt,
                settle_deletes_retry_row,
                retry_states_reflect_operator_changes,
                crash_count_is_persisted_and_can_be_reset,
                event_stays_blocked_until_operator_unblocks_it,
                blocked_event_reports_what_it_waits_for,
                dead_letter_keeps_payload_attempts_and_reason,
                write_back_for_deleted_event_removes_retry_row,
                write_back_requires_matching_row_id_and_event_id,
                write_back_returns_one_status_per_change,
                write_back_skips_and_reports_locked_rows,
            }
            payloads {
                payloads_round_trip_byte_for_byte,
                large_payload_round_trips,
                names_and_headers_round_trip,
                ordering_key_depends_only_on_aggregate,
            }
            routes {
                event_goes_to_first_matching_route,
                late_commit_is_read_in_order_by_matching_route,
                backlog_of_other_routes_is_scanned_once,
                read_by_key_applies_route_filter,
                sweep_applies_route_filter,
                unrouted_lane_returns_unmatched_events,
                routes_are_owned_independently,
                changed_route_config_waits_for_all_releases,
                changed_route_config_waits_for_lease_expiry,
            }
            scheduled {
                only_due_events_are_promoted_in_due_order,
                concurrent_relays_promote_each_event_once_in_order,
            }
            schedules {
                random_interleavings_preserve_events_and_order,
                random_interleavings_with_two_routes_preserve_events_and_order,
            }
        }
    };
    (@tests $setup:path; $($module:ident { $($check:ident,)+ })+) => {
        $($(
            #[::tokio::test(flavor = "multi_thread", worker_threads = 2)]
            async fn $check() {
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
    store.acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default()).await.expect("acquire failed").owned()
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
