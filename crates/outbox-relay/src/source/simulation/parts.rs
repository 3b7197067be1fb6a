//! A database that can lose commits, and a network that delays and loses calls and responses.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{
    Coverage, Delivery, Envelope, ErrorKind, EventId, NewEvent, Payload, Position, Progress, PublishError, Span, Start,
    SubscribeError, Subscriber,
};
use outbox_pg::inbox::{HandledType, Jump, Mark, Marks};
use outbox_testkit::memory::{Backup, MemoryStore};

use crate::HandlerError;
use crate::source::admission::Gate;
use crate::source::database::{Batch, Checkpoint, Database};
use crate::source::misfits::Misfits;
use crate::source::tracker::Tracker;

#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) jump: Jump,
    /// The log of the mark after the jump.
    pub(super) log: usize,
    /// How many events had been stored by then.
    pub(super) stored: usize,
    /// The first retained position of each partition.
    pub(super) starts: BTreeMap<String, Position>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Tables {
    pub(super) marks: Vec<Mark>,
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
    /// For a mark that does not know its log.
    pub(super) current_log: usize,
    pub(super) is_full: bool,
    pub(super) has_faults: bool,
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
    pub(super) subscription: String,
}

#[async_trait]
impl Database for SimulatedDatabase {
    async fn count(&mut self, limit: u64) -> Result<u64, String> {
        Ok(if self.network.0.lock().unwrap().is_full { limit } else { 0 })
    }

    async fn recorded(&mut self, _: &Gate) -> Result<Vec<HandledType>, String> {
        Ok(Vec::new())
    }

    async fn has_received(&mut self, _: Duration) -> Result<bool, String> {
        Ok(false)
    }

    async fn has_asynchronous_standby(&mut self) -> bool {
        true
    }

    async fn checkpoint(&mut self, tracker: &Tracker) -> Result<Option<Checkpoint>, String> {
        let revise = |World { tables, server, current_log, .. }: &mut World| {
            let proposal =
                tracker.propose(Marks { rows: tables.marks.clone(), server: server.to_string(), stores_logs: true });
            let revision = proposal.revision();
            for mark in revision.marks {
                let log = mark.log.as_ref().map_or(*current_log, |log| log.parse().unwrap());
                for jump in revision
                    .jumps
                    .iter()
                    .filter(|jump| jump.partition == mark.partition && mark.subscription == self.subscription)
                {
                    let starts = tracker.logs().values().map(|log| (log.partition.clone(), log.start)).collect();
                    tables.records.push(Record { jump: jump.clone(), log, stored: tables.events.len(), starts });
                }
                tables.marks.retain(|old| (&old.subscription, &old.partition) != (&mark.subscription, &mark.partition));
                tables.marks.push(mark);
            }
            Some((proposal, Vec::new()))
        };
        self.network.commit(revise).await
    }

    /// Follows `queue_store.sql` and `positions_advance.sql`.
    async fn insert(&mut self, batch: &Batch, coverage: &Coverage, _: &Misfits) -> Result<Option<u64>, String> {
        let Batch::Final(messages) = batch else { panic!("{batch:?}") };
        let Coverage { spans, identities, .. } = coverage;
        let continues = |span: &Span, mark: &Mark| {
            let log = identities.get(&span.partition);
            (&mark.subscription, &mark.partition) == (&self.subscription, &span.partition)
                && span.from <= mark.stored_until
                && mark.log.as_ref().zip(log).is_none_or(|(stored, known)| stored == known)
        };
        let store = |World { tables, queue, has_handlers, .. }: &mut World| {
            let rows = spans.iter().map(|span| tables.marks.iter().position(|mark| continues(span, mark)));
            for (row, span) in rows.collect::<Option<Vec<_>>>()?.into_iter().zip(spans) {
                tables.marks[row].stored_until = tables.marks[row].stored_until.max(span.until);
            }
            let before = tables.events.len();
            for message in messages {
                if let Delivery::Event(event) = message
                    && !tables.events.contains(&event.event_id)
                {
                    tables.events.push(event.event_id);
                    if *has_handlers {
                        let copy = NewEvent::new("order", &event.aggregate_id, "placed", Payload::raw_json("1"));
                        queue.insert(&copy.with_event_id(event.event_id));
                    }
                }
            }
            Some((tables.events.len() - before) as u64)
        };
        self.network.commit(store).await
    }

    async fn close_if_idle(&mut self) {}
}

#[derive(Debug)]
pub(super) struct RemoteSubscriber {
    pub(super) network: Network,
    pub(super) inner: Box<dyn Subscriber>,
    /// It receives nothing, and reports no error.
    pub(super) is_stuck: bool,
}

#[async_trait]
impl Subscriber for RemoteSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        self.network.request(self.inner.receive(if self.is_stuck { 0 } else { max })).await
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        self.network.request(self.inner.acknowledge()).await
    }

    async fn close(&mut self) {}

    fn coverage(&self) -> Coverage {
        self.inner.coverage()
    }

    async fn rewind(&mut self, positions: &[(String, Position)]) -> Result<(), SubscribeError> {
        self.network.request(self.inner.rewind(positions)).await
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        self.network.request(self.inner.progress()).await
    }

    fn set_start(&mut self, start: Start) {
        self.inner.set_start(start);
    }
}

pub(super) async fn elapse(time: Duration) {
    // tidy: the clock is paused
    tokio::time::sleep(time).await;
}
