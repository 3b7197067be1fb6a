//! The PostgreSQL implementation of [`Lane`], the reader of one route's events. It passes each request to a module:
//!
//! | Module | Reads |
//! |---|---|
//! | `quick` | New events, in one round trip, while the event rate is low |
//! | `sampled` | New events, in all other cases |
//! | `refill` | Events that the relay has dropped from memory |
//! | `sweep` | The IDs of events that the other reads have missed |
//!
//! The header of `reader` shows why no event is skipped.

use std::fmt;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{Buckets, Lane, ReadBatch, ReadRequest, ReadScope, StoreError, SweepPage, Unwanted};
use tokio::time::Instant;

use crate::db::fence::ServerFence;
use crate::db::session::Sessions;
use crate::reader::context::{ReadContext, bigint};
use crate::reader::matching::Matching;
use crate::reader::planner::{Plan, ReadInputs};
use crate::reader::quick::{self, Quick};
use crate::reader::refill::{self, Refill};
use crate::reader::scope::SendScope;
use crate::reader::state::ReadState;
use crate::reader::statements::ReadSql;
use crate::reader::{sampled, sweep};

/// The reader of one route.
pub(crate) struct PgLane {
    context: ReadContext,
    state: ReadState,
    send_scope: SendScope,
}

impl PgLane {
    /// Creates a reader of the events that the route's filter, `matching`, selects in these `buckets` (groups of
    /// aggregates). Each read of new events records in `fence` which server it has read from.
    pub(crate) fn new(
        sessions: Arc<Sessions>,
        sql: Arc<ReadSql>,
        matching: Matching,
        buckets: Buckets,
        fence: Option<ServerFence>,
        send_scope: SendScope,
    ) -> Self {
        Self {
            context: ReadContext { sessions, sql, matching, buckets, max_payload: i64::MAX },
            state: ReadState::new(fence, Instant::now()),
            send_scope,
        }
    }

    /// Reads the next page of events, in ID order, that the lane has not returned yet. The read may skip the `unwanted`
    /// ones, for which the relay has no room. Cancel safe.
    async fn read_new_events(
        &mut self,
        max_events: usize,
        max_bytes: usize,
        unwanted: &Unwanted,
    ) -> Result<ReadBatch, StoreError> {
        let Self { context, state, .. } = self;
        let inputs = ReadInputs {
            max_events,
            max_bytes,
            unwanted,
            is_filtered: context.is_filtered(),
            watermark_lag: state.watermark_lag(),
        };

        let plan = state.planner.plan(inputs, &state.read_limit, || state.cursor.quick_bounds(), Instant::now());
        let sampled_plan = match plan {
            Plan::Sampled(sampled_plan) => sampled_plan,
            Plan::Quick(bounds, limits) => match quick::read(context, state, &bounds, limits).await? {
                Quick::Complete(batch) => return Ok(batch),
                Quick::Discarded => state.planner.plan_sampled(inputs, &state.read_limit),
            },
        };
        sampled::read(context, state, sampled_plan).await
    }
}

#[async_trait]
impl Lane for PgLane {
    async fn read(&mut self, request: ReadRequest) -> Result<ReadBatch, StoreError> {
        // These come first, because `Lane` promises that they apply even if the read fails or is cancelled.
        self.state.cursor.forget(&request.forget);
        self.state.cursor.mark_spilled(&request.dropped);
        self.state.planner.record_spilled(request.dropped.len());

        let ReadRequest { max_events, max_bytes, .. } = request;
        let mut batch = match request.scope {
            ReadScope::Forward => self.read_new_events(max_events, max_bytes, &request.unwanted).await?,
            ReadScope::Keys { keys, after, through } => {
                let requested = Refill { keys: &keys, after, through, max_events, max_bytes };
                refill::read(&self.context, &mut self.state, requested).await?
            }
        };

        for event in &mut batch.events {
            self.send_scope.apply(&mut event.envelope);
        }
        Ok(batch)
    }

    async fn sweep(&mut self, after: i64) -> Result<SweepPage, StoreError> {
        sweep::next_page(&self.context, &mut self.state, after).await
    }

    fn limit_event_bytes(&mut self, max_bytes: usize) {
        self.context.max_payload = bigint(max_bytes);
    }

    /// Sets the buckets to read. `gained` are those among them that another relay may have owned until now.
    fn set_buckets(&mut self, buckets: Buckets, gained: Buckets) {
        self.context.buckets = buckets;

        // Earlier reads have filtered out the events of the gained buckets, so scan the table again from the start.
        if !gained.is_empty() {
            self.state.cursor.rewind();
            self.state.planner.reset_ranges();
        }
    }
}

impl fmt::Debug for PgLane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PgLane")
            .field("cursor", &self.state.cursor.position())
            .field("low", &self.state.cursor.watermark().get())
            .field("long_writers", &self.state.cursor.watermark().long_writer_count())
            .finish_non_exhaustive()
    }
}
