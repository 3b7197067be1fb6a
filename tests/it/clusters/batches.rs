//! On a replicated destination, no event is stored after an earlier event of its aggregate failed in the same ordered
//! batch.
//!
//! As a control, each case also sends the events as an ordinary, unordered batch. That must break the order, which
//! shows that the case can detect a violation.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use async_trait::async_trait;
use outbox_core::{BatchOrder, Capabilities, Envelope, EventId, PublishError, PublishReport, Publisher};
use outbox_relay::OnDead;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::embedded::{self, Embedded};

/// The topic template. An event without the header is invalid.
pub(super) const TOPIC: &str = "{header:topic}";
/// The size limit that [`Obstacle::SizeLimit`] sets. Only the failing event exceeds it.
pub(super) const SIZE_LIMIT: usize = 128 * 1024;
/// The free bytes that [`Obstacle::Full`] leaves at the destination: enough for all events but the failing one.
pub(super) const FREE_BYTES: u64 = 100_000;

const FAILING_BYTES: i32 = 150_000;
const FAILING_TYPE: &str = "failing";
const WARM_UP_EVENTS: i32 = 2_000;
/// The number of events before the failing one, and after it. Few enough for all to share a batch.
const NEIGHBOURS: i32 = 20;

const INSERT: &str = "
    WITH inserted AS (
      INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload, headers)
      SELECT 'account', '1', CASE WHEN n = $2 THEN 'failing' ELSE 'changed' END,
             to_json(repeat('x', CASE WHEN n = $2 THEN $3 ELSE 100 END)),
             CASE WHEN n <> $2 OR $3 > 0 THEN json_build_object('topic', $4::text) END
        FROM generate_series(1, $1) AS n ORDER BY n RETURNING id, event_id
    )
    SELECT event_id FROM inserted ORDER BY id";

/// Why the event in the middle of the batch fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Obstacle {
    /// The relay cannot encode it.
    Invalid,
    /// It exceeds a limit that was set before the relay started.
    SizeLimit,
    /// It exceeds a limit that was lowered while the relay was running.
    LoweredSizeLimit,
    /// The destination has no space for it.
    Full,
}

/// A cluster on which each case creates its own destination.
pub(super) trait Batching {
    /// Creates a destination with three replicas, and returns a publisher with the template [`TOPIC`].
    async fn create(&self, name: &str) -> Box<dyn Publisher>;

    /// Changes the destination's limits so that it refuses the failing event.
    async fn obstruct(&self, name: &str, obstacle: Obstacle);

    async fn read(&self, name: &str) -> Vec<EventId>;
}

pub(super) async fn nothing_passes_a_failed_event(cluster: &impl Batching, obstacles: &[Obstacle]) {
    for &obstacle in obstacles {
        let passed = events_that_passed(cluster, obstacle, false).await;
        assert_eq!(passed, 0, "{obstacle:?}, ordered batches");
        let passed = events_that_passed(cluster, obstacle, true).await;
        assert!(passed > 0, "{obstacle:?}: plain pipelining kept the order, so the case proves nothing");
        println!("{obstacle:?}: no event passed with ordered batches, {passed} with plain pipelining");
    }
}

/// Returns how many events were stored although an earlier event of their aggregate was not.
async fn events_that_passed(cluster: &impl Batching, obstacle: Obstacle, pipelines: bool) -> usize {
    let db = Database::shared("cluster_batches");
    let name = format!("{obstacle:?}{pipelines}").to_lowercase();
    let inner = cluster.create(&name).await;
    if obstacle == Obstacle::SizeLimit {
        cluster.obstruct(&name, obstacle).await;
    }
    let publisher = Arc::new(Observed { inner, pipelines, longest_run: 0.into(), failures: 0.into() });
    let relay = Embedded::alone(&db.url(), embedded::config().with_on_dead(OnDead::Block), &publisher).await;

    let mut written = insert(&db, &name, WARM_UP_EVENTS, 0, 0).await;
    until("the first events are delivered", async || db.count("events").await == 0).await;
    assert!(publisher.longest_run.load(Relaxed) >= 100, "{obstacle:?}: events were not published in runs");
    if matches!(obstacle, Obstacle::LoweredSizeLimit | Obstacle::Full) {
        cluster.obstruct(&name, obstacle).await;
    }

    let bytes = if obstacle == Obstacle::Invalid { 0 } else { FAILING_BYTES };
    let failing = written.len() + NEIGHBOURS as usize;
    written.extend(insert(&db, &name, 2 * NEIGHBOURS + 1, NEIGHBOURS + 1, bytes).await);
    until("the failing event holds its aggregate", async || match obstacle {
        Obstacle::Full => publisher.failures.load(Relaxed) >= 3,
        _ => db.number("SELECT count(*) FROM outbox.retries WHERE blocked").await == 1,
    })
    .await;
    relay.stop().await;

    let stored = cluster.read(&name).await;
    let is_in_order = stored.starts_with(&written[..failing]);
    assert!(is_in_order || pipelines, "{obstacle:?}: the earlier events did not arrive once and in order");
    assert!(!stored.contains(&written[failing]), "{obstacle:?}: the failing event was stored");
    written[failing..].iter().filter(|event| stored.contains(event)).count()
}

/// Commits `count` events. The one at position `failing` has `bytes` bytes, or no topic header if that is 0.
async fn insert(db: &Database, topic: &str, count: i32, failing: i32, bytes: i32) -> Vec<EventId> {
    let query = sqlx::query_scalar(INSERT).bind(count).bind(failing).bind(bytes).bind(topic);
    let ids: Vec<Uuid> = query.fetch_all(&mut db.connect().await).await.unwrap();
    ids.into_iter().map(EventId::from_uuid).collect()
}

/// Wraps a publisher and records its outcomes. If `pipelines` is set, it sends ordered batches as ordinary ones.
#[derive(Debug)]
struct Observed {
    inner: Box<dyn Publisher>,
    pipelines: bool,
    /// The largest number of events that the broker acknowledged in one publish call.
    longest_run: AtomicUsize,
    /// How often the failing event was refused.
    failures: AtomicUsize,
}

impl Observed {
    fn record(&self, events: &[Envelope], report: PublishReport) -> PublishReport {
        let outcomes = report.into_outcomes(events.len());
        self.longest_run.fetch_max(outcomes.iter().flatten().count(), Relaxed);
        let refused = events.iter().zip(&outcomes).filter(|(event, outcome)| {
            event.event_type == FAILING_TYPE && outcome.as_ref().is_err_and(|error| !error.is_deferred())
        });
        self.failures.fetch_add(refused.count(), Relaxed);
        outcomes.into_iter().collect()
    }
}

#[async_trait]
impl Publisher for Observed {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut sent = events.to_vec();
        if self.pipelines {
            for event in &mut sent {
                event.batch_order = BatchOrder::Any;
            }
        }
        self.record(events, self.inner.publish(&sent).await)
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.pipelines || self.inner.accepts_ordered_batches(event)
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}
