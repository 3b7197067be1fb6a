//! What a queued destination costs, and what its outage does to the others.

use std::sync::Arc;

use outbox_services::postgres::Postgres;
use outbox_services::process::free_port;
use sqlx::Connection as _;
use tokio::process::ChildStdout;
use tokio::task::block_in_place;

use super::tenants::{CPU, WAL, WAL_BYTES};
use super::traffic::{Producers, Sink};
use crate::Outcome;
use crate::backlog::reset_database;
use crate::latency::timeline::Timeline;
use crate::relay_process::{self, CpuUtilization, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Four connections commit one event per transaction at random times. One route sends each event to three destinations: a
pipe, which is never queued, and two local webhooks. Latency is the median from just before the `INSERT` until the
destination has the event. PostgreSQL's CPU time and WAL include the producers' inserts, and the WAL excludes full-page
images.";

const PIPE: Measure = Measure::new("pipe_p50_ms", "pipe, ms");
const FIRST: Measure = Measure::new("first_webhook_p50_ms", "first webhook, ms");
const SECOND: Measure = Measure::new("second_webhook_p50_ms", "second webhook, ms");

/// Events per second.
const RATE: i64 = 100;
const SECONDS: i64 = 15;
const OUTAGE_SECONDS: i64 = 60;

const DIRECT: &str = "direct";
const ONE_QUEUED: &str = "one_queued";
const TWO_QUEUED: &str = "two_queued";
const ONE_DOWN: &str = "one_down";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new(DIRECT, "no destination has a queue"),
    Contestant::new(ONE_QUEUED, "the second webhook has a queue").against(&[DIRECT]),
    Contestant::new(TWO_QUEUED, "both webhooks have a queue").against(&[DIRECT]),
    Contestant::new(ONE_DOWN, "both have a queue, and the second refuses connections for a minute")
        .against(&[TWO_QUEUED]),
];

const DROP_QUEUES: &str = "DROP SCHEMA IF EXISTS outbox_queue_first, outbox_queue_second CASCADE";

pub(crate) async fn run(settings: &Settings) -> Outcome<Report> {
    let mut report = Report::new("Queued destinations", ABOUT);
    let server = block_in_place(|| Postgres::start(postgres_options()?.with_setting("full_page_writes", "off")))?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("events_per_second", RATE);
    report.record_setting("seconds", SECONDS);
    let run_one = async |name: &str| {
        let seconds = if name == ONE_DOWN { OUTAGE_SECONDS } else { SECONDS };
        Box::pin(measure(&server, name, usize::try_from(settings.events(RATE * seconds))?)).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

fn relay_config(contestant: &str, first_url: &str, second_url: &str) -> String {
    let webhook = |name: &str, is_queued: bool, url: &str| {
        format!(
            "[[route.destination]]\nname = {name:?}\nqueue = {is_queued}\n\
             [route.destination.webhook]\nurl = {url:?}\nsigning = \"none\"\n"
        )
    };
    let first = webhook("first", matches!(contestant, TWO_QUEUED | ONE_DOWN), first_url);
    let second = webhook("second", contestant != DIRECT, second_url);
    format!("[[route]]\n[[route.destination]]\nname = \"pipe\"\n[route.destination.stdout]\n{first}{second}")
}

async fn measure(server: &Postgres, contestant: &str, events: usize) -> Outcome<Figures> {
    let url = server.url();
    let mut connection = reset_database(&url).await?;
    sqlx::raw_sql(DROP_QUEUES).execute(&mut connection).await?;
    let warm_up = events.min(500);
    let pipe = Arc::new(Timeline::new(warm_up + events));
    let [first, second] = [(); 2].map(|()| Arc::new(pipe.sibling()));
    let [mut pipe_sink, mut first_sink, mut second_sink] = [&pipe, &first, &second].map(Sink::new);
    let mut healthy = vec![(PIPE, &pipe), (FIRST, &first)];
    let second_url = if contestant == ONE_DOWN {
        format!("http://127.0.0.1:{}/", free_port()?)
    } else {
        healthy.push((SECOND, &second));
        second_sink.serve_webhooks().await?
    };
    let config = relay_config(contestant, &first_sink.serve_webhooks().await?, &second_url);
    relay_process::call(&url, &config, &["migrate", "up"])?;
    let (relay, output) = RelayProcess::start_piped(&url, &config)?;
    pipe_sink.read_lines(ChildStdout::from_std(output)?);
    let mut producers = Producers::connect(&url, &pipe, RATE).await?;
    producers.write(0..warm_up).await?;
    first.wait_for_arrivals(0..warm_up).await?;

    let numbers = warm_up..warm_up + events;
    let before: f64 = sqlx::query_scalar(WAL_BYTES).fetch_one(&mut connection).await?;
    let cpu = CpuUtilization::start([(CPU, server.process())]);
    producers.write(numbers.clone()).await?;
    let mut figures = Vec::new();
    for (measure, timeline) in healthy {
        timeline.wait_for_arrivals(numbers.clone()).await?;
        timeline.copy_starts(&pipe);
        figures.push((measure, timeline.latency_percentiles(numbers.clone())[0]));
    }
    figures.extend(cpu.stop());
    let after: f64 = sqlx::query_scalar(WAL_BYTES).fetch_one(&mut connection).await?;
    figures.push((WAL, (after - before) / events as f64));
    relay.stop()?;
    connection.close().await?;
    Ok(figures)
}
