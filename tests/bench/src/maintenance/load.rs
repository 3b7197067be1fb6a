//! Steady streams of messages, and how long they wait for acknowledgements.

use std::error::Error;
use std::time::{Duration, Instant};

use outbox_core::EventId;
use outbox_testkit::history::{History, Verdict};
use serde_json::Value;
use sqlx::{Connection as _, PgConnection};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{MissedTickBehavior, interval, sleep, sleep_until, timeout};
use uuid::Uuid;

use super::TIMEOUT;
use crate::Outcome;

/// Messages per second.
pub(super) const RATE: u32 = 50;
pub(super) const AGGREGATES: u32 = 10;
const INTERVAL: Duration = Duration::from_millis(1_000 / RATE as u64);

pub(super) const BACKLOG: u32 = 8_000;
/// Above the number of any steady event.
const FIRST_OF_BACKLOGS: u32 = 1_000_000_000;
const HEAD_START: Duration = Duration::from_millis(150);

/// The default of async-nats. lapin has none.
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_millis(100);

const INSERT: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', $1, 'order.placed', json_build_object('n', $2::bigint))";
const INSERT_BACKLOG: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
    SELECT 'order', 'busy-' || n % $3, 'order.placed', json_build_object('n', n) FROM generate_series($1, $2) AS n";
const OLDEST_AGE: &str =
    "SELECT greatest(0, extract(epoch FROM clock_timestamp() - min(created_at)))::float8 FROM outbox.events";

pub(super) type TaskResult<T = ()> = Result<T, Box<dyn Error + Send + Sync>>;

/// A broker's client library.
pub(super) trait Client: Send + 'static {
    /// Publishes a message and waits for its acknowledgement.
    fn send(&mut self) -> impl Future<Output = TaskResult> + Send;
}

#[derive(Debug)]
pub(super) struct Progress {
    /// When the oldest unacknowledged message was created, or is due.
    oldest: Instant,
    longest_wait: Duration,
    messages: u32,
}

impl Progress {
    /// Records the acknowledgement of a client's oldest message.
    pub(super) fn acknowledge(&mut self) {
        self.advance(self.oldest + INTERVAL);
    }

    fn advance(&mut self, oldest: Instant) {
        self.longest_wait = self.longest_wait.max(self.oldest.elapsed());
        self.oldest = oldest;
        self.messages += 1;
    }
}

/// A task that produces [`RATE`] messages per second.
pub(super) struct Load {
    progress: watch::Sender<Progress>,
    changes: watch::Receiver<Progress>,
    task: JoinHandle<TaskResult>,
}

impl Load {
    /// The task must return once its channel is closed.
    pub(super) fn spawn<F>(task: impl FnOnce(watch::Sender<Progress>) -> F) -> Self
    where
        F: Future<Output = TaskResult> + Send + 'static,
    {
        let start = Progress { oldest: Instant::now(), longest_wait: Duration::ZERO, messages: 0 };
        let (progress, changes) = watch::channel(start);
        Self { task: tokio::spawn(task(progress.clone())), progress, changes }
    }

    /// Commits numbered events. An event waits until the relay deletes it, up to 100 ms after its acknowledgement.
    pub(super) async fn outbox(url: &str) -> Outcome<Self> {
        let mut connection = PgConnection::connect(url).await?;
        let mut ticks = interval(INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        Ok(Self::spawn(|progress| async move {
            while !progress.is_closed() {
                ticks.tick().await;
                let number = progress.borrow().messages;
                sqlx::query(INSERT).bind(aggregate(number)).bind(i64::from(number)).execute(&mut connection).await?;
                let age: f64 = sqlx::query_scalar(OLDEST_AGE).fetch_one(&mut connection).await?;
                progress.send_modify(|progress| progress.advance(Instant::now() - Duration::from_secs_f64(age)));
            }
            Ok(())
        }))
    }

    /// Sends one message at a time, and retries it until it is acknowledged.
    pub(super) fn retrying(mut client: impl Client) -> Self {
        Self::spawn(|progress| async move {
            while !progress.is_closed() {
                let due = progress.borrow().oldest;
                sleep_until(due.into()).await;
                match timeout(SEND_TIMEOUT, client.send()).await {
                    Ok(Ok(())) => progress.send_modify(Progress::acknowledge),
                    // tidy: the client's backoff
                    _ => sleep(RETRY_DELAY).await,
                }
            }
            Ok(())
        })
    }

    /// Waits until all messages up to `time` are acknowledged.
    pub(super) async fn reach(&mut self, time: Instant) -> Outcome {
        tokio::select! {
            reached = timeout(TIMEOUT, self.changes.wait_for(|progress| progress.oldest > time)) => {
                Ok(reached?.map(drop)?)
            }
            result = &mut self.task => Err(format!("the load ended: {result:?}").into()),
        }
    }

    pub(super) fn take_longest_wait(&self) -> Duration {
        let mut wait = Duration::ZERO;
        self.progress.send_modify(|progress| wait = std::mem::take(&mut progress.longest_wait));
        wait
    }

    /// Returns the number of messages.
    pub(super) async fn stop(self) -> Outcome<u32> {
        drop(self.changes);
        timeout(TIMEOUT, self.task).await??.map_err(|error| error.to_string())?;
        Ok(self.progress.borrow().messages)
    }
}

/// Commits backlogs of numbered events.
pub(super) struct Backlogs {
    connection: PgConnection,
    size: u32,
    aggregates: u32,
    /// The number of the next event.
    next: u32,
}

impl Backlogs {
    pub(super) async fn new(url: &str, size: u32, aggregates: u32) -> Outcome<Self> {
        Ok(Self { connection: PgConnection::connect(url).await?, size, aggregates, next: FIRST_OF_BACKLOGS })
    }

    /// Commits one, and returns while the relay is delivering it.
    pub(super) async fn commit(&mut self) -> Outcome {
        let numbers = [self.next, self.next + self.size - 1, self.aggregates].map(i64::from);
        let insert = numbers.into_iter().fold(sqlx::query(INSERT_BACKLOG), sqlx::query::Query::bind);
        insert.execute(&mut self.connection).await?;
        self.next += self.size;
        // tidy: the relay's head start
        sleep(HEAD_START).await;
        Ok(())
    }
}

fn aggregate(number: u32) -> String {
    (number % AGGREGATES).to_string()
}

/// Compares the stored payloads with the events of [`Load::outbox`] and the backlogs, ignoring the client's messages.
pub(super) fn judge(written: u32, backlogs: &Backlogs, payloads: &[Vec<u8>]) -> Verdict {
    let id = |number: u64| EventId::from_uuid(Uuid::from_u64_pair(0, number));
    let mut history = History::default();
    for number in 0..written {
        history.committed(id(number.into()), &aggregate(number), number.into());
    }
    for number in FIRST_OF_BACKLOGS..backlogs.next {
        history.committed(id(number.into()), &format!("busy-{}", number % backlogs.aggregates), number.into());
    }
    let numbers = payloads.iter().filter_map(|payload| serde_json::from_slice::<Value>(payload).ok()?["n"].as_u64());
    history.judge(numbers.map(id))
}
