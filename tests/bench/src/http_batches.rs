//! Compares batches with single requests to an HTTP endpoint.

use std::time::{Duration, Instant};

use outbox_services::drivers;
use outbox_services::process::free_port;
use sqlx::{Executor as _, PgConnection};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};
use tokio::task::block_in_place;
use tokio::time::interval;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination as _;
use crate::brokers::webhook::Receiver;
use crate::relay::DRAIN_TIMEOUT;
use crate::relay_process::RelayProcess;
use crate::report::{Case, Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
The relay binary sends an outbox's events with and without `max_batch_events = 100`, in up to 8 concurrent requests.
The endpoint is the Python example handler, which commits each request. For one aggregate, it only answers after 10 ms.
Rates run from the relay's start until the outbox is empty. Latency runs from an event's INSERT to that of its invoice.";

const PEAK_MEMORY: Measure = Measure::new("peak_mb", "relay's peak memory, MB");
const LATENCY: Measure = Measure::new("median_ms", "median latency, ms");

const BACKLOG: Case = Case { name: "backlog", about: "20,000 events of 1,000 aggregates" };
const LONG_BACKLOG: Case = Case { name: "long-backlog", about: "200,000 events of 1,000 aggregates" };
const ONE_AGGREGATE: Case = Case { name: "one-aggregate", about: "one aggregate, 10 ms away" };
const TRICKLE: Case = Case { name: "trickle", about: "10 events/s" };

const SINGLE: Contestant = Contestant::new("single", "one event per request");
const BATCHES: Contestant = Contestant::new("batches", "batches of up to 100");

const HANDLER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../examples/consumers/handler.py");
const TABLES: &str = "DROP TABLE IF EXISTS invoices, processed_events;
    CREATE TABLE invoices (order_id bigint, billed_at timestamptz DEFAULT clock_timestamp());
    CREATE TABLE processed_events (consumer text, event_id uuid, PRIMARY KEY (consumer, event_id))";

/// Writes an event whose order number is the time in microseconds.
const TIMED_EVENT: &str = "SELECT outbox.enqueue('order', '1', 'order.placed',
    json_build_object('order', (extract(epoch FROM clock_timestamp()) * 1e6)::bigint))";
const MEDIAN_MS: &str = "SELECT percentile_cont(0.5) WITHIN GROUP (
    ORDER BY (extract(epoch FROM billed_at) * 1e3 - order_id / 1e3)::float8) FROM invoices";

const POLL: Duration = Duration::from_millis(20);

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("HTTP batches", ABOUT);
    let url = servers.postgres()?;
    record_postgres_version(&mut report, &url).await?;

    let mut contestants = vec![Contestant { case: Some(LONG_BACKLOG), ..BATCHES }];
    for case in [BACKLOG, ONE_AGGREGATE, TRICKLE].map(Some) {
        contestants.push(Contestant { case, ..BATCHES }.against(&["single"]));
        contestants.push(Contestant { case, ..SINGLE });
    }

    let run_one = async |contestant: Contestant| {
        let is_batching = contestant.name == BATCHES.name;
        let (events, aggregates) = match contestant.case {
            Some(BACKLOG) => (20_000, 1_000),
            Some(LONG_BACKLOG) => (200_000, 1_000),
            Some(ONE_AGGREGATE) => (if is_batching { 40_000 } else { 1_000 }, 1),
            _ => (0, 1),
        };
        let events = if events == 0 { 0 } else { settings.events(events) };
        let mut connection = Backlog { events, aggregates, payload: settings.payload(300) }.write(&url).await?;
        connection.execute(TABLES).await?;

        let receiver = Receiver::start()?;
        let (_handler, handler_url) = start_handler(&url).await?;
        let is_remote = contestant.case == Some(ONE_AGGREGATE);
        let endpoint = if is_remote { format!("{}remote/", receiver.url) } else { handler_url };
        let mut route = vec![("WEBHOOK__URL", endpoint), ("WEBHOOK__SIGNING", "none".to_owned())];
        route.push(("WEBHOOK__MAX_IN_FLIGHT", "8".to_owned()));
        route.extend(is_batching.then(|| ("WEBHOOK__MAX_BATCH_EVENTS", "100".to_owned())));
        // The remote receiver only delays its response, and does not parse the body.
        route.extend(is_remote.then(|| ("WEBHOOK__CONFIRM_BATCHES", "false".to_owned())));

        let relay = RelayProcess::start(&url, &route)?;
        let mut figures = if events == 0 {
            trickle(&mut connection, settings).await?
        } else {
            drain(&mut connection, events).await?
        };
        figures.push((PEAK_MEMORY, relay.peak_megabytes()?));
        relay.stop()?;
        receiver.finish(events).await?;

        let billed: i64 = sqlx::query_scalar("SELECT count(*) FROM invoices").fetch_one(&mut connection).await?;
        if events > 0 && !is_remote && billed != events {
            return Err(format!("{billed} of {events} events were billed").into());
        }
        Ok(figures)
    };
    report.run_rounds_by_case(settings, contestants, run_one).await?;
    Ok(report)
}

/// Starts the example handler, and returns it with its URL once it listens.
async fn start_handler(database: &str) -> Outcome<(Child, String)> {
    let (packages, port) = (block_in_place(|| drivers::psycopg(&|_| {}))?, free_port()?);
    let mut command = Command::new("python3");
    command.arg(HANDLER).env("PYTHONPATH", packages).env("DATABASE_URL", database).env("PORT", port.to_string());
    let mut handler = command.kill_on_drop(true).spawn()?;

    let mut tick = interval(POLL);
    while TcpStream::connect(("127.0.0.1", port)).await.is_err() {
        if let Some(status) = handler.try_wait()? {
            return Err(format!("the handler exited with {status}").into());
        }
        tick.tick().await;
    }
    Ok((handler, format!("http://127.0.0.1:{port}/events")))
}

async fn drain(connection: &mut PgConnection, events: i64) -> Outcome<Figures> {
    let (started, mut tick) = (Instant::now(), interval(POLL));
    // Counting the rows would compete with the relay, so it is done only once.
    let waiting: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(&mut *connection).await?;
    let newest = "SELECT max(id) IS NOT NULL FROM outbox.events";
    while sqlx::query_scalar(newest).fetch_one(&mut *connection).await? {
        if started.elapsed() > DRAIN_TIMEOUT {
            return Err(format!("{events} events were not delivered within {DRAIN_TIMEOUT:?}").into());
        }
        tick.tick().await;
    }
    Ok(vec![(EVENTS_PER_SECOND, waiting as f64 / started.elapsed().as_secs_f64())])
}

async fn trickle(connection: &mut PgConnection, settings: &Settings) -> Outcome<Figures> {
    let mut tick = interval(Duration::from_millis(100));
    for _ in 0..settings.events(100) {
        connection.execute(TIMED_EVENT).await?;
        tick.tick().await;
    }
    Ok(vec![(LATENCY, sqlx::query_scalar(MEDIAN_MS).fetch_one(connection).await?)])
}
