//! Handler functions, and their lookup by an event's type names.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use outbox_core::wire::Unreadable;
use outbox_core::{Decode, TypeNames};
use outbox_relay::HandlerError;

use crate::context::Context;

/// The result of a handler that has no error type of its own. See [`Context`] for the effect of each kind of error.
pub type HandlerResult = Result<(), HandlerError>;

/// A function of the form `async fn(event: E, cx: &mut Context<S>) -> HandlerResult`. It is implemented automatically.
pub trait Handler<'a, E, S: 'a>: Send + Sync + 'static {
    /// Handles one event.
    fn call(&self, event: E, cx: &'a mut Context<S>) -> BoxFuture<'a, HandlerResult>;
}

impl<'a, E, S: 'a, F, Fut> Handler<'a, E, S> for F
where
    F: Fn(E, &'a mut Context<S>) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = HandlerResult> + Send + 'a,
{
    fn call(&self, event: E, cx: &'a mut Context<S>) -> BoxFuture<'a, HandlerResult> {
        self(event, cx).boxed()
    }
}

/// An async function or closure whose future can move between threads. It is implemented automatically, and exists
/// because a bound on `AsyncFnOnce` cannot require that.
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

/// Decodes the context's event and starts one handler.
pub(crate) type Erased<S> =
    dyn for<'a> Fn(&'a mut Context<S>) -> Result<BoxFuture<'a, HandlerResult>, Unreadable> + Send + Sync;

type ByEventType<S> = HashMap<&'static str, Vec<Box<Erased<S>>>>;

/// The handlers by aggregate type, then by event type, in the order of their registration.
pub(crate) struct Handlers<S>(HashMap<&'static str, ByEventType<S>>);

impl<S: 'static> Handlers<S> {
    pub(crate) fn new() -> Self {
        Self(HashMap::new())
    }

    /// Registers a handler for each kind of `E`.
    pub(crate) fn add<E: Decode>(
        &mut self,
        handler: impl for<'a> Fn(E, &'a mut Context<S>) -> BoxFuture<'a, HandlerResult> + Send + Sync + 'static,
    ) {
        let handler = Arc::new(handler);
        let mut kinds = E::type_names();
        // Several variants of one enum may share their names.
        kinds.sort_unstable();
        kinds.dedup();
        for names in kinds {
            let handler = Arc::clone(&handler);
            let erased: Box<Erased<S>> = Box::new(move |cx| Ok(handler(E::decode_event(names, &cx.event)?, cx)));
            self.0.entry(names.0).or_default().entry(names.1).or_default().push(erased);
        }
    }

    pub(crate) fn get(&self, aggregate_type: &str, event_type: &str) -> Option<&[Box<Erased<S>>]> {
        self.0.get(aggregate_type)?.get(event_type).map(Vec::as_slice)
    }

    pub(crate) fn names(&self) -> Vec<TypeNames> {
        self.0.iter().flat_map(|(aggregate, events)| events.keys().map(|event| (*aggregate, *event))).collect()
    }
}
