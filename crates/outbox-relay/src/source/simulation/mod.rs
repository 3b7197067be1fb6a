//! Runs two replicas of a consumer through seeded faults of the broker, the database and the network, under paused time.

#[cfg(test)]
mod on_postgres;
#[cfg(test)]
mod parts;

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use outbox_core::wire::Received;
use outbox_core::{Delivery, EventId, NewEvent, Payload, Position, Subscriber};
use outbox_fixtures::tier::workload;
use outbox_pg::unstable::JumpKind;
use outbox_testkit::memory::MemoryLog;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use self::parts::{BlindSubscriber, Network, Record, RemoteSubscriber, SimulatedDatabase, World, elapse};
use super::admission::Gate;
use super::decoder::Decoder;
use super::intake::Intake;
use super::subscription::SubscriptionHealth;
use super::tracker::{STALL_TIMEOUT, SubscriptionNames};
use crate::{HandlerPublisher, Relay, RouteConfig};

#[derive(Debug)]
struct Message {
    id: EventId,
    log: usize,
    partition: String,
    position: Position,
    /// An operator has moved the subscription past it.
    is_skipped: bool,
}

impl Message {
    fn lies_in(&self, Record { jump, log, starts, .. }: &Record) -> bool {
        if jump.from == jump.until {
            return self.log < *log || (self.log == *log && Some(&self.position) < starts.get(&self.partition));
        }
        (self.log, &self.partition) == (*log, &jump.partition) && (jump.from..jump.until).contains(&self.position)
    }
}

struct Replica {
    health: Arc<SubscriptionHealth>,
    _tasks: JoinSet<()>,
}

struct Run {
    broker: MemoryLog,
    network: Network,
    starts_from_now: bool,
    /// Parts of the subscription's name, for replicas that start from now on.
    address: u32,
    partitions: usize,
    log: usize,
    has_deleted: bool,
    /// The database has lost commits that no rewind can find.
    has_lost_positions: bool,
    messages: Vec<Message>,
}

impl Run {
    fn new(starts_from_now: bool) -> Self {
        let network = Network(Arc::default());
        Self {
            broker: MemoryLog::default(),
            network,
            starts_from_now,
            address: 0,
            partitions: 1,
            log: 0,
            has_deleted: false,
            has_lost_positions: false,
            messages: Vec::new(),
        }
    }

