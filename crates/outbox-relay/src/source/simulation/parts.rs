//! A database that can lose commits, and a network that delays and loses calls and responses.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::wire::Received;
use outbox_core::{
    Coverage, Delivery, Envelope, ErrorKind, EventId, NewEvent, Payload, Position, Progress, PublishError, Span, Start,
    SubscribeError, Subscriber,
};
use outbox_pg::inbox::HandledType;
use outbox_pg::unstable::{Jump, Watermark, Watermarks};
use outbox_testkit::memory::{Backup, MemoryStore};
use tokio::time::Instant;
use uuid::Uuid;

use crate::HandlerError;
use crate::source::admission::Gate;
use crate::source::database::{Batch, Checkpoint, Database, DatabaseError, Insertion};
use crate::source::misfits::MappingProblems;
use crate::source::tracker::Tracker;

#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) jump: Jump,
    /// The log of the watermark after the jump.
    pub(super) log: usize,
    /// How many events had been stored by then.
    pub(super) stored: usize,
    /// The first retained position of each partition.
    pub(super) starts: BTreeMap<String, Position>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Tables {
    pub(super) watermarks: Vec<Watermark>,
    /// The inbox, in the order of arrival.
    pub(super) events: Vec<EventId>,
    /// What the handlers have committed.
    pub(super) effects: Vec<EventId>,
    pub(super) records: Vec<Record>,
}

#[derive(Debug, Default)]
pub(super) struct World {
    pub(super) tables: Tables,
    pub(super) queue: MemoryStore,
    /// Without handlers, the queue stays empty.
    pub(super) has_handlers: bool,
    /// The database after each commit.
    pub(super) commits: Vec<(Tables, Backup)>,
    pub(super) server: u32,
    /// For a watermark that does not know its log.
    pub(super) current_log: usize,
    pub(super) is_full: bool,
    pub(super) has_faults: bool,
    /// A former primary that still accepts one replica's writes, which are lost with it.
    pub(super) former: Option<FormerPrimary>,
    /// The replica that can no longer reach the database.
    pub(super) locked_out: Option<usize>,
    /// Whether the broker delivers to one replica only, until that one leaves.
    pub(super) is_exclusive: bool,
    /// The replica that has the subscription of such a broker.
    pub(super) holder: Option<usize>,
    /// Whether subscribers pass deleted messages without noticing.
    pub(super) hides_deletions: bool,
}

#[derive(Debug)]
pub(super) struct FormerPrimary {
    pub(super) replica: usize,
    pub(super) server: u32,
    pub(super) tables: Tables,
}

impl World {
    pub(super) fn back_up(&mut self) {
        self.commits.push((self.tables.clone(), self.queue.backup()));
    }

    /// Moves to a new server that lacks up to this many commits.
    pub(super) fn fail_over(&mut self, most: usize) {
        let kept = self.commits.len() - fastrand::usize(..self.commits.len().min(most));
        self.commits.truncate(kept);
        let (tables, queue) = self.commits[kept - 1].clone();
        self.tables = tables;
        self.queue.restore(queue);
        self.server += 1;
    }

    /// Moves to a new server, from a backup that is older than the consumer.
    pub(super) fn restore_empty(&mut self) {
        self.tables = Tables::default();
        self.commits.clear();
        self.back_up();
        self.server += 1;
    }

    /// Moves to a new server, while `replica` keeps its connections to the old one.
    pub(super) fn split(&mut self, replica: usize) {
        self.former = Some(FormerPrimary { replica, server: self.server, tables: self.tables.clone() });
        self.fail_over(3);
    }

    /// Returns the tables that a replica's connections lead to, and the name of their server.
    fn reached_by(&mut self, replica: usize) -> Result<(&mut Tables, u32), String> {
        if self.locked_out == Some(replica) {
            return Err("login refused".to_owned());
        }
        Ok(match &mut self.former {
            Some(former) if former.replica == replica => (&mut former.tables, former.server),
            _ => (&mut self.tables, self.server),
        })
    }
}

#[derive(Debug, Clone)]
pub(super) struct Network(pub(super) Arc<Mutex<World>>);

impl Network {
    /// Carries a request or a response. A long delay stands for a frozen process.
    async fn carry(&self) -> Result<(), String> {
        let luck = if self.0.lock().unwrap().has_faults { fastrand::u8(..100) } else { 100 };
        let longest = match luck {
            0 => 15_000,
            1..20 => 500,
            20..23 => return Err("lost".to_owned()),
            _ => return Ok(()),
        };
        elapse(Duration::from_millis(fastrand::u64(1..longest))).await;
        Ok(())
    }

