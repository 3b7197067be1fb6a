//! Divides the events of one publish call into requests, and their responses into outcomes. No I/O.
//!
//! The requests of a call are sent one after another, and each takes events from the front. After a failure, the later
//! events of its aggregates are deferred. An event is thus sent only behind its predecessors or after their
//! acknowledgement.
//!
//! A response covers the whole request, so it can blame an event only if that event was alone.

mod sizes;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use outbox_core::{Envelope, ErrorKind, Outcome, PublishError, PublishReport};

pub(crate) use self::sizes::BatchSizes;
use crate::encode::{Element, EncodeSettings, Outgoing, encode_array, encode_element};
use crate::error::RequestEnd;

/// The progress of one publish call.
pub(crate) struct Batch<'a> {
    settings: &'a EncodeSettings,
    pending: VecDeque<Pending<'a>>,
    report: PublishReport,
    /// The error of each request that was split.
    splits: Vec<PublishError>,
}

struct Pending<'a> {
    /// The event's place in the report.
    index: usize,
    element: Element<'a>,
}

impl<'a> Batch<'a> {
    pub(crate) fn new(events: &'a [Envelope], settings: &'a EncodeSettings) -> Self {
        let mut pending = VecDeque::with_capacity(events.len());
        let mut report = PublishReport::unfilled(events.len());

        let mut rejected = HashSet::new();
        for (index, event) in events.iter().enumerate() {
            if rejected.contains(&aggregate(event)) {
                continue;
            }

            match encode_element(event, settings) {
                Ok(element) => pending.push_back(Pending { index, element }),
                Err(error) => {
                    report.set(index, Err(error));
                    rejected.insert(aggregate(event));
                }
            }
        }

        Self { settings, pending, report, splits: Vec::new() }
    }

    /// Moves the aggregates whose first event was refused alone to the back, the most recently refused last. One that
    /// is always refused would otherwise end every call before the others are sent.
    pub(crate) fn rotate(&mut self, sizes: &BatchSizes) {
        let mut turns = HashMap::new();
        for Pending { element, .. } in &self.pending {
            turns.entry(aggregate(element.event)).or_insert_with(|| sizes.turn_of(element.event));
        }

        // The sort is stable, so each aggregate's events keep their order.
        self.pending.make_contiguous().sort_by_key(|pending| turns[&aggregate(pending.element.event)]);
    }

    fn is_probe_due(&self, sizes: &BatchSizes) -> bool {
        self.pending.len() > 1 && self.pending.iter().any(|pending| sizes.needs_probe(pending.element.event))
    }

    fn record_probe(&self, is_accepted: bool, sizes: &mut BatchSizes) {
        for Pending { element, .. } in &self.pending {
            sizes.record_probe(element.event, is_accepted);
        }
    }

    /// Returns the next request and its events, or `None` if no event is left to send.
    pub(crate) fn next_request(&self, sizes: &BatchSizes) -> Option<(Outgoing, Vec<&'a Envelope>)> {
        let first = &self.pending.front()?.element;

        // The first element always fits: no limit is below one, and its size was checked.
        let mut elements = Vec::new();
        let mut max_events = if self.is_probe_due(sizes) { 1 } else { usize::MAX };
        let mut bytes = "[".len();
        for Pending { element, .. } in &self.pending {
            max_events = max_events.min(sizes.limit_for(element.event));
            bytes += element.bytes();

            let fits = elements.len() < max_events && bytes <= self.settings.max_message_bytes;
            if !fits || !first.can_share_request(element) {
                break;
            }
            elements.push(element);
        }

        let events = elements.iter().map(|element| element.event).collect();
        Some((encode_array(&elements), events))
    }