    fn world(&self) -> MutexGuard<'_, World> {
        self.network.0.lock().unwrap()
    }

    fn replica(&self, replica: usize, is_stuck: bool) -> Replica {
        let inner = self.broker.subscriber(self.starts_from_now);
        let subscriber =
            RemoteSubscriber { network: self.network.clone(), replica, inner, is_stuck, is_rewound: false };
        self.replica_with(replica, Box::new(subscriber))
    }

    fn replica_with(&self, replica: usize, subscriber: Box<dyn Subscriber>) -> Replica {
        let name = format!("group `test` of topic `{}` at {}", self.partitions, self.address);
        let health = Arc::new(SubscriptionHealth::new("test", None));
        let intake = Intake::new(
            subscriber,
            Arc::new(Gate { decoder: Decoder::new(None, None, None), admission: None }),
            fastrand::u64(1..6),
            Box::new(SimulatedDatabase { network: self.network.clone(), replica, subscription: name.clone() }),
            SubscriptionNames { own: name, configured: Vec::new() },
            Arc::clone(&health),
        );
        let mut tasks = JoinSet::new();
        tasks.spawn(async move { intake.run(&CancellationToken::new()).await });
        if self.world().has_handlers {
            let relay = self.relay();
            tasks.spawn(async { relay.run(std::future::pending()).await.unwrap() });
        }
        Replica { health, _tasks: tasks }
    }

    fn relay(&self) -> Relay {
        let queue = self.world().queue.another_consumer();
        let relay = Relay::builder(Arc::new(queue.clone()));
        let network = self.network.clone();
        let handler = HandlerPublisher::new(move |event| network.clone().handle(queue.clone(), event));
        let route = RouteConfig {
            poll_interval: Duration::from_secs(1),
            lease: Duration::from_secs(6),
            reads_after_failure: true,
            ..RouteConfig::new("handlers")
        };
        relay.publish(route, handler).build().unwrap()
    }

    fn publish(&mut self, partition: usize) -> EventId {
        let id = EventId::from_uuid(Uuid::from_u128(self.messages.len() as u128));
        let event = Received::new(id, NewEvent::new("order", partition.to_string(), "placed", Payload::raw_json("1")));
        let position = self.broker.append(partition, Delivery::Event(event));
        self.messages.push(Message {
            id,
            log: self.log,
            partition: partition.to_string(),
            position,
            is_skipped: false,
        });
        id
    }

    fn inject(&mut self, fault: Fault, replicas: &mut [Replica; 2]) {
        match fault {
            Fault::Crash => {
                let replica = fastrand::usize(..2);
                self.world().holder.take_if(|holder| *holder == replica);
                replicas[replica] = self.replica(replica, false);
            }
            Fault::RestoreEmpty => {
                self.has_lost_positions = true;
                self.world().restore_empty();
            }
            Fault::TwoPrimaries => {
                self.has_lost_positions = true;
                let mut world = self.world();
                if world.former.take().is_none() {
                    world.split(fastrand::usize(..2));
                }
            }
            Fault::LockOut => self.world().locked_out = Some(0),
            Fault::Failover => self.world().fail_over(6),
            Fault::Restore => self.world().fail_over(usize::MAX),
            Fault::FullQueue => self.world().is_full ^= true,
            Fault::Forget => self.broker.forget_subscription(),
            Fault::Retention => {
                self.has_deleted = true;
                self.broker.retain(fastrand::usize(..4));
            }
            Fault::Skip => {
                let passed = self.broker.skip(0);
                for message in self.messages.iter_mut().filter(|each| each.log == self.log && each.partition == "0") {
                    message.is_skipped |= passed.contains(&message.position);
                }
            }
            Fault::AddPartition if self.partitions < 3 => {
                self.partitions += 1;
                self.broker.add_partition();
            }
            // Another log at another address is a move to another broker, which starts afresh.
            Fault::Respell if self.log == 0 => self.address += 1,
            Fault::Recreate if self.address == 0 => {
                self.log += 1;
                self.world().current_log = self.log;
                self.broker.recreate();
            }
            Fault::AddPartition | Fault::Respell | Fault::Recreate => {}
        }
    }

    /// Each partition is an aggregate. Its stored events are handled once and in order, or are dead letters.
    fn judge_handlers(&self) -> Result<(), String> {
        let world = self.world();
        let is_dead =
            |id| world.queue.view(|queue| queue.dead_letters().iter().any(|dead| dead.envelope.event_id == id));
        for partition in (0..self.partitions).map(|partition| partition.to_string()) {
            let is_own =
                |id: &&EventId| self.messages.iter().any(|each| each.id == **id && each.partition == partition);
            let stored: Vec<_> = world.tables.events.iter().filter(is_own).filter(|id| !is_dead(**id)).collect();
            let handled: Vec<_> = world.tables.effects.iter().filter(is_own).collect();
            if world.has_handlers && handled != stored {
                return Err(format!("handled {handled:?} of {stored:?}"));
            }
        }
        Ok(())
    }

    fn judge(&self) -> Result<(), String> {
        let tables = &self.world().tables;
        let place = |message: &Message| tables.events.iter().position(|id| *id == message.id);
        let mut last_places = BTreeMap::new();
        for message in &self.messages {
            if tables.records.iter().any(|record| message.lies_in(record)) {
                continue;
            }
            let place = place(message).ok_or_else(|| format!("lost {message:?}"))?;
            if last_places.insert((message.log, &message.partition), place) > Some(place) {
                return Err(format!("reordered {message:?}"));
            }
        }
        for record in &tables.records {
            let mut within = self.messages.iter().filter(|message| message.lies_in(record));
            let is_true = match record.jump.kind {
                JumpKind::Gap => {
                    self.has_deleted && within.any(|each| place(each).is_none_or(|at| at >= record.stored))
                }
                JumpKind::PossibleGap => {
                    self.has_deleted || self.log > 0 || self.has_lost_positions || within.any(|each| each.is_skipped)
                }
            };
            if !is_true {
                return Err(format!("false {record:?}"));
            }
        }
        Ok(())
    }
}

