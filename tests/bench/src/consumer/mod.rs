//! `outbox-consumer` against hand-written loops, and the binary's `[[consumer]]` against both of its halves.

pub(crate) mod child;
pub(crate) mod groups;

use std::process::Stdio;
use std::time::{Duration, Instant};

use outbox_core::{Envelope, Payload, Publisher};
use outbox_services::process::Identity;
use sqlx::{Connection as _, PgConnection};
use tokio::process::Command;

use self::child::CHILD;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination as _;
use crate::brokers::nats::{NAME, Stream};
use crate::brokers::webhook::Receiver;
use crate::relay_process::{self, RelayProcess, peak_megabytes};
use crate::report::{Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
A process consumes a backlog from NATS JetStream and inserts one row per event. The time runs from its start until the last row
is committed. The consumer has default settings, so it runs 8 handlers at once. The hand-written program prefetches messages
and divides them among 8 loops by aggregate. For each message, a loop commits the inbox record and the row, and then
acknowledges without waiting. It has no retries, and keeps no order across failures or replicas.

The source is the binary with default settings. It receives the same backlog and posts each event to an HTTP handler that responds
immediately. The webhook route alone posts a backlog that is already in the outbox.";

const CONTESTANTS: [Contestant; 7] = [
    Contestant::new("loop", "8 hand-written loops"),
    Contestant::new("consumer", "`outbox-consumer`").against(&["loop"]),
    Contestant::new("consumer-10x", "`outbox-consumer` with ten times the backlog").against(&["loop"]),
    Contestant::new(LARGE, "`outbox-consumer` with 2,000 incompressible events of 256 KiB"),
    Contestant::new("webhook", "a webhook route alone"),
    Contestant::new("source", "`[[consumer]]` and a webhook route").against(&["consumer", "webhook"]),
    Contestant::new("source-10x", "the same with ten times the backlog").against(&["consumer", "webhook"]),
];

const MAPPING_ABOUT: &str = "\
The binary receives a backlog from NATS JetStream and posts each event to an HTTP handler that responds immediately. The mapped
messages have no metadata in headers. Their ID, type, aggregate and payload are members of a JSON envelope.";

const MAPPING_CONTESTANTS: [Contestant; 2] = [
    Contestant::new("source", "`[[consumer]]` with the native format"),
    Contestant::new(MAPPED, "`[[consumer]]` with a mapping").against(&["source"]),
];

const MAPPED: &str = "source-mapped";
const MAPPING: &str = "[consumer.source.mapping]
event_id = { path = ['id'] }
event_type = { path = ['type'] }
aggregate_type = { value = 'order' }
aggregate_id = { path = ['key'] }
payload = { path = ['data'] }
";

const LARGE: &str = "consumer-256k";
const LARGE_PAYLOAD_BYTES: usize = 256 * 1024;

/// The number of large events. `--events` cannot raise it, because the NATS server stores at most 1 GB.
const LARGE_EVENTS: i64 = 2_000;

const PEAK_MEMORY: Measure = Measure::new("peak_resident_mb", "peak memory, MB");
const RESET: &str = "DROP SCHEMA IF EXISTS inbox, consumer_bench CASCADE; DROP TABLE IF EXISTS handled, counters;
                     CREATE TABLE counters (id bigint PRIMARY KEY, total bigint);
                     CREATE TABLE handled (place bigserial, order_id bigint); CHECKPOINT";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    Box::pin(compare(settings, servers, Report::new("Consumer", ABOUT), &CONTESTANTS, 12_000)).await
}

pub(crate) async fn run_mapping(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    Box::pin(compare(settings, servers, Report::new("Mapping", MAPPING_ABOUT), &MAPPING_CONTESTANTS, 40_000)).await
}

async fn compare(
    settings: &Settings,
    servers: &Servers,
    mut report: Report,
    contestants: &[Contestant],
    default_events: i64,
) -> Outcome<Report> {
    let url = servers.postgres()?;
    record_postgres_version(&mut report, &url).await?;
    let backlog = Backlog { events: settings.events(default_events), aggregates: 1_000, payload: 100 };
    backlog.record_settings(&mut report);
    let mut connection = PgConnection::connect(&url).await?;
    let run_one = async |name: &'static str| {
        if name == "webhook" {
            backlog.write(&url).await?;
            return post_all(&url, "", "route", backlog.events).await;
        }
        let (events, batch_size) = match name {
            "consumer-10x" | "source-10x" => (backlog.events * 10, 1_000),
            LARGE => (settings.events(LARGE_EVENTS).min(LARGE_EVENTS), 20),
            _ => (backlog.events, 1_000),
        };
        let stream = Stream::create(servers.nats()?).await?;
        let publisher = stream.publisher()?;
        for batch in (Backlog { events, ..backlog }).envelopes().chunks(batch_size) {
            if name == MAPPED {
                stream.send_bodies(batch.iter().map(in_envelope).collect()).await?;
                continue;
            }
            let mut batch = batch.to_vec();
            if name == LARGE {
                batch.iter_mut().for_each(enlarge);
            }
            publish(&*publisher, &batch).await?;
        }
        sqlx::raw_sql(RESET).execute(&mut connection).await?;
        if name.starts_with("source") {
            let mapping = if name == MAPPED { MAPPING } else { "" };
            let source = format!(
                "[[consumer]]\nname = 'bench'\n[[consumer.source]]\nurl = '{}?stream={NAME}&consumer=bench'\n{mapping}",
                servers.nats()?.url()
            );
            relay_process::call(&url, &source, &["migrate", "up"])?;
            let figures = post_all(&url, &source, "consumer.route", events).await?;
            stream.finish(events).await?;
            return Ok(figures);
        }
        let figures = drain([name, &url, &servers.nats()?.url()], &mut connection, events, Since::Start).await?;
        stream.finish(events).await?;
        Ok(figures)
    };
    report.run_rounds(settings, contestants.to_vec(), run_one).await?;
    Ok(report)
}