    /// Records the outcome of the request that [`next_request`](Self::next_request) has returned.
    pub(crate) fn record(&mut self, sent: &Sent<'_>, outcome: Outcome, sizes: &mut BatchSizes) {
        let is_alone = sent.events.len() == 1;
        let is_probe = is_alone && self.is_probe_due(sizes);
        let is_unavailable = matches!(sent.end, RequestEnd::Responded { status: 503, .. });

        let outcome = match outcome {
            Ok(receipt) => {
                sizes.record_success(sent.events, sent.took);
                if is_probe {
                    self.record_probe(true, sizes);
                }
                Ok(receipt)
            }
            Err(error) if is_unavailable => {
                let is_halved = sizes.record_unavailable(sent.events);
                Err(if is_halved { describing_halving(error, sent) } else { error })
            }
            Err(error) if error.kind() == ErrorKind::Unconfirmed => {
                sizes.record_unconfirmed(sent.events);
                Err(if is_alone { error } else { blaming_url(&error, sent) })
            }
            Err(error) if may_blame_event(&error) => {
                sizes.record_blame(sent.events);
                if !is_alone {
                    // The events stay pending, and their next request is smaller.
                    self.splits.push(describing_halving(error, sent));
                    return;
                }

                // The endpoint may expect an object.
                let detail = format!("sent alone in a JSON array (max_batch_events): {}", error.report());
                Err(error.with_detail(detail))
            }
            Err(error) if matches!(sent.end, RequestEnd::Responded { status: 300.., .. }) => {
                sizes.record_refusal(sent.events);
                if is_probe {
                    self.record_probe(false, sizes);
                } else if !is_alone && error.retry_delay().is_none() && self.is_probe_due(sizes) {
                    // The events stay pending. After a wait, even a rate limit would accept the probe.
                    self.splits.push(error);
                    return;
                }
                Err(error)
            }
            Err(error) => Err(error),
        };

        let answered: Vec<_> = self.pending.drain(..sent.events.len()).collect();
        for Pending { index, .. } in &answered {
            self.report.set(*index, outcome.clone());
        }
        if let Err(error) = &outcome {
            self.defer_after(&answered, error);
        }
    }

    /// Removes the pending events that must not follow a failed request. After throttling, the relay decides when its
    /// URL gets another request, or any URL if the error names no topic.
    fn defer_after(&mut self, request: &[Pending<'a>], error: &PublishError) {
        let is_throttled = |element: &Element<'_>| {
            error.kind() == ErrorKind::Throttled && (error.topic().is_none() || request[0].element.has_url_of(element))
        };

        let mut waiting: HashSet<_> = request.iter().map(|pending| aggregate(pending.element.event)).collect();
        self.pending.retain(|Pending { element, .. }| {
            if is_throttled(element) {
                waiting.insert(aggregate(element.event));
            }
            !waiting.contains(&aggregate(element.event))
        });
    }

    /// Ends the call, and defers every event that has no outcome.
    pub(crate) fn into_report(mut self) -> PublishReport {
        for index in 0..self.report.len() {
            self.report.set(index, Err(PublishError::deferred()));
        }
        self.report.with_splits(self.splits)
    }
}

/// A request that has ended.
pub(crate) struct Sent<'a> {
    pub(crate) events: &'a [&'a Envelope],
    pub(crate) topic: &'a str,
    pub(crate) end: RequestEnd,
    pub(crate) took: Duration,
}

fn aggregate(event: &Envelope) -> (&str, &str) {
    (&event.aggregate_type, &event.aggregate_id)
}

/// Whether the relay could count this error against an event.
fn may_blame_event(error: &PublishError) -> bool {
    match error.kind() {
        ErrorKind::Failed | ErrorKind::Rejected => true,
        ErrorKind::Misconfigured => error.is_ambiguous(),
        _ => false,
    }
}

/// Makes an unconfirmed request pause its URL. If it stayed ambiguous, each of its events could use an attempt.
fn blaming_url(error: &PublishError, sent: &Sent<'_>) -> PublishError {
    let detail = format!(
        "a batch of {} events, after which batches are smaller: {}; if the endpoint is slow, lower max_batch_events or \
         raise request_timeout",
        sent.events.len(),
        error.report()
    );
    PublishError::new(ErrorKind::Unconfirmed, detail).with_topic(sent.topic)
}

fn describing_halving(error: PublishError, sent: &Sent<'_>) -> PublishError {
    let advice = match sent.end {
        RequestEnd::Responded { status: 413, .. } => " (set max_message_bytes to the endpoint's limit)",
        RequestEnd::Responded { status: 503, .. } => " (if the endpoint times out, lower max_batch_events)",
        _ => "",
    };

    let detail = format!("a batch of {} events, which is halved{advice}: {}", sent.events.len(), error.report());
    error.with_detail(detail)
}