#[derive(Debug, Clone, Copy)]
enum Fault {
    Crash,
    Failover,
    Restore,
    FullQueue,
    Forget,
    Retention,
    Skip,
    AddPartition,
    Respell,
    Recreate,
    /// A restore to before the first position.
    RestoreEmpty,
    /// Starts or ends a time in which the replicas write to different servers.
    TwoPrimaries,
    /// The first replica loses its login for good.
    LockOut,
}

/// Chooses the kinds of faults of one run.
fn choose_faults(has_handlers: bool) -> Vec<Fault> {
    use Fault::*;

    let mut faults =
        vec![Failover, Restore, FullQueue, Forget, Retention, Skip, AddPartition, Respell, Recreate, LockOut];
    faults.retain(|_| fastrand::bool());
    faults.push(Crash);

    // Each server would need a queue and handlers of its own for these.
    match fastrand::u8(..4) {
        _ if has_handlers => {}
        0 => faults.push(TwoPrimaries),
        1 => {
            // If the broker loses its record of the progress too, the consumer cannot be told from a new one.
            faults.retain(|fault| !matches!(fault, Forget | Retention | Recreate));
            faults.push(RestoreEmpty);
        }
        _ => {}
    }
    faults
}

async fn simulate(seed: u64) -> Result<(), String> {
    fastrand::seed(seed);
    // The engines make a seed several times slower.
    let has_handlers = seed.is_multiple_of(10);
    let faults = choose_faults(has_handlers);

    let mut run = Run::new(fastrand::bool());
    run.world().has_handlers = has_handlers;
    run.world().is_exclusive = fastrand::u8(..3) == 0;
    run.world().hides_deletions = fastrand::u8(..3) == 0;
    let mut replicas = [run.replica(0, false), run.replica(1, false)];
    elapse(Duration::from_millis(100)).await;
    run.world().back_up();

    run.world().has_faults = true;
    let mut history = Vec::new();
    for _ in 0..40 {
        if fastrand::u8(..3) == 0 {
            let fault = faults[fastrand::usize(..faults.len())];
            history.push((run.messages.len(), fault));
            run.inject(fault, &mut replicas);
        } else {
            run.publish(fastrand::usize(..run.partitions));
        }
        elapse(Duration::from_millis(fastrand::u64(..1_200))).await;
    }
    run.world().has_faults = false;
    run.world().is_full = false;
    run.world().former = None;
    // A replica that is locked out keeps its share for 30 s.
    let is_locked_out = run.world().locked_out.is_some();
    elapse(Duration::from_secs(if is_locked_out { 70 } else { 30 })).await;

    let explain = |problem: String, run: &Run| {
        format!("seed {seed}: {problem} after {history:?}: {:?}", run.world().tables.records)
    };
    run.judge().and_then(|()| run.judge_handlers()).map_err(|problem| explain(problem, &run))?;
    let last: Vec<EventId> = (0..run.partitions).map(|partition| run.publish(partition)).collect();
    elapse(Duration::from_secs(if is_locked_out { 40 } else { 2 })).await;
    let has_resumed = last.iter().all(|id| run.world().tables.events.contains(id));
    if !has_resumed || replicas[usize::from(is_locked_out)..].iter().any(|replica| replica.health.problem().is_some()) {
        return Err(explain("receiving did not resume".to_owned(), &run));
    }
    Ok(())
}

