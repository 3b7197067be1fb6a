//! Runs the pipeline's commands against the store and the publisher. The event loop spawns one task per command.
//!
//! Every publish call and health check has a timeout, and a panic in it is caught and returned as a result.
//!
//! A command owns what its call needs, and the response hands that back: its events, or the lane. There is one lane, so
//! only one read runs at a time. Other fields, such as the `kind` of a read, only pass through, so that the pipeline
//! knows what the response is for.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use outbox_core::unstable::panic_text;
use outbox_core::{
    BatchOrder, Confirmed, Envelope, ErrorKind, Lane, NewEvent, Ownership, Payload, PublishError, Publisher, ReadBatch,
    ReadRequest, Store, StoreError, StoreErrorKind, WriteBackStatus,
};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use super::command::{Acked, Command, LockedIds, Published, Response, StoreResult, Write};
use super::shared::SharedRoute;
use super::window::InFlight;
use crate::RouteConfig;
use crate::config::{MAX_PROBE_TIMEOUT, NAME_HEADER};
use crate::telemetry::{LiveCounters, LogLimit};

/// Makes all calls of one route to the store and the publisher.
#[derive(Debug)]
pub(super) struct Executor {
    pub(super) config: RouteConfig,
    pub(super) store: Arc<dyn Store>,
    pub(super) publisher: Arc<dyn Publisher>,
    pub(super) counters: Arc<LiveCounters>,
    /// Shared by all routes of a relay, so that only one at a time tests whether an event crashes the process.
    pub(super) crash_isolation_lock: Arc<Mutex<()>>,
    /// Set if the process serves many outboxes.
    pub(super) tenant: Option<Tenant>,
    pub(super) split_log: SplitLog,
}

impl Executor {
    pub(super) async fn execute(self: Arc<Self>, command: Command) -> Response {
        let metrics = &self.counters.recorded;
        let store = &self.store;
        let route = &self.config.name;
        let started = Instant::now();

        match command {
            Command::RenewLease { ownership, condition, report } => {
                Response::LeaseRenewed { sent_at: started, result: store.renew(&ownership, &condition, &report).await }
            }

            // The store counts the crashes of a bucket's owners as "deaths".
            Command::AcquireBuckets { ownership } => Response::BucketsAcquired(store.take_more(&ownership).await),
            Command::ReleaseBuckets { released } => {
                Response::BucketsReleased(store.give_back(&released, released.buckets()).await)
            }
            Command::ResetCrashes { ownership, buckets } => {
                let result = store.forget_deaths(&ownership, buckets).await;
                Response::CrashesReset { buckets, result }
            }

            Command::Read { mut lane, request, kind } => {
                let result = self.read(&mut *lane, request).await;
                metrics.observe_read_latency(started.elapsed());
                Response::Read { lane, kind, result }
            }
            // A sweep scans the table for events that reads have missed.
            Command::Sweep { mut lane, after_id } => {
                let result = lane.sweep(after_id).await;
                Response::Swept { lane, result }
            }
            Command::ReadRetryStates { events } => {
                let ids: Vec<_> = events.iter().map(|event| (event.id, event.event_id)).collect();
                let result = store.retry_states(route, &ids).await;
                Response::RetryStatesRead { events, result: expect_len(result, ids.len()) }
            }
            Command::ReadOperatorMark => Response::OperatorMarkRead(store.operator_mark(route).await),

            // Check the lease again, because the process may have been suspended since the pipeline issued the command.
            Command::Publish { batch, purpose, lease_expires } if started >= lease_expires => {
                Response::Published { batch, purpose, result: Published::LeaseExpired }
            }
            Command::Publish { mut batch, purpose, .. } => {
                let result = self.publish(&mut batch).await;
                metrics.observe_publish_latency(started.elapsed());
                Response::Published { batch, purpose, result }
            }
            Command::CheckHealth => Response::HealthChecked(self.check_health().await),
            Command::LockCrashIsolation => {
                Response::CrashIsolationLocked(Arc::clone(&self.crash_isolation_lock).lock_owned().await)
            }

            Command::Settle { events } => {
                let result = self.settle(&events).await;
                Response::Settled { events, result }
            }
            Command::WriteBack { ownership, writes } => {
                let result = self.write_back(&ownership, &writes).await;
                Response::WrittenBack { writes, result }
            }
        }
    }

