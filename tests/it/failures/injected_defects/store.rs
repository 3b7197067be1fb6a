//! A wrapper around `PgStore` that disables one correctness mechanism.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use outbox_core::{
    Acquisition, Buckets, Claimed, Condition, Confirmed, EventId, Lane, Ownership, Promotion, ReadBatch, ReadRequest,
    Renewal, RetryState, RouteReport, Routes, Selection, Store, StoreError, SweepPage, WriteBack, WriteBackStatus,
};
use outbox_pg::{PgConfig, PgStore};
use sqlx::{Connection as _, PgConnection};
use tokio::sync::{RwLock, watch};

/// The defect to inject.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Bug {
    /// No defect. This is the control case, in which the checker must pass.
    None,
    /// Late commits found by the look-back are dropped.
    NoLookBack,
    /// Late commits are returned after a delay instead of by the read that found them.
    LookBackByTimer,
    /// Late commits are returned by the next read, as if the look-back used a different snapshot.
    OtherSnapshot,
    /// A lane that gains buckets keeps its cursor instead of rescanning them.
    NoCatchUp,
    /// A write-back uses the current fencing token instead of the relay's own.
    NoFencing,
    /// Acknowledged events are deleted by row ID without checking the event ID.
    SettlesById,
}

/// The delay of [`Bug::LookBackByTimer`].
const TIMER: Duration = Duration::from_millis(700);

/// Blocks callers while it is closed.
#[derive(Debug, Clone)]
pub(super) struct Gate(Arc<watch::Sender<bool>>);

impl Gate {
    pub(super) fn open() -> Self {
        Self(Arc::new(watch::Sender::new(true)))
    }

    pub(super) fn set_open(&self, open: bool) {
        self.0.send_replace(open);
    }

    pub(super) async fn pass(&self) {
        // The gate owns the sender, so this call cannot fail.
        let _ = self.0.subscribe().wait_for(|open| *open).await;
    }
}

#[derive(Debug)]
pub(super) struct FaultyStore {
    inner: PgStore,
    url: String,
    bug: Bug,
    /// Each read holds a shared lock. Taking the exclusive lock waits for the current read and blocks further ones.
    pub(super) reads: Arc<RwLock<()>>,
    /// Settles, write-backs and renewals each wait at their own gate, so that a test can hold them back.
    pub(super) settles: Gate,
    pub(super) write_backs: Gate,
    pub(super) renewals: Gate,
}

impl FaultyStore {
    pub(super) fn new(url: &str, bug: Bug) -> Arc<Self> {
        let inner = PgStore::new(&PgConfig::new(url), "planted").unwrap();
        let (reads, settles) = (Arc::default(), Gate::open());
        let (write_backs, renewals) = (Gate::open(), Gate::open());
        Arc::new(Self { inner, url: url.to_owned(), bug, reads, settles, write_backs, renewals })
    }

    async fn connect(&self) -> PgConnection {
        PgConnection::connect(&self.url).await.unwrap()
    }

    fn lane(&self, inner: Box<dyn Lane>) -> Box<dyn Lane> {
        Box::new(FaultyLane { inner, bug: self.bug, reads: Arc::clone(&self.reads), held: Vec::new() })
    }
}

#[async_trait]
impl Store for FaultyStore {
    async fn acquire(
        &self,
        route: &Selection,
        lease: Duration,
        report: &RouteReport,
    ) -> Result<Acquisition, StoreError> {
        self.inner.acquire(route, lease, report).await
    }

    async fn take_more(&self, ownership: &Ownership) -> Result<Acquisition, StoreError> {
        self.inner.take_more(ownership).await
    }

    async fn give_back(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.inner.give_back(ownership, buckets).await
    }

    async fn renew(
        &self,
        ownership: &Ownership,
        condition: &Condition,
        report: &RouteReport,
    ) -> Result<Renewal, StoreError> {
        self.renewals.pass().await;
        self.inner.renew(ownership, condition, report).await
    }

    async fn release(&self, ownership: &Ownership) -> Result<(), StoreError> {
        self.inner.release(ownership).await
    }

