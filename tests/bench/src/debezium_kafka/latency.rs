//! Measures the latency from just before `COMMIT` to the consumer, at a constant rate.

use std::convert::Infallible;
use std::ops::Range;
use std::time::Duration;

use krafka::consumer::Consumer;
use tokio::time::{Instant, sleep_until};

use super::database::{Database, EVENTS_PER_TRANSACTION, event_number};
use super::topic::Topic;
use super::usage::{Processes, Usage};
use crate::Outcome;
use crate::latency::timeline::Timeline;
use crate::latency::{P50, P99};
use crate::report::{EVENTS_PER_SECOND, Figures};

/// The rate at which events are committed, in events per second.
const RATE: usize = 500;

/// Returns the range of event numbers to measure. The events before that range warm up the publisher.
pub(super) fn events(quick: bool) -> Range<usize> {
    let (warm_up_seconds, measured_seconds) = if quick { (1, 1) } else { (2, 6) };
    warm_up_seconds * RATE..(warm_up_seconds + measured_seconds) * RATE
}

/// Commits events at `RATE`, and returns the measurements and the number of events in the topic.
pub(super) async fn measure(
    database: &mut Database,
    topic: &Topic,
    processes: &Processes,
    measured: Range<usize>,
) -> Outcome<(Figures, i64)> {
    let (timeline, total) = (Timeline::new(measured.end), i64::try_from(measured.end)?);
    let consumer = topic.consumer().await?;
    let figures: Outcome<Figures> = tokio::select! {
        result = produce(database, &timeline, processes, measured) => result,
        result = consume(&consumer, &timeline) => result.map(|never| match never {}),
    };
    Ok((figures?, total))
}

async fn produce(
    database: &mut Database,
    timeline: &Timeline,
    processes: &Processes,
    measured: Range<usize>,
) -> Outcome<Figures> {
    // Wait for the first transaction's events to arrive, which shows that the publisher has finished starting.
    write(database, timeline, 0..EVENTS_PER_TRANSACTION).await?;
    timeline.wait_for_arrivals(0..EVENTS_PER_TRANSACTION).await?;
    write(database, timeline, EVENTS_PER_TRANSACTION..measured.start).await?;

    let usage = Usage::start(processes);
    write(database, timeline, measured.clone()).await?;
    timeline.wait_for_arrivals(0..measured.end).await?;
    let resources = usage.stop(i64::try_from(measured.len())?)?;

    let [p50, p99, _] = timeline.latency_percentiles(measured);
    let mut figures = vec![(P50, p50), (P99, p99)];
    figures.extend(resources.into_iter().filter(|(measure, _)| *measure != EVENTS_PER_SECOND));
    Ok(figures)
}

/// Commits the events with the given numbers at `RATE`. Each transaction starts at a random point in its time slot, so
/// that commits do not synchronize with a poll timer.
async fn write(database: &mut Database, timeline: &Timeline, numbers: Range<usize>) -> Outcome {
    let interval = Duration::from_secs(1) / u32::try_from(RATE / EVENTS_PER_TRANSACTION)?;
    let mut interval_start = Instant::now();
    for first in numbers.step_by(EVENTS_PER_TRANSACTION) {
        sleep_until(interval_start + interval.mul_f64(fastrand::f64())).await;
        interval_start += interval;
        database.begin_and_insert(first).await?;
        for number in first..first + EVENTS_PER_TRANSACTION {
            timeline.record_start(number);
        }
        database.execute("COMMIT").await?;
    }
    Ok(())
}

async fn consume(consumer: &Consumer, timeline: &Timeline) -> Outcome<Infallible> {
    loop {
        for record in Box::pin(consumer.poll(Duration::from_secs(1))).await? {
            timeline.record_arrival(record.value_str().and_then(event_number).ok_or("a record has no event number")?);
        }
    }
}
