//! The functions that can be handlers.

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use outbox_core::wire::Unreadable;
use outbox_relay::HandlerError;

use crate::context::Context;

/// The result of a handler that has no error type of its own. See [`Context`] for the effect of each kind of error.
pub type HandlerResult = Result<(), HandlerError>;

/// An async function or closure whose future can move between threads. It is implemented automatically, and exists
/// because a bound on `AsyncFnOnce` cannot require that.
#[diagnostic::on_unimplemented(note = "a handler is `async fn(event: E, cx: &mut Context) -> Result<(), Error>`")]
pub trait HandlerFn<'a, E, S: 'a, Error> {
    /// Handles one event.
    fn start(self, event: E, cx: &'a mut Context<S>) -> BoxFuture<'a, HandlerResult>;
}

impl<'a, E, S: 'a, Error, F, Fut> HandlerFn<'a, E, S, Error> for F
where
    F: FnOnce(E, &'a mut Context<S>) -> Fut,
    Fut: Future<Output = Result<(), Error>> + Send + 'a,
    Error: Into<HandlerError> + 'static,
{
    fn start(self, event: E, cx: &'a mut Context<S>) -> BoxFuture<'a, HandlerResult> {
        self(event, cx).map(|result| result.map_err(Into::into)).boxed()
    }
}

/// A handler for any Rust event type, which decodes the context's events itself. It can fail in two stages: the call
/// fails if the events cannot be decoded, and the future that it returns fails if the handler does.
pub(crate) type ErasedHandler<S> =
    dyn for<'a> Fn(&'a mut Context<S>) -> Result<BoxFuture<'a, HandlerResult>, Unreadable> + Send + Sync;