    async fn forget_deaths(&self, ownership: &Ownership, buckets: Buckets) -> Result<(), StoreError> {
        self.inner.forget_deaths(ownership, buckets).await
    }

    async fn open_lane(&self, ownership: &Ownership) -> Result<Box<dyn Lane>, StoreError> {
        Ok(self.lane(self.inner.open_lane(ownership).await?))
    }

    async fn open_unrouted_lane(&self, routes: &Routes) -> Result<Box<dyn Lane>, StoreError> {
        self.inner.open_unrouted_lane(routes).await
    }

    async fn settle(&self, route: &str, confirmed: &[Confirmed]) -> Result<Vec<i64>, StoreError> {
        self.settles.pass().await;
        if self.bug == Bug::SettlesById {
            let ids: Vec<i64> = confirmed.iter().map(|event| event.id).collect();
            let delete = sqlx::query("DELETE FROM outbox.events WHERE id = ANY ($1)").bind(ids);
            delete.execute(&mut self.connect().await).await.unwrap();
            return Ok(Vec::new());
        }
        self.inner.settle(route, confirmed).await
    }

    async fn promote(&self, route: &str) -> Result<Promotion, StoreError> {
        self.inner.promote(route).await
    }

    async fn write_back(
        &self,
        ownership: &Ownership,
        changes: &[WriteBack],
    ) -> Result<Vec<WriteBackStatus>, StoreError> {
        self.write_backs.pass().await;
        let mut ownership = ownership.clone();
        if self.bug == Bug::NoFencing {
            let valid: Vec<(i16, i64)> = sqlx::query_as("SELECT bucket, token FROM outbox.buckets WHERE route = $1")
                .bind(ownership.route())
                .fetch_all(&mut self.connect().await)
                .await
                .unwrap();
            ownership.owner = sqlx::query_scalar("SELECT owner FROM outbox.buckets WHERE owner IS NOT NULL")
                .fetch_one(&mut self.connect().await)
                .await
                .unwrap();
            ownership.tokens =
                valid.into_iter().map(|(bucket, token)| (u16::try_from(bucket).unwrap(), token)).collect();
        }
        self.inner.write_back(&ownership, changes).await
    }

    async fn retry_states(&self, route: &str, waiting: &[(i64, EventId)]) -> Result<Vec<RetryState>, StoreError> {
        self.inner.retry_states(route, waiting).await
    }
}

#[derive(Debug)]
struct FaultyLane {
    inner: Box<dyn Lane>,
    bug: Bug,
    reads: Arc<RwLock<()>>,
    /// Late commits that are withheld until a later read, with the time they were found.
    held: Vec<(Instant, Claimed)>,
}

#[async_trait]
impl Lane for FaultyLane {
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError> {
        let _reads = self.reads.read().await;
        let mut batch = self.inner.read(request).await?;
        // Events found by the look-back come first in a batch, because their IDs are below the cursor.
        let late: Vec<Claimed> = match self.bug {
            Bug::NoLookBack | Bug::LookBackByTimer | Bug::OtherSnapshot => batch.events.drain(..batch.late).collect(),
            _ => return Ok(batch),
        };
        batch.late = 0;
        let delay = match self.bug {
            Bug::NoLookBack => return Ok(batch),
            Bug::LookBackByTimer => TIMER,
            _ => Duration::ZERO,
        };
        let (due, held) = std::mem::take(&mut self.held).into_iter().partition(|(since, _)| since.elapsed() >= delay);
        self.held = held;
        batch.events.extend(due.into_iter().map(|(_, event): (Instant, Claimed)| event));
        self.held.extend(late.into_iter().map(|event| (Instant::now(), event)));
        Ok(batch)
    }

    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError> {
        self.inner.sweep(after).await
    }

    fn set_buckets(&mut self, buckets: Buckets, gained: Buckets) {
        let gained = if self.bug == Bug::NoCatchUp { Buckets::NONE } else { gained };
        self.inner.set_buckets(buckets, gained);
    }
}