    async fn read(&self, lane: &mut dyn Lane, request: ReadRequest) -> StoreResult<ReadBatch> {
        let mut batch = lane.read(request).await?;

        if let Some(tenant) = &self.tenant {
            for event in &mut batch.events {
                tenant.label(&mut event.envelope);
            }
        }
        Ok(batch)
    }

    /// Settles acknowledged events. The store leaves the rows that another transaction has locked, and returns their
    /// IDs.
    async fn settle(&self, events: &[Acked]) -> StoreResult<LockedIds> {
        let rows: Vec<_> = events.iter().map(row_to_delete).collect();
        self.store.settle(&self.config.name, &rows).await
    }

    /// Stores a retry, a dead letter or a crash count for each event, and returns the status of each write.
    async fn write_back(&self, ownership: &Ownership, writes: &[Write]) -> StoreResult<Vec<WriteBackStatus>> {
        let rows: Vec<_> = writes.iter().map(|write| write.write_back.clone()).collect();
        let result = self.store.write_back(ownership, &rows).await;
        expect_len(result, rows.len())
    }

    async fn publish(&self, batch: &mut [InFlight]) -> Published {
        // The events of one ordering key are adjacent in a batch, so comparing neighbours is enough.
        let has_repeated_key = batch.windows(2).any(|pair| pair[0].event.key == pair[1].event.key);
        let order = if has_repeated_key { BatchOrder::PerAggregate } else { BatchOrder::Any };
        for in_flight in batch.iter_mut() {
            in_flight.event.envelope.batch_order = order;
        }

        // The publisher needs a slice of envelopes. Moving them out and back avoids cloning them.
        let envelopes: Vec<Envelope> = batch.iter_mut().map(take_envelope).collect();
        let result = self.call_publisher(&envelopes).await;
        for (in_flight, envelope) in batch.iter_mut().zip(envelopes) {
            in_flight.event.envelope = envelope;
        }

        result
    }

    /// Publishes within the timeout, and catches a panic.
    async fn call_publisher(&self, envelopes: &[Envelope]) -> Published {
        let call = async { self.publisher.publish(envelopes).await };

        let limit = self.config.publish_timeout;
        match timeout(limit, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(mut report)) => {
                for error in report.take_splits() {
                    self.report_split(&envelopes[0], &error);
                }
                Published::Outcomes(report.into_outcomes(envelopes.len()))
            }
            Ok(Err(panic)) => Published::Panicked(panic_text(&*panic)),
            Err(_) => {
                let detail = format!("no acknowledgement within publish_timeout ({limit:?})");
                Published::Outcomes(vec![Err(PublishError::new(ErrorKind::Unconfirmed, detail)); envelopes.len()])
            }
        }
    }

    /// Counts a request that the publisher has split as one failure of the call's `first` event, and warns of it.
    fn report_split(&self, first: &Envelope, error: &PublishError) {
        self.counters.recorded.count_failure(&first.event_type, error.kind());

        if self.split_log.permit() {
            let route = &self.config.name;
            tracing::warn!(route, error = error.report(), "request failed; sending its events in smaller batches");
        }
    }

    /// Checks the destination's health. If the process serves many outboxes, their concurrent checks are merged.
    pub(super) async fn check_health(&self) -> Result<(), PublishError> {
        match &self.tenant {
            Some(tenant) => tenant.shared.join_or_run_check(self.check_publisher()).await,
            None => self.check_publisher().await,
        }
    }

    async fn check_publisher(&self) -> Result<(), PublishError> {
        let limit = self.config.publish_timeout.min(MAX_PROBE_TIMEOUT);
        let detail = match timeout(limit, AssertUnwindSafe(self.publisher.check()).catch_unwind()).await {
            Ok(Ok(result)) => return result,
            Ok(Err(panic)) => format!("the publisher's check panicked: {}", panic_text(&*panic)),
            Err(_) => format!("the destination did not respond within {limit:?}"),
        };

        Err(PublishError::new(ErrorKind::Unavailable, detail))
    }
}

