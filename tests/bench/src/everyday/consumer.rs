//! A consumer's database cost and latency when messages arrive one at a time, against a hand-written inbox.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::future::try_join_all;
use outbox_core::{Envelope, EventId, NewEvent, Payload, Publisher};
use outbox_services::nats::Nats;
use outbox_services::postgres::Postgres;
use sqlx::{Connection as _, PgConnection};
use tokio::task::block_in_place;
use tokio::time::{Instant, sleep_until};
use uuid::Uuid;

use super::traffic::{self, Sink};
use super::{CALLS, CONNECTIONS, SET_UP, STATEMENTS, backend_cpu_nanos, inbox, nanos_between};
use crate::Outcome;
use crate::brokers::Destination as _;
use crate::brokers::nats::{NAME, Stream};
use crate::consumer::publish;
use crate::latency::timeline::Timeline;
use crate::latency::{P50, P99};
use crate::relay_process::{self, CpuUtilization, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Messages reach NATS JetStream at random times, on the same schedule for both variants. Each is a separate process that
commits a message to PostgreSQL, reads it back and posts it to a local webhook, which does not use the database. Latency
is measured from just before the publish until the webhook has the request. The other figures are PostgreSQL's.

The hand-written inbox deduplicates and stores a batch in one statement, and acknowledges it. A second connection reads
the new rows, and deletes them once they are posted. It works only as a single process, and has no positions, retries or
dead letters. Its requests have the payload, but not the event's headers.";

const BACKENDS_CPU: Measure = Measure::new("backends_us_per_event", "its backends, µs/event");
const SERVER_CPU: Measure = Measure::new("server_percent_of_a_core", "whole server, % of a core");

/// Events per second.
const RATE: i64 = 100;
const SECONDS: i64 = 15;

const BY_HAND: &str = "inbox";

const CONTESTANTS: [Contestant; 2] = [
    Contestant::new(BY_HAND, "a hand-written inbox with prepared statements"),
    Contestant::new("consumer", "`[[consumer]]` with default settings").against(&[BY_HAND]),
];

const RESET: &str = "DROP SCHEMA IF EXISTS by_hand, inbox, consumer_bench CASCADE; CHECKPOINT";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("A consumer under everyday load", ABOUT);
    let server = block_in_place(|| {
        Postgres::start(postgres_options()?.with_setting("shared_preload_libraries", "pg_stat_statements"))
    })?;
    server.psql(SET_UP)?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("events_per_second", RATE);
    report.record_setting("seconds", SECONDS);
    report.record_setting("payload bytes", traffic::PAYLOAD_BYTES);

    let nats = servers.nats()?;
    let events = usize::try_from(settings.events(RATE * SECONDS))?;
    let run_one = async |name: &str| Box::pin(run_contestant(&server, nats, name, events)).await;
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn run_contestant(server: &Postgres, nats: &Nats, name: &str, events: usize) -> Outcome<Figures> {
    let (url, nats_url) = (server.url(), nats.url());
    let own_url = format!("postgres://bench@127.0.0.1:{}/postgres", server.port());
    let mut connection = PgConnection::connect(&own_url).await?;
    sqlx::raw_sql(RESET).execute(&mut connection).await?;
    let stream = Stream::create(nats).await?;
    let publisher = stream.publisher()?;

    let warm_up = events.div_ceil(4);
    let timeline = Arc::new(Timeline::new(warm_up + events));
    let mut sink = Sink::new(&timeline);
    let handler = sink.serve_webhooks().await?;

    let figures = if name == BY_HAND {
        sqlx::raw_sql(inbox::SCHEMA).execute(&mut connection).await?;
        let mut child = inbox::spawn(&url, &nats_url, &handler)?;
        let figures = Box::pin(measure(server, &mut connection, &*publisher, &timeline, warm_up)).await?;
        child.kill().await?;
        figures
    } else {
        let config = relay_config(&nats_url, &handler);
        relay_process::call(&url, &config, &["migrate", "up"])?;
        let relay = RelayProcess::start_with_config(&url, &config)?;
        let measured = Box::pin(measure(server, &mut connection, &*publisher, &timeline, warm_up)).await;
        let figures = measured.map_err(|error| format!("{error}\n{}", relay.log()))?;
        relay.stop()?;
        figures
    };

    stream.finish(i64::try_from(timeline.len())?).await?;
    connection.close().await?;
    Ok(figures)
}

fn relay_config(nats: &str, handler: &str) -> String {
    format!(
        "[[consumer]]\nname = 'bench'\nsource = [{{ url = '{nats}?stream={NAME}&consumer=bench' }}]\n\
         route = [{{ webhook = {{ url = '{handler}', signing = 'none' }} }}]\n"
    )
}

/// Sends all events of the timeline. The first `warm_up` are not measured; they open connections and cache plans.
async fn measure(
    server: &Postgres,
    connection: &mut PgConnection,
    publisher: &dyn Publisher,
    timeline: &Timeline,
    warm_up: usize,
) -> Outcome<Figures> {
    send_and_wait(publisher, timeline, 0..warm_up).await?;

    sqlx::raw_sql("SELECT pg_stat_statements_reset()").execute(&mut *connection).await?;
    let utilization = CpuUtilization::start([(SERVER_CPU, server.process())]);
    let before = backend_cpu_nanos(connection).await?;
    send_and_wait(publisher, timeline, warm_up..timeline.len()).await?;
    let after = backend_cpu_nanos(connection).await?;
    let server_cpu = utilization.stop();
    let calls: f64 = sqlx::query_scalar(CALLS).fetch_one(&mut *connection).await?;

    let events = (timeline.len() - warm_up) as f64;
    let [p50, p99, _] = timeline.latency_percentiles(warm_up..timeline.len());
    let mut figures = vec![(BACKENDS_CPU, nanos_between(&before, &after) as f64 / 1e3 / events)];
    figures.extend(server_cpu);
    figures.extend([(STATEMENTS, calls / events), (P50, p50), (P99, p99), (CONNECTIONS, after.len() as f64)]);
    Ok(figures)
}

/// Publishes the events at independent random times, and waits until they are handled.
async fn send_and_wait(publisher: &dyn Publisher, timeline: &Timeline, numbers: Range<usize>) -> Outcome {
    let window = Duration::from_secs_f64(numbers.len() as f64 / RATE as f64);
    let mut random = fastrand::Rng::with_seed(1);
    let started = Instant::now();

    let mut sends = Vec::new();
    for number in numbers.clone() {
        let due = started + window.mul_f64(random.f64());
        let aggregate = random.u32(..traffic::AGGREGATES).to_string();
        let event = NewEvent::new("order", aggregate, "updated", Payload::raw_json(traffic::payload(number)));
        let envelope = Envelope::new(i64::try_from(number)? + 1, EventId::from_uuid(Uuid::now_v7()), event);
        sends.push(async move {
            sleep_until(due).await;
            timeline.record_start(number);
            publish(publisher, &[envelope.with_created_at(SystemTime::now())]).await
        });
    }
    try_join_all(sends).await?;
    timeline.wait_for_arrivals(numbers).await
}
