//! Multiple relays that share one route.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::Buckets;
use outbox_pg::{PgConfig, PgStore};
use outbox_relay::{Relay, RouteHealth};
use sqlx::PgConnection;
use tokio::task::JoinSet;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::Outcome;
use crate::backlog::{Backlog, check_empty};
use crate::brokers::Destination;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::machine::{CPU_BROKER, Meter};
use crate::relay::{DRAIN_TIMEOUT, Drain};
use crate::report::{Contestant, Figures, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The interval for polling progress. It is negligible compared with a run of several seconds.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

const ABOUT: &str = "\
One, two and four relays share one route into a durable RabbitMQ classic queue; buckets are assigned before
the backlog is committed.
The relays run in one process and share CPUs with the database and broker, so this measures coordination overhead, not
scalability.";

const CONTESTANTS: [Contestant; 3] = [
    Contestant::new("relays_1", "one relay"),
    Contestant::new("relays_2", "two relays").against(&["relays_1"]),
    Contestant::new("relays_4", "four relays").against(&["relays_1"]),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Multiple relays", ABOUT);
    let url = servers.postgres()?;
    let backlog = Backlog { events: settings.events(50_000), aggregates: 10_000, payload: settings.payload(300) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name: &'static str| {
        let relays: usize = name.trim_start_matches("relays_").parse()?;
        let queue = Queue::create(servers.rabbitmq()?, Kind::Classic).await?;
        let figures = measure_relays(relays, &queue, &drain, &url).await?;
        queue.finish(backlog.events).await?;
        Ok(figures)
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn measure_relays(relays: usize, queue: &Queue, drain: &Drain<'_>, url: &str) -> Outcome<Figures> {
    let mut connection = Backlog { events: 0, ..drain.backlog }.write(url).await?;
    let (shutdown, mut running, mut health) = (CancellationToken::new(), JoinSet::new(), Vec::new());
    for number in 1..=relays {
        let store = Arc::new(PgStore::new(&PgConfig::new(url), format!("bench-{number}"))?);
        let relay = Relay::builder(store).publish(drain.route(), queue.publisher()?).build();
        let relay = relay.map_err(|errors| errors.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))?;
        health.extend(relay.health().routes().iter().cloned());
        running.spawn(relay.run(shutdown.clone().cancelled_owned()));
    }
    let published = timeout(DRAIN_TIMEOUT, publish(&health, &mut connection, queue, drain)).await;
    let figures = published.map_err(|_| format!("{relays} relays did not finish in {DRAIN_TIMEOUT:?}"))??;
    shutdown.cancel();
    while let Some(ended) = running.join_next().await {
        ended??;
    }
    check_empty(&mut connection).await?;
    Ok(figures)
}

/// Waits for the rebalance, then measures from the backlog's commit until its last event is published.
async fn publish(
    health: &[RouteHealth],
    connection: &mut PgConnection,
    queue: &Queue,
    drain: &Drain<'_>,
) -> Outcome<Figures> {
    for route in health {
        let mut route = route.clone();
        while route.status().buckets != Buckets::COUNT / health.len() {
            route.changed().await.ok_or("the relay has stopped")?;
        }
    }
    let events = drain.backlog.events;
    drain.backlog.insert(connection, "outbox.events").await?;
    let meter = Meter::start([drain.servers.postgres_process(), (CPU_BROKER, queue.broker())]);
    let published = |route: &RouteHealth| i64::try_from(route.counters().published).unwrap_or(i64::MAX);
    let mut poll = interval(POLL_INTERVAL);
    while health.iter().map(published).sum::<i64>() < events {
        poll.tick().await;
    }
    Ok(meter.stop(events))
}
