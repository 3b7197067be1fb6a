//! The relay with a broker's publisher, beside the bare client of the same broker: what a service without an outbox would
//! reach with it at best.

pub(crate) mod kafka;
pub(crate) mod nats;
pub(crate) mod rabbitmq;
pub(crate) mod sqs;
pub(crate) mod webhook;

use std::pin::pin;
use std::sync::Arc;

use futures_util::stream::{self, StreamExt as _};
use outbox_core::{Envelope, Publisher};
use outbox_services::process::Identity;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::machine::{CPU_BROKER, Meter};
use crate::relay::Drain;
use crate::report::{Contestant, Figures, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// Answers that a bare client waits for at a time: as many events as the relay's own window holds.
pub(crate) const PIPELINED: usize = 2_000;

/// Each event only after the answer to the one before: what it takes to keep an order through failures.
pub(crate) const ONE_BY_ONE: usize = 1;

/// Where the events of one turn go, empty when it begins.
pub(crate) trait Place {
    /// What the relay publishes with.
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>>;

    /// The broker's process, for its processor time.
    fn broker(&self) -> Option<Identity>;

    /// Sends with the client alone: the same messages with the same confirmation, so many of them unanswered at a time.
    async fn send(&self, events: Vec<Envelope>, outstanding: usize) -> Outcome;

    /// Cleans up. Fails when there are not as many messages as events, where the broker can tell.
    async fn end(self, events: i64) -> Outcome;
}

/// Who sends in a turn.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sender {
    Relay,
    /// The bare client, with so many events unanswered at a time.
    Client(usize),
}

/// One turn at a place of its own.
pub(crate) async fn take_turn(place: impl Place, sender: Sender, drain: &Drain<'_>) -> Outcome<Figures> {
    let events = drain.backlog.events;
    let figures = match sender {
        Sender::Relay => drain.run(place.publisher()?, place.broker()).await?,
        Sender::Client(outstanding) => bare_client(&place, outstanding, drain.servers, &drain.backlog).await?,
    };
    place.end(events).await?;
    Ok(figures)
}

/// Publishes a backlog from memory with the client library alone.
pub(crate) async fn bare_client(
    place: &impl Place,
    outstanding: usize,
    servers: &Servers,
    backlog: &Backlog,
) -> Outcome<Figures> {
    let envelopes = backlog.envelopes();
    let meter = Meter::start([servers.postgres_process(), (CPU_BROKER, place.broker())]);
    place.send(envelopes, outstanding).await?;
    Ok(meter.stop(backlog.events))
}

/// The words on what is the same for all brokers.
const ABOUT: &str = "\
The relay drains a backlog with per-aggregate ordering.
The baseline is the client library alone, publishing the same messages from memory without a database or ordering.
It waits for the same acknowledgements, with in-flight messages limited to the relay's window.";

/// A scenario of one broker: its contestants are called `relay…` and `client…`, and `place` gets their names.
async fn compare<P: Place>(
    settings: &Settings,
    servers: &Servers,
    mut report: Report,
    usual_events: i64,
    contestants: Vec<Contestant>,
    mut place: impl AsyncFnMut(&str) -> Outcome<P>,
) -> Outcome<Report> {
    let backlog = Backlog { events: settings.events(usual_events), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let turn = async |name: &'static str| {
        let sender = if name.starts_with("relay") { Sender::Relay } else { Sender::Client(PIPELINED) };
        take_turn(place(name).await?, sender, &drain).await
    };
    report.take_turns(settings, contestants, turn).await?;
    Ok(report)
}

/// Begins to send each, in this order, as soon as fewer than so many wait for their confirmation. `send` ends with that.
///
/// A client may put a message on its way at the first poll and then wait until it is written: so all are polled together,
/// and none is waited for before the next one begins.
async fn pipeline<T, S: Future<Output = Outcome>>(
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

/// Whether as many messages arrived as there were events.
fn must_be(arrived: i64, events: i64) -> Outcome {
    if arrived == events { Ok(()) } else { Err(format!("{arrived} messages arrived of {events} events").into()) }
}
