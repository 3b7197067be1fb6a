//! An embedded relay can be dropped or aborted at any point and restarted in the same process.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, PublishError, PublishReport, Publisher};
use outbox_pg::{PgConfig, PgStore};
use outbox_relay::{Relay, RouteConfig};
use tokio_util::sync::CancellationToken;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{is_full, pass, until};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::load::{self, Background};
use crate::fixtures::recorder::Recorder;

fn rounds() -> usize {
    if is_full() { 30 } else { 6 }
}
const WINDOW: usize = 100;

/// Delays each publish, so that events are in flight when a run ends.
#[derive(Debug)]
struct Slow(Arc<Recorder>);

#[async_trait]
impl Publisher for Slow {
    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.0.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        pass(Duration::from_millis(fastrand::u64(0..10))).await;
        let report = self.0.publish(events).await;
        pass(Duration::from_millis(fastrand::u64(0..10))).await;
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.0.check().await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

fn small_window() -> RouteConfig {
    let mut config = config();
    config.window = WINDOW;
    config.batch_size = 50;
    config
}

/// Counts the relay's sessions, excluding those of the test and its writers.
const SESSIONS: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database()
                          AND application_name = 'outbox-relay'";

#[tokio::test(flavor = "multi_thread")]
async fn aborted_embedded_relay_restarts_without_losing_events() {
    let db = Database::shared("embedding");
    load::prepare(&db).await;
    let recorder = Recorder::new();
    let writers = Background::start(&db.url(), 4);
    let (mut stores, mut max_sessions, mut working) = (Vec::new(), 0, 0);
    for round in 0..rounds() {
        // Reuse each store for five runs.
        if round % 5 == 0 {
            stores.clear();
            stores.push(Arc::new(PgStore::new(&PgConfig::new(db.url()), "embedding").unwrap()));
        }
        // Some runs end while connecting or waiting for the previous run's lease, and others while publishing.
        let publishes = round % 3 > 0;
        if publishes {
            db.expire_leases().await;
        }
        let store = Arc::clone(&stores[0]);
        let publisher = Arc::new(Slow(Arc::clone(&recorder)));
        let relay = Relay::builder(store).publish(small_window(), publisher).build().unwrap();
        let (health, stop) = (relay.health(), CancellationToken::new());
        let before = recorder.arrivals().len();
        let drops = CancellationToken::new();
        let (stopped, drop_it) = (stop.clone(), drops.clone());
        let run = tokio::spawn(async move {
            tokio::select! {
                ended = relay.run(stopped.cancelled_owned()) => ended.unwrap(),
                () = drop_it.cancelled() => {}
            }
        });
        if publishes {
            until("the route is owned", || async { health.routes()[0].status().owner }).await;
            working += 1;
        }
        pass(Duration::from_millis(fastrand::u64(0..300))).await;
        max_sessions = max_sessions.max(db.number(SESSIONS).await);
        match round % 4 {
            1 => {
                drops.cancel();
                run.await.unwrap();
            }
            3 => {
                stop.cancel();
                run.await.unwrap();
            }
            _ => {
                run.abort();
                assert!(run.await.unwrap_err().is_cancelled());
            }
        }
        println!("round {round}: {} arrived", recorder.arrivals().len() - before);
    }
    println!("{working} runs ended while publishing; at most {max_sessions} sessions");
    writers.stop().await;
    db.expire_leases().await;
    let last = Embedded::start(&db.url(), small_window(), &recorder).await;
    until("the outbox is empty", || async { db.count("events").await == 0 }).await;
    last.stop().await;
    drop(stores);
    until("no session is left", || async { db.number(SESSIONS).await == 0 }).await;
    let verdict = load::history(&db).await.judge(recorder.arrivals());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= rounds() * WINDOW, "{verdict}");
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0));
}
