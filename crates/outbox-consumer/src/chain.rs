//! Runs the wrappers and the handlers of one event type, inside a transaction that the caller has begun.
//!
//! - Wrappers are the user's middleware. Each gets a [`Next`], which runs the remaining wrappers and then the handlers.
//! - Each event type has one middleware chain, which ends in its handlers.
//! - A batch handler gets a slice of events, `&[E]`, in one call.

use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use outbox_core::unstable::panic_text;
use outbox_core::{Envelope, ErrorKind, PublishError};
use outbox_relay::HandlerError;
use outbox_relay::metrics::handlers::{Calls, Fallback};
use sqlx::Connection as _;
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Instrument as _;

use crate::context::Context;
use crate::failure::classify;
use crate::handler::{ErasedHandler, HandlerResult};
use crate::options::HandlerOptions;
use crate::sharing::{Mode, Sharing};
use crate::span;

/// How long wrappers may run after the handlers have timed out, to report that.
const WRAPPER_GRACE: Duration = Duration::from_secs(1);

/// Everything that runs in the transaction of one event type.
pub(crate) struct Chain<S> {
    /// The outermost first.
    pub(crate) wrappers: Vec<Arc<Wrapper<S>>>,
    pub(crate) handlers: Vec<Box<ErasedHandler<S>>>,
    /// `None` if each call gets one event.
    pub(crate) batch_handler: Option<BatchHandlerId>,
    /// Whether the type's calls may be part of a group.
    pub(crate) sharing: Sharing,
    pub(crate) consumer: Arc<str>,
    /// The name under which the relay pauses and limits this type.
    pub(crate) topic: String,
    pub(crate) options: HandlerOptions,
    /// The timeout for one run of the chain: that of `options`, or else the consumer's.
    pub(crate) timeout: Duration,
    pub(crate) metrics: Arc<Calls>,
}

impl<S: Send + Sync + 'static> Chain<S> {
    /// Whether an event may share its transaction now, in a slice or a group.
    pub(crate) fn shares_transactions(&self) -> bool {
        self.batch_handler.is_some() || self.sharing.joins_groups()
    }

    /// Runs the chain on the context's events. After an error, the transaction must roll back.
    pub(crate) async fn run(self: &Arc<Self>, cx: &mut Context<S>) -> HandlerResult {
        let started = Instant::now();
        let deadline = started + self.timeout;

        let first = Next { chain: Arc::clone(self), position: 0, deadline };
        let result = self.catch_panic_and_timeout(deadline + WRAPPER_GRACE, first.call_wrapper_or_handlers(cx)).await;
        self.update_sharing(started.elapsed());

        let result = result.and_then(|()| cx.runs.ensure_success());
        if result.is_err() && Instant::now() >= deadline {
            self.wait_for_running_statement(cx).await;
        }

        result
    }

    /// Waits for the statement of a handler that has timed out, which may still be running on the server.
    ///
    /// The statement occupies a connection. As long as this waits, the call counts against its type's concurrency
    /// limit. Otherwise the type's next events could take the connections of other types.
    async fn wait_for_running_statement(&self, cx: &mut Context<S>) {
        // The server answers a ping only after the statement has ended.
        drop(timeout(self.timeout, cx.db().ping()).await);
    }

    /// Takes the type out of groups while its calls are slow.
    fn update_sharing(&self, duration: Duration) {
        let is_too_slow_for_groups = self.sharing.record_call(duration) == Mode::Slow;

        // A slow batch handler is not worth a report, because its slices still put many events in a transaction.
        if is_too_slow_for_groups && self.batch_handler.is_none() {
            self.sharing.report_fallback(Fallback::Slow, &format_args!("a call took {} ms", duration.as_millis()));
        }
    }

    /// Like [`run`](Self::run), in a span for the context's events.
    pub(crate) async fn run_traced(self: &Arc<Self>, cx: &mut Context<S>) -> HandlerResult {
        let (trace, span) = match cx.events() {
            [event] => span::of_event(&self.consumer, event),
            events => span::of_slice(&self.consumer, events),
        };

        // `around` makes the events' trace current, so that the handler's own spans continue it even if a log filter
        // disables `span`. The future is large, so it is kept on the heap.
        let result = trace.around(Box::pin(self.run(cx)).instrument(span.clone())).await;
        if result.is_err() {
            span::record_failure(&span, ErrorKind::Failed);
        }
        result
    }

    async fn call_handlers(&self, cx: &mut Context<S>) -> HandlerResult {
        for handler in &self.handlers {
            // Starting a handler decodes its events.
            let handling =
                handler(&mut *cx).map_err(|error| PublishError::new(ErrorKind::Rejected, error.to_string()))?;
            handling.await?;
        }
        Ok(())
    }

    /// Turns a panic or a timeout into an error.
    async fn catch_panic_and_timeout(
        &self,
        deadline: Instant,
        call: impl Future<Output = HandlerResult>,
    ) -> HandlerResult {
        let detail = match timeout_at(deadline, AssertUnwindSafe(call).catch_unwind()).await {
            Ok(Ok(result)) => return result,
            Ok(Err(panic)) => format!("the handler panicked: {}", panic_text(&*panic)),
            Err(_elapsed) => format!("the handler did not return within {:?}", self.timeout),
        };

        Err(PublishError::new(ErrorKind::Failed, detail).into())
    }
}