fn run_seeds(seeds: impl Iterator<Item = u64>) {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let failures: Vec<String> = seeds.filter_map(|seed| runtime().block_on(simulate(seed)).err()).take(8).collect();
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn every_message_is_handled_once_in_order_or_lies_in_a_record() {
    run_seeds(0..workload(12, 300, 300));
}

#[test]
fn batch_from_a_recreated_log_does_not_move_the_old_position() {
    run_seeds([45_726, 71_281, 79_518, 80_288, 94_902, 98_846].into_iter());
}

#[test]
fn idle_replica_without_a_database_does_not_hold_up_a_rewind() {
    run_seeds([3_895].into_iter());
}

mod slow {
    #[test]
    #[ignore = "runs with --full"]
    fn seeds_below_20_000() {
        super::run_seeds(0..20_000);
    }

    #[test]
    #[ignore = "runs with --full"]
    fn seeds_below_40_000() {
        super::run_seeds(20_000..40_000);
    }

    #[test]
    #[ignore = "runs with --full"]
    fn seeds_below_60_000() {
        super::run_seeds(40_000..60_000);
    }

    #[test]
    #[ignore = "runs with --full"]
    fn seeds_below_80_000() {
        super::run_seeds(60_000..80_000);
    }

    #[test]
    #[ignore = "runs with --full"]
    fn seeds_below_100_000() {
        super::run_seeds(80_000..100_000);
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_that_silently_receives_nothing_is_an_error_unless_a_peer_receives() {
    let mut run = Run::new(false);
    let stuck = run.replica(0, true);
    elapse(2 * STALL_TIMEOUT).await;
    assert_eq!(stuck.health.problem(), None);
    run.publish(0);
    elapse(2 * STALL_TIMEOUT).await;
    assert!(stuck.health.problem().unwrap().contains("messages wait at the broker"));
    let _peer = run.replica(1, false);
    elapse(Duration::from_secs(20)).await;
    assert_eq!(stuck.health.problem(), None);
}

#[tokio::test(start_paused = true)]
async fn failed_acknowledgement_without_a_known_lag_is_a_problem_only_while_its_message_returns() {
    let run = Run::new(false);
    let subscriber = BlindSubscriber::default();
    let has_message = Arc::clone(&subscriber.has_message);
    has_message.store(true, Relaxed);
    let replica = run.replica_with(0, Box::new(subscriber));

    for _ in 0..2 * STALL_TIMEOUT.as_secs() / 10 {
        elapse(Duration::from_secs(10)).await;
        assert!(replica.health.problem().unwrap().contains("may not delete"));
    }

    has_message.store(false, Relaxed);
    elapse(STALL_TIMEOUT + Duration::from_secs(10)).await;
    assert_eq!(replica.health.problem(), None);
}

#[tokio::test(start_paused = true)]
async fn replica_that_cannot_store_gives_up_its_share_until_it_can() {
    let mut run = Run::new(false);
    run.world().is_exclusive = true;
    let first = run.replica(0, false);
    elapse(Duration::from_secs(1)).await;
    let second = run.replica(1, false);

    run.world().locked_out = Some(0);
    let id = run.publish(0);
    elapse(Duration::from_secs(25)).await;
    assert_eq!(run.world().tables.events, []);
    elapse(Duration::from_secs(10)).await;
    assert_eq!(run.world().tables.events, [id]);

    drop(second);
    run.world().holder = None;
    elapse(Duration::from_secs(60)).await;
    assert_eq!(run.world().holder, None);
    assert_eq!(first.health.problem().as_deref(), Some("login refused"));

    run.world().locked_out = None;
    let next = run.publish(0);
    elapse(Duration::from_secs(5)).await;
    assert_eq!(run.world().tables.events, [id, next]);
    assert_eq!(first.health.problem(), None);
}