/// Fails unless the broker acknowledges every event.
pub(crate) async fn publish(publisher: &dyn Publisher, events: &[Envelope]) -> Outcome {
    let outcomes = publisher.publish(events).await.into_outcomes(events.len());
    Ok(outcomes.into_iter().try_for_each(|outcome| outcome.map(drop))?)
}

/// When the measured time begins.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Since {
    Start,
    /// For contestants with different backlogs, which the start would affect unequally.
    FirstRows,
}

/// Runs a consuming process with the arguments of [`child::consume`] until it has committed `rows`.
async fn drain(arguments: [&str; 3], connection: &mut PgConnection, rows: i64, since: Since) -> Outcome<Figures> {
    let (mut command, mut started, mut earlier) = (Command::new(std::env::current_exe()?), Instant::now(), 0);
    let mut child = command.arg(CHILD).args(arguments).stdin(Stdio::null()).kill_on_drop(true).spawn()?;
    // The sequence is cheap to poll, and only the last few rows can be uncommitted.
    for count in ["SELECT last_value FROM handled_place_seq", "SELECT count(*) FROM handled"] {
        loop {
            let done: i64 = sqlx::query_scalar(count).persistent(false).fetch_one(&mut *connection).await?;
            if done >= rows {
                break;
            }
            if since == Since::FirstRows && earlier <= 1 {
                (started, earlier) = (Instant::now(), done);
            }
            child.try_wait()?.map_or(Ok(()), |status| Err(format!("the consumer exited with {status}")))?;
            // tidy: the polling interval
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    let rate = (rows - earlier) as f64 / started.elapsed().as_secs_f64();
    let memory = peak_megabytes(&child.id().and_then(Identity::of).ok_or("the consumer has exited")?)?;
    child.kill().await?;
    Ok(vec![(EVENTS_PER_SECOND, rate), (PEAK_MEMORY, memory)])
}

/// Runs the binary with `config` and a webhook route until it has posted `events`.
async fn post_all(database: &str, config: &str, route: &str, events: i64) -> Outcome<Figures> {
    let handler = Receiver::start()?;
    let config = format!("{config}[[{route}]]\n[{route}.webhook]\nurl = '{}'\nsigning = 'none'\n", handler.url);
    let started = Instant::now();
    let relay = RelayProcess::start_with_config(database, &config)?;
    // The request fails until the relay listens.
    while relay_process::metric(relay.port, "outbox_events_published_total").await.unwrap_or(0.0) < events as f64 {
        if !relay.identity().is_alive() {
            return Err(format!("the relay has exited:\n{}", relay.log()).into());
        }
        // tidy: the polling interval
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let rate = events as f64 / started.elapsed().as_secs_f64();
    let memory = relay.peak_megabytes()?;
    relay.stop()?;
    handler.finish(events).await?;
    Ok(vec![(EVENTS_PER_SECOND, rate), (PEAK_MEMORY, memory)])
}

/// Returns the body that [`MAPPING`] reads.
fn in_envelope(event: &Envelope) -> String {
    let Envelope { event_id, event_type, aggregate_id, .. } = event;
    let data = String::from_utf8_lossy(event.payload.data());
    format!(r#"{{"id":"{event_id}","type":"{event_type}","key":"{aggregate_id}","data":{data}}}"#)
}

/// Replaces the payload with a large one of random characters, which PostgreSQL cannot compress.
fn enlarge(event: &mut Envelope) {
    let mut random = fastrand::Rng::with_seed(event.id.unsigned_abs());
    let mut json = format!("{{\"order\":{},\"note\":\"", event.id);
    let padding = LARGE_PAYLOAD_BYTES - json.len() - 2;
    json.extend(std::iter::repeat_with(|| random.alphanumeric()).take(padding));
    event.payload = Payload::raw_json(json + "\"}");
}
