//! Asks the publisher about an event without publishing it. A panic in the publisher is caught, so that one event
//! cannot end the route.

use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};

use outbox_core::unstable::panic_text;
use outbox_core::{Envelope, Publisher};

use crate::engine::event::Event;
use crate::publishers::fan_out::destination_topics;

/// The message with which the publisher has panicked.
pub(super) struct PublisherPanic(pub(super) String);

/// Renders the event's topic.
pub(super) fn try_topic<'a>(publisher: &'a dyn Publisher, event: &'a Envelope) -> Result<Cow<'a, str>, PublisherPanic> {
    catch_unwind(AssertUnwindSafe(|| publisher.topic(event))).map_err(|panic| PublisherPanic(panic_text(&*panic)))
}

/// Renders the event's topic, unless its row is invalid or the publisher panics.
pub(super) fn topic_if_valid<'a>(publisher: &'a dyn Publisher, event: &'a Event) -> Option<Cow<'a, str>> {
    if event.defect.is_some() {
        return None;
    }

    // A panic is ignored here. The event then reaches `publish`, where a panic uses one of its attempts.
    try_topic(publisher, &event.envelope).ok()
}

/// Returns the event's topic at each target, if the publisher sends every event to several (a fan-out).
pub(super) fn fan_out_topics(publisher: &dyn Publisher, event: &Envelope) -> Vec<String> {
    catch_unwind(AssertUnwindSafe(|| destination_topics(publisher, event))).unwrap_or_default()
}

pub(super) fn accepts_ordered_batches(publisher: &dyn Publisher, event: &Envelope) -> bool {
    catch_unwind(AssertUnwindSafe(|| publisher.accepts_ordered_batches(event))).unwrap_or(false)
}
