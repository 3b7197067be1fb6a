//! What a handler receives besides its event.

use std::fmt;
use std::sync::Arc;

use outbox_core::Envelope;
use outbox_pg::Outbox;
use sqlx::{PgConnection, PgTransaction};
use tokio::sync::Mutex;

use crate::outbox::HandlerOutbox;
use crate::runs::Runs;

/// An event's metadata, the open transaction that handles it, and the application's state.
///
/// | The handler | Result |
/// |---|---|
/// | returns `Ok` | the transaction commits and the event leaves the local queue |
/// | returns an error, panics or times out | rolled back; retried with backoff, and reported as blocked once it has used up its attempts |
/// | returns the `sqlx` error of a serialization failure or deadlock | rolled back; repeated up to 5 times before it uses an attempt |
/// | returns the `sqlx` error of a database outage | rolled back; all handlers pause, without using an attempt |
/// | returns a [`PublishError`](outbox_core::PublishError) | rolled back; `Rejected` reports the event as blocked at once, [`dead_letter`](outbox_core::PublishError::dead_letter) sets it aside, and `Unavailable` pauses this event type without using an attempt. [`with_retry_delay`](outbox_core::PublishError::with_retry_delay) chooses the delay |
///
/// While an event is retried or blocked, the later events of its aggregate wait.
///
/// Errors count the same when they are wrapped, for example by `anyhow` or as a `#[source]` of `thiserror`.
///
/// A handler can run more than once for an event; only its transaction is exactly once. For an external call, pass the
/// event ID as an idempotency key, or [enqueue](Self::outbox) an event. Never send `COMMIT` or `ROLLBACK`.
pub struct Context<S = ()> {
    /// The lock lets [`Self::outbox`] take `&self`, so that the arguments of its calls can use the context too.
    tx: Mutex<PgTransaction<'static>>,
    /// At least one.
    pub(crate) events: Vec<Envelope>,
    pub(crate) outbox: Arc<Outbox>,
    pub(crate) state: Arc<S>,
    /// Never reset, because the context ends with its transaction.
    pub(crate) runs: Runs,
}

impl<S> Context<S> {
    pub(crate) fn new(tx: PgTransaction<'static>, event: &Envelope, outbox: &Arc<Outbox>, state: &Arc<S>) -> Self {
        Self {
            tx: Mutex::new(tx),
            events: vec![event.clone()],
            outbox: Arc::clone(outbox),
            state: Arc::clone(state),
            runs: Runs::default(),
        }
    }

    pub(crate) fn into_tx(self) -> PgTransaction<'static> {
        self.tx.into_inner()
    }

    /// Returns the event's ID, names, headers, creation time and undecoded payload. In a batch handler, it is the first
    /// of the [`events`](Self::events).
    #[must_use]
    pub const fn event(&self) -> &Envelope {
        &self.events.as_slice()[0]
    }

    /// Returns the same for each event of a [batch handler](crate::ConsumerBuilder::handle_batch), in the order of its
    /// slice. Any other handler has one event.
    #[must_use]
    pub fn events(&self) -> &[Envelope] {
        &self.events
    }

    /// Returns the number of this attempt, from 1. Outages and crashes repeat a call without raising it.
    #[must_use]
    pub const fn attempt(&self) -> u32 {
        self.event().attempt
    }

    /// Returns the transaction's connection, for `execute` and `fetch`.
    pub fn db(&mut self) -> &mut PgConnection {
        self.tx.get_mut()
    }

    /// Returns the transaction, for savepoints and for [`Outbox::in_transaction`].
    pub fn tx(&mut self) -> &mut PgTransaction<'static> {
        self.tx.get_mut()
    }

    /// Returns the value that was passed to [`Consumer::builder_with_state`](crate::Consumer::builder_with_state).
    ///
    /// The result does not borrow the context, so it can be used together with [`db`](Self::db):
    ///
    /// ```
    /// # use outbox_consumer::{Context, HandlerResult};
    /// # struct Shop { currency: String }
    /// # async fn charge(_: &mut sqlx::PgConnection, _: &str) -> HandlerResult { Ok(()) }
    /// # async fn bill(cx: &mut Context<Shop>) -> HandlerResult {
    /// let shop = cx.state();
    /// charge(cx.db(), &shop.currency).await
    /// # }
    /// ```
    #[must_use]
    pub fn state(&self) -> Arc<S> {
        Arc::clone(&self.state)
    }

    /// Returns this service's outbox, to write, schedule or cancel events in the handler's transaction.
    #[must_use]
    pub fn outbox(&self) -> HandlerOutbox<'_> {
        HandlerOutbox { outbox: &self.outbox, tx: &self.tx, causes: &self.events }
    }
}

impl<S> fmt::Debug for Context<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context").field("event_id", &self.event().event_id).finish_non_exhaustive()
    }
}
