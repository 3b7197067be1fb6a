//! Measures throughput while a backlog is published, excluding start-up and the final batch.

use std::time::{Duration, Instant};

use super::poll;
use super::topic::Topic;
use super::usage::{Processes, Usage};
use crate::Outcome;
use crate::report::{Figures, Measure};

const DRAINED: Measure = Measure::new("drained_percent", "drained, %");

/// The measurement ends at this percentage of the backlog, because Debezium delays its last, partial batch.
const END_PERCENT: i64 = 97;

/// Returns the measurements and the number of events in the topic. That number is below `backlog` only if the time
/// limit `window` elapsed first.
///
/// A backlog that is too small to measure is an error, except in a `quick` run.
pub(super) async fn measure(
    topic: &Topic,
    processes: &Processes,
    backlog: i64,
    window: Duration,
    quick: bool,
) -> Outcome<(Figures, i64)> {
    wait_for_records(topic, 1).await?;
    let usage = Usage::start(processes);
    let first = topic.record_count().await?;
    let (deadline, target) = (Instant::now() + window, backlog * END_PERCENT / 100);
    let has_ended = async || topic.record_count().await.map(|count| count >= target || Instant::now() >= deadline);
    poll::until("the end of the drain", has_ended).await?;
    let mut count = topic.record_count().await?;
    let mut figures = usage.stop(count - first)?;
    if !quick && first >= target {
        return Err("the backlog was drained before the measurement began; raise --events".into());
    }
    if !quick && count == first {
        return Err(format!("no progress after {first} of {backlog} events").into());
    }
    if count >= target {
        wait_for_records(topic, backlog).await?;
        count = backlog;
    }
    // Event counts are far below 2^53, so the casts are exact.
    #[allow(clippy::cast_precision_loss)]
    let drained = 100.0 * count as f64 / backlog as f64;
    figures.push((DRAINED, drained));
    Ok((figures, count))
}

async fn wait_for_records(topic: &Topic, minimum: i64) -> Outcome {
    let awaited = format!("record {minimum} in the topic");
    poll::until(&awaited, async || topic.record_count().await.map(|count| count >= minimum)).await
}
