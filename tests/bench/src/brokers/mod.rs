//! Compares the relay with each broker's client library alone, which is the upper bound for a service without an
//! outbox.

pub(crate) mod kafka;
pub(crate) mod nats;
pub(crate) mod rabbitmq;
pub(crate) mod redis;
pub(crate) mod webhook;

use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};
use outbox_core::{Envelope, Publisher};
use outbox_relay::{MessageTemplate, Transform};
use outbox_services::process::Identity;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::machine::{CPU_BROKER, Meter};
use crate::relay::Drain;
use crate::report::{Contestant, Figures, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The baseline client's limit on messages in flight, equal to the relay's default window.
pub(crate) const PIPELINED: usize = 2_000;

/// A limit of one message in flight, which the baseline client needs to preserve order across failures.
pub(crate) const ONE_BY_ONE: usize = 1;

/// The queue, stream, topic or endpoint that one run publishes to. It is empty when the run starts.
pub(crate) trait Destination {
    /// Creates the relay's publisher for this destination.
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>>;

    /// Returns the broker process, whose CPU time is measured.
    fn broker(&self) -> Option<Identity>;

    /// Publishes with the client library alone, using the same messages and acknowledgements as the relay. At most
    /// `outstanding` messages are in flight.
    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome;

    /// Cleans up the destination. If the broker reports a message count, fails unless it equals `events`.
    async fn finish(self, events: i64) -> Outcome;
}

/// The publisher that a run measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Relay,
    /// The relay with a message template.
    WrappingRelay,
    /// The client library alone, with this limit on messages in flight.
    Client(usize),
}

/// Measures one run, then verifies and cleans up its destination.
pub(crate) async fn measure_run(destination: impl Destination, sender: Sender, drain: &Drain<'_>) -> Outcome<Figures> {
    let events = drain.backlog.events;
    let figures = match sender {
        Sender::Relay => drain.run(destination.publisher()?, destination.broker()).await?,
        Sender::WrappingRelay => {
            let template = MessageTemplate::default()
                .with_header("name", "{event_type}")?
                .with_header("cap-msg-id", "{event_id}")?
                .with_body(&serde_json::json!({ "pattern": "{event_type}", "data": "{payload}" }))?;
            drain
                .run(Arc::new(Transform::from_template(destination.publisher()?, template)), destination.broker())
                .await?
        }
        Sender::Client(outstanding) => bare_client(&destination, outstanding, drain.servers, &drain.backlog).await?,
    };
    destination.finish(events).await?;
    Ok(figures)
}

/// Publishes a backlog from memory with the client library alone.
pub(crate) async fn bare_client(
    destination: &impl Destination,
    outstanding: usize,
    servers: &Servers,
    backlog: &Backlog,
) -> Outcome<Figures> {
    let envelopes = backlog.envelopes();
    let meter = Meter::start([servers.postgres_process(), (CPU_BROKER, destination.broker())]);
    destination.send(envelopes, outstanding).await?;
    Ok(meter.stop(backlog.events))
}

/// The part of the report's introduction that all brokers share.
const ABOUT: &str = "\
The relay drains a backlog with per-aggregate ordering.
The baseline is the client library alone, publishing the same messages from memory without a database or ordering.
It waits for the same acknowledgements, with in-flight messages limited to the relay's window.";

/// Runs the scenario for one broker. Contestants whose names start with `relay` use the relay; the others use the
/// client library alone. The closure creates a destination for the named contestant.
async fn compare<D: Destination>(
    settings: &Settings,
    servers: &Servers,
    mut report: Report,
    default_events: i64,
    contestants: Vec<Contestant>,
    mut create_destination: impl AsyncFnMut(&str) -> Outcome<D>,
) -> Outcome<Report> {
    let backlog =
        Backlog { events: settings.events(default_events), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name: &'static str| {
        let sender = match name {
            "relay_wrapped" => Sender::WrappingRelay,
            _ if name.starts_with("relay") => Sender::Relay,
            _ => Sender::Client(PIPELINED),
        };
        measure_run(create_destination(name).await?, sender, &drain).await
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

/// Sends messages in order with at most `outstanding` in flight. `send` completes when the broker acknowledges.
///
/// A client may queue a message on the first poll and then wait until it is written, so the futures are polled
/// concurrently instead of being awaited one by one.
pub(crate) async fn pipeline<T, S: Future<Output = Outcome>>(
    messages: impl IntoIterator<Item = T>,
    outstanding: usize,
    send: impl FnMut(T) -> S,
) -> Outcome {
    let mut sent = pin!(stream::iter(messages).map(send).buffer_unordered(outstanding));
    while let Some(outcome) = sent.next().await {
        outcome?;
    }
    Ok(())
}

/// Fails unless the number of messages at the broker equals the number of events.
pub(crate) fn check_count(arrived: i64, events: i64) -> Outcome {
    if arrived == events { Ok(()) } else { Err(format!("the broker has {arrived} messages, expected {events}").into()) }
}
