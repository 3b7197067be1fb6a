//! Handler functions, and their lookup by an event's type names.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use outbox_core::wire::Unreadable;
use outbox_core::{Decode, TypeNames};
use outbox_relay::HandlerError;

use crate::context::Context;

/// The result of a handler. See [`Context`] for the effect of each kind of error.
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

/// Decodes the context's event and starts its handler.
pub(crate) type Erased<S> =
    dyn for<'a> Fn(&'a mut Context<S>) -> Result<BoxFuture<'a, HandlerResult>, Unreadable> + Send + Sync;

/// The handlers by aggregate type, then by event type.
pub(crate) struct Handlers<S>(HashMap<&'static str, HashMap<&'static str, Box<Erased<S>>>>);

impl<S: 'static> Handlers<S> {
    pub(crate) fn new() -> Self {
        Self(HashMap::new())
    }

    /// Registers a handler for each kind of `E`, and returns the kinds that already had one.
    pub(crate) fn add<E: Decode>(&mut self, handler: impl for<'a> Handler<'a, E, S>) -> Vec<TypeNames> {
        let (handler, mut names) = (Arc::new(handler), E::type_names());
        // Several variants of one enum may share their names.
        names.sort_unstable();
        names.dedup();
        names.retain(|&names| {
            let handler = Arc::clone(&handler);
            let erased: Box<Erased<S>> =
                Box::new(move |cx| Ok(handler.call(E::decode(names, cx.event.payload.data())?, cx)));
            self.0.entry(names.0).or_default().insert(names.1, erased).is_some()
        });
        names
    }

    pub(crate) fn get(&self, aggregate_type: &str, event_type: &str) -> Option<&Erased<S>> {
        self.0.get(aggregate_type)?.get(event_type).map(|handler| &**handler)
    }

    pub(crate) fn names(&self) -> Vec<TypeNames> {
        self.0.iter().flat_map(|(aggregate, events)| events.keys().map(|event| (*aggregate, *event))).collect()
    }
}
