//! The commit rate of single inserts with no trigger, with the doorbell, and with a trigger that
//! notifies for each row. Relays deliver the events during each measurement.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use outbox_core::Buckets;
use outbox_pg::{Doorbell, PgConfig, PgStore, SchemaName, migrate};
use outbox_relay::{Relay, RouteConfig};
use sqlx::{Connection as _, Executor as _, PgConnection};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use crate::Outcome;
use crate::backlog::reset_database;
use crate::machine::Meter;
use crate::report::{Contestant, Figures};
use crate::servers::Servers;
use crate::store::NoOpPublisher;

/// The fallback poll interval of a relay that receives no notification.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(2);

pub(super) const ABOUT: &str = "\
Producers commit single inserts as fast as possible, each on its own connection, while relays deliver the events.
The variants differ in wake-up mechanism and number of relays.
All relays run in one process and share CPUs with the producers and the database.";

/// `_3` in a name means three relays. With `_one_busy`, all events have the same aggregate, so one relay does all the
/// work.
pub(super) const CONTESTANTS: [Contestant; 7] = [
    Contestant::new("doorbell", "a trigger that notifies only while relays sleep, the default")
        .against(&["no_trigger"]),
    Contestant::new("doorbell_3", "the same with three relays").against(&["no_trigger_3"]),
    Contestant::new("doorbell_3_one_busy", "three relays, one of which owns the only aggregate")
        .against(&["no_trigger_3_one_busy"]),
    Contestant::new("notify_each_row", "a conventional trigger with one notification per row").against(&["no_trigger"]),
    Contestant::new("no_trigger", "the relay polls"),
    Contestant::new("no_trigger_3", "three relays poll"),
    Contestant::new("no_trigger_3_one_busy", "three relays, one of which owns the only aggregate"),
];

const NOTIFY_EACH_ROW: &str = "
    CREATE FUNCTION outbox.notify_each() RETURNS trigger LANGUAGE plpgsql AS
      $$ BEGIN PERFORM pg_notify('outbox_each', ''); RETURN NULL; END $$;
    CREATE TRIGGER notify_each AFTER INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION outbox.notify_each();";

const INSERT: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                      VALUES ('order', $1, 'order.placed', '{\"total_cents\":4200}')";

pub(super) async fn commits(
    url: &str,
    design: &str,
    writers: usize,
    duration: Duration,
    servers: &Servers,
) -> Outcome<Figures> {
    let mut connection = reset_database(url).await?;
    let schema = SchemaName::default();
    migrate::up(&mut connection, &schema).await?;
    let has_doorbell = design.starts_with("doorbell");
    if !has_doorbell {
        migrate::remove_doorbell(&mut connection, &schema).await?;
    }
    if design == "notify_each_row" {
        connection.execute(sqlx::raw_sql(NOTIFY_EACH_ROW)).await?;
    }
    let relays = if design.contains("_3") { 3 } else { 1 };
    let (pg, shutdown, mut running, mut health) =
        (PgConfig::new(url), CancellationToken::new(), JoinSet::new(), Vec::new());
    // Dropping the set aborts the doorbell tasks.
    let mut doorbells = JoinSet::new();
    for number in 1..=relays {
        let store = Arc::new(PgStore::new(&pg, format!("bench-{number}"))?);
        let mut config = RouteConfig::new("bench");
        // A short lease speeds up the rebalance, which waits until a relay has run for a third of the lease.
        config.lease = RouteConfig::MIN_LEASE;
        let builder = Relay::builder(store).promoting_every(RouteConfig::MAX_DURATION);
        let builder = if has_doorbell {
            let doorbell = Doorbell::new(&pg, FALLBACK_POLL_INTERVAL)?;
            let wakeup = doorbell.wakeup();
            doorbells.spawn(async move {
                doorbell.run().await;
            });
            builder.route_with_wakeup(config, Arc::new(NoOpPublisher), wakeup)
        } else {
            builder.publish(config, NoOpPublisher)
        };
        let relay = builder.build()?;
        health.push(relay.health().routes()[0].clone());
        running.spawn(relay.run(shutdown.clone().cancelled_owned()));
    }
    for route in &mut health {
        while route.status().buckets < Buckets::COUNT / relays {
            route.changed().await.ok_or("the relay has stopped")?;
        }
    }
    let committed = Arc::new(AtomicI64::new(0));
    let mut connections = Vec::new();
    for _ in 0..writers {
        connections.push(PgConnection::connect(url).await?);
    }
    let mut writing = JoinSet::new();
    let meter = Meter::start([servers.postgres_process()]);
    let deadline = Instant::now() + duration;
    let one_busy = design.ends_with("one_busy");
    for (writer, mut connection) in connections.into_iter().enumerate() {
        let committed = Arc::clone(&committed);
        writing.spawn(async move {
            while Instant::now() < deadline {
                let number = committed.fetch_add(1, Relaxed);
                let aggregate = if one_busy { "busy".to_owned() } else { format!("{writer}-{}", number % 100) };
                sqlx::query(INSERT).bind(aggregate).execute(&mut connection).await?;
            }
            Ok::<_, sqlx::Error>(())
        });
    }
    while let Some(written) = writing.join_next().await {
        written??;
    }
    let figures = meter.stop(committed.load(Relaxed));
    shutdown.cancel();
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    Ok(figures)
}
