//! The result of comparing one outbox's history with the inbox.

use outbox_core::{EventId, rfc3339_micros};
use outbox_pg::inbox::verify::Publication;
use serde::Serialize;

use super::tally::{Tally, TypeNames};
use crate::admin::escape::one_line;

#[derive(Debug, Default, Serialize)]
pub(super) struct Report {
    pub(super) published: u64,
    pub(super) arrived: u64,
    pub(super) missing: u64,
    pub(super) skipped: u64,
    pub(super) on_their_way: u64,
    /// Absent from the inbox, which proves nothing for a reason in `incomplete`.
    pub(super) unknown: u64,
    pub(super) events: Vec<Event>,
    /// Why the comparison does not cover every event.
    pub(super) incomplete: Vec<String>,
    pub(super) command: Option<String>,
    pub(super) notes: Vec<String>,
    /// Where `command` sends the events.
    pub(super) destinations: Vec<String>,
    /// These count as unknown, and `command` leaves them out.
    pub(super) never_received: Vec<NeverReceived>,
    /// Pending or dead at the producer, or in its queues to brokers.
    pub(super) unpublished: u64,
    #[serde(skip)]
    pub(super) received_in_period: u64,
}

impl Report {
    /// Reports the counts, and lists up to `limit` of the overdue events.
    pub(super) fn new(tally: &Tally, verdict: OverdueVerdict, limit: usize) -> Self {
        let mut missing = 0;
        let mut unknown = tally.too_old + tally.never_received.values().sum::<u64>();
        match verdict {
            OverdueVerdict::Missing => missing += tally.overdue,
            OverdueVerdict::Unknown => unknown += tally.overdue,
        }

        let never_received =
            tally.never_received.iter().map(|(kind, events)| NeverReceived { kind: kind.clone(), events: *events });

        Self {
            published: tally.published,
            arrived: tally.arrived,
            missing,
            skipped: tally.skipped + tally.routed_to_no_broker,
            on_their_way: tally.on_their_way,
            unknown,
            events: tally.overdue_events.iter().take(limit).map(|event| Event::new(verdict, event.clone())).collect(),
            never_received: never_received.collect(),
            received_in_period: tally.received_in_period,
            ..Self::default()
        }
    }

    pub(super) fn text(&self, outbox: &str) -> String {
        let mut lines = Vec::new();
        for Event { state, event_id, aggregate_type, aggregate_id, event_type, published_at } in &self.events {
            lines.push(format!("{state}  {event_id}  {published_at}  {aggregate_type} {aggregate_id}  {event_type}"));
        }
        for NeverReceived { kind, events } in &self.never_received {
            lines.push(format!("never received  {}  {}  {events} events", kind.aggregate_type, kind.event_type));
        }

        let Self { published, arrived, missing, skipped, on_their_way, unknown, .. } = self;
        lines.push(format!(
            "{outbox}: {published} published, {arrived} arrived, {missing} missing, {unknown} unknown, {skipped} \
             skipped, {on_their_way} on their way"
        ));

        lines.extend(self.incomplete.iter().map(|reason| format!("incomplete: {reason}")));
        lines.extend(self.notes.iter().map(|note| format!("note: {note}")));
        if *on_their_way > 0 {
            lines.push("note: events on their way are not verified; after an incident, repeat this later".to_owned());
        }

        if let Some(command) = &self.command {
            lines.push("to send the missing events again, run this in the producer's environment:".to_owned());
            lines.push(format!("  {command}"));
        }
        lines.iter().map(|line| one_line(line) + "\n").collect()
    }
}

/// What the report says of the overdue events, which should have reached the inbox by now.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OverdueVerdict {
    Missing,
    /// There is a reason why they may not be lost.
    Unknown,
}

impl OverdueVerdict {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Missing => "missing",
            Self::Unknown => "unknown",
        }
    }
}

/// The events of a type that the consumer has never received.
#[derive(Debug, Serialize)]
pub(super) struct NeverReceived {
    #[serde(flatten)]
    pub(super) kind: TypeNames,
    pub(super) events: u64,
}

/// An event that the inbox lacks.
#[derive(Debug, Serialize)]
pub(super) struct Event {
    /// `missing` or `unknown`.
    state: &'static str,
    event_id: EventId,
    aggregate_type: String,
    aggregate_id: String,
    event_type: String,
    published_at: String,
}

impl Event {
    fn new(verdict: OverdueVerdict, event: Publication) -> Self {
        let state = verdict.as_str();
        let Publication { event_id, aggregate_type, aggregate_id, event_type, published_at, .. } = event;
        Self { state, event_id, aggregate_type, aggregate_id, event_type, published_at: rfc3339_micros(published_at) }
    }
}