    async fn commit<T>(&self, change: impl FnOnce(&mut World) -> T) -> Result<T, String> {
        self.carry().await?;
        let output = {
            let world = &mut *self.0.lock().unwrap();
            let output = change(world);
            if world.has_faults {
                world.back_up();
            }
            output
        };
        self.carry().await.map(|()| output)
    }

    /// Runs the transaction of a Rust handler, which commits its effect with the removal of the event.
    pub(super) async fn handle(self, queue: MemoryStore, event: Envelope) -> Result<(), HandlerError> {
        let transaction = |world: &mut World| {
            if queue.complete(event.id, event.event_id).map_err(|error| error.to_string())? {
                world.tables.effects.push(event.event_id);
            }
            Ok(())
        };
        let result = self.commit(transaction).await.flatten();
        result.map_err(|problem| PublishError::new(ErrorKind::Unavailable, problem).into())
    }

    async fn request<T>(&self, call: impl Future<Output = Result<T, SubscribeError>>) -> Result<T, SubscribeError> {
        self.carry().await.map_err(SubscribeError::new)?;
        let result = call.await;
        self.carry().await.map_err(SubscribeError::new)?;
        result
    }
}

#[derive(Debug)]
pub(super) struct SimulatedDatabase {
    pub(super) network: Network,
    pub(super) replica: usize,
    pub(super) subscription: String,
}

#[async_trait]
impl Database for SimulatedDatabase {
    async fn count_queued(&mut self, limit: u64) -> Result<u64, DatabaseError> {
        let mut world = self.network.0.lock().unwrap();
        world.reached_by(self.replica).map_err(DatabaseError::Simulated)?;
        Ok(if world.is_full { limit } else { 0 })
    }

    async fn types_of_all_versions(&mut self, _: &Gate) -> Result<Vec<HandledType>, DatabaseError> {
        Ok(Vec::new())
    }

    async fn has_received(&mut self, _: Duration) -> Result<bool, DatabaseError> {
        Ok(false)
    }

    async fn has_asynchronous_standby(&mut self) -> bool {
        true
    }

    async fn checkpoint(&mut self, tracker: &Tracker) -> Result<Checkpoint, DatabaseError> {
        let revise =
            |world: &mut World| {
                let current_log = world.current_log;
                let (tables, server) = world.reached_by(self.replica)?;
                let watermarks = Watermarks { rows: tables.watermarks.clone(), server: server.to_string() };
                let proposal = tracker.propose(watermarks);
                let revision = proposal.revision();
                for watermark in revision.watermarks {
                    let log = watermark.log.as_ref().map_or(current_log, |log| log.parse().unwrap());
                    for jump in revision.jumps.iter().filter(|jump| {
                        jump.partition == watermark.partition && watermark.subscription == self.subscription
                    }) {
                        let starts = tracker.logs().values().map(|log| (log.partition.clone(), log.start)).collect();
                        tables.records.push(Record { jump: jump.clone(), log, stored: tables.events.len(), starts });
                    }
                    tables.watermarks.retain(|old| {
                        (&old.subscription, &old.partition) != (&watermark.subscription, &watermark.partition)
                    });
                    tables.watermarks.push(watermark);
                }
                Ok(Checkpoint { proposal, gaps: Vec::new() })
            };
        self.network.commit(revise).await.flatten().map_err(DatabaseError::Simulated)
    }

    /// Follows `queue_store.sql` and `positions_advance.sql`.
    async fn insert(
        &mut self,
        batch: &Batch,
        coverage: &Coverage,
        _: &MappingProblems,
    ) -> Result<Insertion, DatabaseError> {
        let Coverage { spans, identities, .. } = coverage;
        let continues = |span: &Span, watermark: &Watermark| {
            let log = identities.get(&span.partition);
            (&watermark.subscription, &watermark.partition) == (&self.subscription, &span.partition)
                && span.from <= watermark.stored_until
                && watermark.log.as_ref().zip(log).is_none_or(|(stored, known)| stored == known)
        };
        let store = |world: &mut World| {
            let queue = world.has_handlers.then(|| world.queue.clone());
            let (tables, _) = world.reached_by(self.replica)?;
            let rows =
                spans.iter().map(|span| tables.watermarks.iter().position(|watermark| continues(span, watermark)));
            let Some(rows) = rows.collect::<Option<Vec<_>>>() else { return Ok(Insertion::Refused) };
            for (row, span) in rows.into_iter().zip(spans) {
                tables.watermarks[row].stored_until = tables.watermarks[row].stored_until.max(span.until);
            }
            let before = tables.events.len();
            for message in &batch.messages {
                if let Delivery::Event(event) = &message.delivery
                    && !tables.events.contains(&event.event_id)
                {
                    tables.events.push(event.event_id);
                    if let Some(queue) = &queue {
                        let copy = NewEvent::new("order", &event.aggregate_id, "placed", Payload::raw_json("1"));
                        queue.insert(&copy.with_event_id(event.event_id));
                    }
                }
            }
            Ok(Insertion::Stored { new_events: (tables.events.len() - before) as u64 })
        };
        self.network.commit(store).await.flatten().map_err(DatabaseError::Simulated)
    }

