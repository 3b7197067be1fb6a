//! An in-memory broker that keeps acknowledged messages, for tests of positions.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Coverage, Cursor, Deletion, Delivery, Log, Position, Progress, Span, Start, SubscribeError, Subscriber,
};

use super::lock;

const IDLE_WAIT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
struct Partition {
    /// By position, including the deleted ones.
    messages: Vec<Delivery>,
    start: usize,
    acknowledged: usize,
}

#[derive(Debug, Default)]
struct State {
    /// Counts recreations.
    identity: usize,
    partitions: Vec<Partition>,
    is_subscribed: bool,
}

/// A partitioned log with one subscription. Acknowledgements are cumulative, and every subscriber reads every partition.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct MemoryLog(Arc<Mutex<State>>);

impl Default for MemoryLog {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(State { partitions: vec![Partition::default()], ..State::default() })))
    }
}

impl MemoryLog {
    #[must_use]
    pub fn subscriber(&self, starts_from_now: bool) -> Box<dyn Subscriber> {
        Box::new(Reader {
            log: self.clone(),
            starts_from_now,
            start: Start::default(),
            identity: 0,
            rewound: BTreeMap::new(),
            coverage: Coverage::default(),
        })
    }

    /// Returns the message's position.
    pub fn append(&self, partition: usize, message: Delivery) -> Position {
        let messages = &mut lock(&self.0).partitions[partition].messages;
        messages.push(message);
        position(messages.len() - 1)
    }

    pub fn add_partition(&self) {
        lock(&self.0).partitions.push(Partition::default());
    }

    /// Deletes all but the newest messages of each partition.
    pub fn retain(&self, newest: usize) {
        for partition in &mut lock(&self.0).partitions {
            partition.start = partition.start.max(partition.messages.len().saturating_sub(newest));
        }
    }

    /// Moves the subscription to the end of a partition, and returns the range that it passes.
    pub fn skip(&self, partition: usize) -> std::ops::Range<Position> {
        let Partition { messages, acknowledged, .. } = &mut lock(&self.0).partitions[partition];
        position(std::mem::replace(acknowledged, messages.len()))..position(messages.len())
    }

    pub fn forget_subscription(&self) {
        lock(&self.0).is_subscribed = false;
    }

    pub fn recreate(&self) {
        let mut state = lock(&self.0);
        state.identity += 1;
        state.is_subscribed = false;
        state.partitions.fill_with(Partition::default);
    }
}

#[derive(Debug)]
struct Reader {
    log: MemoryLog,
    starts_from_now: bool,
    start: Start,
    /// The log to which `rewound` and `coverage` apply.
    identity: usize,
    rewound: BTreeMap<String, usize>,
    coverage: Coverage,
}

impl Reader {
    fn follow(&mut self, state: &State) {
        if std::mem::replace(&mut self.identity, state.identity) != state.identity {
            self.rewound.clear();
            self.coverage = Coverage::default();
        }
    }

    fn configured_start(&self, partition: &Partition) -> usize {
        if self.starts_from_now { partition.messages.len() } else { partition.start }
    }

    /// Returns the next messages of all partitions, and what they cover.
    fn read(&self, state: &State, max: usize) -> (Vec<Delivery>, Coverage) {
        let mut batch = Vec::new();
        let mut coverage = Coverage::default();
        for (index, partition) in state.partitions.iter().enumerate() {
            let name = index.to_string();
            let from = self.rewound.get(&name).map_or(partition.acknowledged, |at| partition.acknowledged.min(*at));
            let first = from.max(partition.start);
            let until = partition.messages.len().min(first + max - batch.len());
            batch.extend_from_slice(&partition.messages[first..until]);
            if from < first {
                coverage.deletions.push(Deletion::new(&name, Some(position(from)), position(first), true));
            }
            coverage.identities.insert(name.clone(), state.identity.to_string());
            coverage.spans.push(Span::new(name, position(from), position(until)));
        }
        (batch, coverage)
    }

    fn next_batch(&mut self, state: &mut State, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        self.follow(state);
        if !state.is_subscribed {
            let identity = state.identity.to_string();
            for (index, partition) in state.partitions.iter_mut().enumerate() {
                let stored = self.start.position(&index.to_string(), Some(&identity)).map_err(SubscribeError::new)?;
                let configured = self.configured_start(partition);
                partition.acknowledged =
                    stored.map_or(configured, |stored| number(stored).min(partition.messages.len()));
            }
            state.is_subscribed = true;
        }
        let (batch, mut coverage) = self.read(state, max);
        coverage.spans.retain(|span| span.from < span.until);
        self.coverage = coverage;
        Ok(batch)
    }
}

#[async_trait]
impl Subscriber for Reader {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        let log = self.log.clone();
        let batch = self.next_batch(&mut lock(&log.0), max)?;
        if batch.is_empty() {
            tokio::time::sleep(IDLE_WAIT).await;
        }
        Ok(batch)
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        let log = self.log.clone();
        let mut state = lock(&log.0);
        self.follow(&state);
        for span in std::mem::take(&mut self.coverage).spans {
            let partition = &mut state.partitions[span.partition.parse::<usize>().expect("`read` has named it")];
            if self.rewound.remove(&span.partition).is_some() && number(span.until) < partition.acknowledged {
                self.rewound.insert(span.partition, number(span.until));
            }
            partition.acknowledged = partition.acknowledged.max(number(span.until));
        }
        Ok(())
    }

    async fn close(&mut self) {}

    fn coverage(&self) -> Coverage {
        self.coverage.clone()
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        self.coverage = Coverage::default();
        self.rewound.extend(positions.iter().map(|(name, position)| (name.clone(), number(*position))));
        Ok(())
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let log = self.log.clone();
        let state = lock(&log.0);
        self.follow(&state);
        let mut progress = Progress::default();
        progress.can_rewind = true;
        for (index, partition) in state.partitions.iter().enumerate() {
            progress.logs.push(Log {
                partition: index.to_string(),
                identity: Some(state.identity.to_string()),
                start: position(partition.start),
                end: position(partition.messages.len()),
                cursor: if state.is_subscribed {
                    Cursor::At(position(partition.acknowledged))
                } else {
                    Cursor::Missing(position(self.configured_start(partition)))
                },
            });
        }
        if state.is_subscribed {
            let lags = state.partitions.iter().map(|each| each.messages.len() - each.acknowledged.max(each.start));
            progress.lag = Some(lags.sum::<usize>() as u64);
            progress.coverage = self.read(&state, 0).1;
        }
        Ok(progress)
    }

    fn set_start(&mut self, start: Start) {
        self.start = start;
    }
}

const fn position(number: usize) -> Position {
    Position::new(number as u64)
}

fn number(position: Position) -> usize {
    usize::try_from(position.number()).unwrap_or(usize::MAX)
}