/// One of the many outboxes that a route serves in this process, such as one per customer.
#[derive(Debug, Clone)]
pub(super) struct Tenant {
    pub(super) name: Arc<str>,
    /// What the outboxes share besides the publisher.
    pub(super) shared: Arc<SharedRoute>,
}

impl Tenant {
    /// Sets the event's [`NAME_HEADER`], replacing any that its producer has set. Also adds the name to its send keys,
    /// because outboxes in different databases can have the same schema name.
    fn label(&self, event: &mut Envelope) {
        event.headers.retain(|name, _| !name.trim().eq_ignore_ascii_case(NAME_HEADER));
        event.headers.insert(NAME_HEADER.to_owned(), self.name.to_string());
        event.add_send_scope(&self.name);
    }
}

/// Describes an acknowledged event's row to the store. If an earlier DELETE has left the row stuck, `locked` tells the
/// store not to wait for its lock again.
fn row_to_delete(acked: &Acked) -> Confirmed {
    Confirmed { locked: acked.stuck_since.is_some(), ..acked.confirmed }
}

/// Allows one warning per minute about split requests. Concurrent publish calls share it.
#[derive(Debug)]
pub(super) struct SplitLog(parking_lot::Mutex<LogLimit>);

impl Default for SplitLog {
    fn default() -> Self {
        Self(LogLimit::once_per(Duration::from_secs(60)).into())
    }
}

impl SplitLog {
    fn permit(&self) -> bool {
        self.0.lock().permit(Instant::now())
    }
}

/// Moves an event's envelope out, and leaves an empty placeholder.
fn take_envelope(in_flight: &mut InFlight) -> Envelope {
    let envelope = &mut in_flight.event.envelope;
    let empty = NewEvent::new("", "", "", Payload::raw_json(Bytes::new()));
    let placeholder = Envelope::new(0, envelope.event_id, empty);
    std::mem::replace(envelope, placeholder)
}

/// Rejects a response that does not have one result per event.
fn expect_len<T>(response: StoreResult<Vec<T>>, events: usize) -> StoreResult<Vec<T>> {
    let results = response?;
    if results.len() != events {
        let detail = format!("the store returned {} results for {events} events", results.len());
        return Err(StoreError::new(StoreErrorKind::Failed, detail));
    }

    Ok(results)
}

#[cfg(test)]
mod tests {
    use outbox_core::{Claimed, EventId};
    use outbox_testkit::memory::{MemoryPublisher, MemoryStore};

    use super::*;
    use crate::engine::command::Purpose;
    use crate::engine::event::{Event, Key};
    use crate::engine::window::Window;

    #[tokio::test(start_paused = true)]
    async fn nothing_is_published_after_the_lease_expires() {
        let publisher = Arc::new(MemoryPublisher::new());
        let executor = Arc::new(Executor {
            config: RouteConfig::new("r"),
            store: Arc::new(MemoryStore::new()),
            publisher: Arc::clone(&publisher) as _,
            counters: Arc::default(),
            crash_isolation_lock: Arc::default(),
            tenant: None,
            split_log: SplitLog::default(),
        });
        let expires = Instant::now() + Duration::from_secs(5);
        let publish = || {
            let event = NewEvent::new("a", "1", "e", Payload::raw_json("{}"));
            let envelope = Envelope::new(1, EventId::from_uuid(uuid::Uuid::nil()), event);
            let event = Event::new(
                Claimed { envelope, key: 1, bucket: 0, retrying: None, defect: None },
                Key::of_aggregate(1),
                &RouteConfig::new("r"),
                expires,
            );
            let batch = vec![Window::new(1, 1).admit(event)];
            Arc::clone(&executor).execute(Command::Publish {
                batch,
                purpose: Purpose::Ordinary,
                lease_expires: expires,
            })
        };
        assert!(matches!(publish().await, Response::Published { result: Published::Outcomes(_), .. }));
        tokio::time::advance(Duration::from_secs(12)).await;
        let late = publish().await;
        assert!(matches!(late, Response::Published { batch, result: Published::LeaseExpired, .. } if batch.len() == 1));
        assert_eq!(publisher.view(|view| view.publishes()), 1);
    }
}