    async fn probe(&mut self) -> Result<(), DatabaseError> {
        self.network.carry().await.map_err(DatabaseError::Simulated)?;
        self.network.0.lock().unwrap().reached_by(self.replica).map(drop).map_err(DatabaseError::Simulated)
    }

    async fn close_if_idle(&mut self) {}
}

#[derive(Debug)]
pub(super) struct RemoteSubscriber {
    pub(super) network: Network,
    pub(super) replica: usize,
    pub(super) inner: Box<dyn Subscriber>,
    /// It receives nothing, and reports no error.
    pub(super) is_stuck: bool,
    /// It was told where to continue, so it notices a deletion there.
    pub(super) is_rewound: bool,
}

impl RemoteSubscriber {
    /// Takes the subscription if it is free, and returns whether this replica may receive.
    fn claim(&self) -> bool {
        let mut world = self.network.0.lock().unwrap();
        !world.is_exclusive || *world.holder.get_or_insert(self.replica) == self.replica
    }

    /// Returns what the subscriber can tell of a coverage.
    fn observed(&self, mut coverage: Coverage) -> Coverage {
        if self.network.0.lock().unwrap().hides_deletions && !self.is_rewound {
            for deletion in std::mem::take(&mut coverage.deletions) {
                let spans = coverage.spans.iter_mut().filter(|span| span.partition == deletion.partition);
                spans.for_each(|span| span.from = deletion.until);
            }
        }
        coverage
    }
}

#[async_trait]
impl Subscriber for RemoteSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        let max = if self.claim() && !self.is_stuck { max } else { 0 };
        self.network.request(self.inner.receive(max)).await
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        self.is_rewound = false;
        self.network.request(self.inner.acknowledge()).await
    }

    async fn close(&mut self) {}

    async fn withdraw(&mut self) -> bool {
        self.network.0.lock().unwrap().holder.take_if(|holder| *holder == self.replica).is_some()
    }

    fn coverage(&self) -> Coverage {
        self.observed(self.inner.coverage())
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        self.is_rewound = true;
        self.network.request(self.inner.rewind(positions)).await
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let mut progress = self.network.request(self.inner.progress()).await?;
        progress.coverage = self.observed(progress.coverage);
        Ok(progress)
    }

    fn set_start(&mut self, start: Start) {
        self.inner.set_start(start);
    }
}

/// A subscriber that may neither delete nor count its messages, like an SQS role with only `sqs:ReceiveMessage`.
#[derive(Debug, Default)]
pub(super) struct BlindSubscriber {
    /// Cleared once another replica has deleted the queue's only message.
    pub(super) has_message: Arc<AtomicBool>,
    hidden_until: Option<Instant>,
    has_receipt: bool,
}

impl BlindSubscriber {
    const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(30);
}

#[async_trait]
impl Subscriber for BlindSubscriber {
    async fn receive(&mut self, _: usize) -> Result<Vec<Delivery>, SubscribeError> {
        let is_hidden = self.hidden_until.is_some_and(|until| Instant::now() < until);
        self.has_receipt = self.has_message.load(Relaxed) && !is_hidden;
        if !self.has_receipt {
            elapse(Duration::from_secs(1)).await;
            return Ok(Vec::new());
        }

        self.hidden_until = Some(Instant::now() + Self::VISIBILITY_TIMEOUT);
        let event = NewEvent::new("order", "1", "placed", Payload::raw_json("1"));
        Ok(vec![Delivery::Event(Received::new(EventId::from_uuid(Uuid::from_u128(1)), event))])
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        if self.has_receipt { Err(SubscribeError::new("may not delete")) } else { Ok(()) }
    }

    async fn close(&mut self) {}

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        Err(SubscribeError::new("may not count"))
    }
}

pub(super) async fn elapse(time: Duration) {
    // tidy: the clock is paused
    tokio::time::sleep(time).await;
}
