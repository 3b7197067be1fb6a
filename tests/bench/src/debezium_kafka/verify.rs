//! Checks that a topic holds each aggregate's events in order, without gaps or duplicates.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use krafka::consumer::ConsumerRecord;

use super::database::{PAYLOAD_OVERHEAD, event_number};
use super::poll::TIMEOUT;
use super::topic::Topic;
use crate::Outcome;
use crate::backlog::Backlog;

/// Reads the whole topic, which must hold at least `minimum` of the events.
pub(super) async fn verify(topic: &Topic, events: Backlog, minimum: i64) -> Outcome {
    let count = topic.record_count().await?;
    if !(minimum..=events.events).contains(&count) {
        return Err(format!("the topic has {count} records, expected {minimum} to {}", events.events).into());
    }
    let mut checker = Checker::new(usize::try_from(events.aggregates)?, events.payload);
    let consumer = topic.consumer().await?;
    let (deadline, mut remaining) = (Instant::now() + TIMEOUT, usize::try_from(count)?);
    while remaining > 0 {
        if Instant::now() > deadline {
            return Err(format!("{remaining} of {count} records could not be read within {TIMEOUT:?}").into());
        }
        let records = Box::pin(consumer.poll(Duration::from_secs(1))).await?;
        for record in &records {
            checker.check(record)?;
        }
        remaining = remaining.saturating_sub(records.len());
    }
    Ok(())
}

struct Checker {
    aggregates: usize,
    payload_bytes: usize,
    /// The next event number and the partition of each aggregate seen so far.
    expected: HashMap<usize, (usize, i32)>,
}

impl Checker {
    fn new(aggregates: usize, payload_bytes: usize) -> Self {
        Self { aggregates, payload_bytes, expected: HashMap::new() }
    }

    /// Checks the next record of a partition. Duplicates are errors because they would inflate the measured rate.
    fn check(&mut self, record: &ConsumerRecord) -> Outcome {
        let payload = record.value_str().unwrap_or_default();
        let number = event_number(payload).ok_or("a record has no event number")?;
        let aggregate = number % self.aggregates;
        if record.key_str().unwrap_or_default().parse::<usize>() != Ok(aggregate) {
            return Err(format!("event {number} has the key {:?}, expected {aggregate}", record.key_str()).into());
        }
        if payload.len() != self.payload_bytes.max(PAYLOAD_OVERHEAD + number.to_string().len()) {
            return Err(format!("event {number} has a payload of {} bytes", payload.len()).into());
        }
        let (next, partition) = self.expected.entry(aggregate).or_insert((aggregate, record.partition));
        if *partition != record.partition {
            return Err(format!("aggregate {aggregate} is in partitions {partition} and {}", record.partition).into());
        }
        if *next != number {
            return Err(format!("aggregate {aggregate} has event {number}, expected {next}").into());
        }
        *next += self.aggregates;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks the events of two aggregates, given as event number and partition.
    fn is_valid(events: &[(usize, i32)]) -> bool {
        let mut checker = Checker::new(2, 20);
        events.iter().all(|&(number, partition)| {
            let (key, payload) = ((number % 2).to_string(), format!(r#"{{"n": {number}, "pad": "x"}}"#));
            checker.check(&ConsumerRecord::new("topic", partition, 0, Some(key.into()), Some(payload.into()))).is_ok()
        })
    }

    #[test]
    fn accept_any_interleaving_of_aggregates() {
        assert!(is_valid(&[(1, 5), (3, 5), (0, 2), (5, 5), (2, 2)]));
    }

    #[test]
    fn reject_missing_duplicate_and_repartitioned_events() {
        assert!(!is_valid(&[(2, 0)]));
        assert!(!is_valid(&[(0, 0), (4, 0)]));
        assert!(!is_valid(&[(0, 0), (0, 0)]));
        assert!(!is_valid(&[(0, 0), (2, 1)]));
    }
}