/// Identifies a batch handler. It can serve several event types, whose events can then be in the same slice.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchHandlerId(pub(crate) usize);

/// A user's function that runs around the handlers.
pub(crate) struct Wrapper<S> {
    pub(crate) call: Box<WrapperFn<S>>,
    pub(crate) scope: WrapperScope,
}

/// Which events may share a transaction under a wrapper.
pub(crate) enum WrapperScope {
    /// Each event has its own transaction.
    OneEvent,
    /// The user has given the wrapper a function that computes a key from an event, such as its tenant. Events with
    /// equal keys may share a transaction.
    EqualKeys(Box<HaveEqualKeys>),
}

impl WrapperScope {
    pub(crate) fn may_share(&self, one: &Envelope, other: &Envelope) -> bool {
        match self {
            Self::OneEvent => false,
            Self::EqualKeys(have_equal_keys) => have_equal_keys(one, other),
        }
    }
}

type WrapperFn<S> = dyn for<'a> Fn(Next<S>, &'a mut Context<S>) -> BoxFuture<'a, HandlerResult> + Send + Sync;

type HaveEqualKeys = dyn Fn(&Envelope, &Envelope) -> bool + Send + Sync;

/// The handlers of an event, as a [wrapper](crate::ConsumerBuilder::wrap) receives them.
#[must_use = "the event is skipped unless the wrapper calls `run`"]
pub struct Next<S = ()> {
    chain: Arc<Chain<S>>,
    /// The index of the next wrapper.
    position: usize,
    /// When the handlers time out.
    deadline: Instant,
}

impl<S: Send + Sync + 'static> Next<S> {
    /// Runs the remaining wrappers and the handlers.
    ///
    /// # Errors
    /// Fails if a handler fails, panics or times out, or if the payload does not match its type. The transaction then
    /// rolls back, whatever the wrapper returns. So it does if this future is dropped halfway.
    pub fn run(self, cx: &mut Context<S>) -> BoxFuture<'_, Result<(), HandlerFailure>> {
        Box::pin(async move {
            let chain = Arc::clone(&self.chain);

            cx.runs.start();
            let result = self.call_wrapper_or_handlers(cx).await;
            cx.runs.end(result.as_ref().err().map(|error| classify(error, &chain.topic)));

            result.map_err(HandlerFailure)
        })
    }

    /// Calls the wrapper at `position`, or the handlers if no wrapper is left.
    async fn call_wrapper_or_handlers(self, cx: &mut Context<S>) -> HandlerResult {
        let Self { chain, position, deadline } = self;
        if position == chain.wrappers.len() {
            return chain.catch_panic_and_timeout(deadline, chain.call_handlers(cx)).await;
        }

        let next = Self { chain: Arc::clone(&chain), position: position + 1, deadline };
        let wrapped = (chain.wrappers[position].call)(next, cx);
        wrapped.await
    }
}

impl<S> fmt::Debug for Next<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Next").field("topic", &self.chain.topic).finish_non_exhaustive()
    }
}

/// The error of [`Next::run`]. Returning it from a wrapper has the same effect as the handler's own error.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct HandlerFailure(HandlerError);

impl HandlerFailure {
    /// Returns the error of the handler or of the next wrapper, for example to downcast it.
    #[must_use]
    pub fn into_inner(self) -> HandlerError {
        self.0
    }
}
