//! Checks whether the relay's memory grows during ten minutes of steady load.

use std::time::Duration;

use outbox_pg::{SchemaName, migrate};
use tokio::time::interval;

use crate::Outcome;
use crate::backlog::{Backlog, reset_database};
use crate::brokers::Destination;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::relay_process::RelayProcess;
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const FIRST: Measure = Measure::new("first_tenth_mb", "peak in first 10% of run, MB");
const MIDDLE: Measure = Measure::new("middle_tenth_mb", "peak at 50–60%, MB");
const LAST: Measure = Measure::new("last_tenth_mb", "peak in last 10%, MB");

/// The interval between the producer's transactions.
const TRANSACTION_INTERVAL: Duration = Duration::from_millis(50);

const RATE: i64 = 1_000;
const SECONDS: i64 = 600;
/// Used instead of `SECONDS` under `--quick`, which also divides the number of events by 20, so a run lasts 5 s.
const SECONDS_WHEN_QUICK: i64 = 100;

const ABOUT: &str = "\
A producer writes 1,000 events/s for ten minutes, 50 per transaction, across 10,000 aggregates.
The relay runs as a separate process with default settings. Its resident memory is sampled after each transaction,
excluding the file-backed pages of the binary (about 12 MB).";

const CONTESTANTS: [Contestant; 2] =
    [Contestant::new("rabbitmq", "durable classic queue"), Contestant::new("nats", "file-backed stream")];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Memory under a steady load", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    let seconds = if settings.quick { SECONDS_WHEN_QUICK } else { SECONDS };
    let events = settings.events(RATE * seconds);
    let load = Backlog { events, aggregates: 10_000, payload: settings.payload(1_000) };
    load.record_settings(&mut report);
    let run_one = async |name: &'static str| {
        if name == "nats" {
            let stream = Stream::create(servers.nats()?).await?;
            let route = stream.route();
            measure(&servers.postgres()?, load, stream, &route).await
        } else {
            let queue = Queue::create(servers.rabbitmq()?, Kind::Classic).await?;
            let route = queue.route();
            measure(&servers.postgres()?, load, queue, &route).await
        }
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn measure(
    url: &str,
    load: Backlog,
    destination: impl Destination,
    route: &[(&str, String)],
) -> Outcome<Figures> {
    let mut producer = reset_database(url).await?;
    migrate::up(&mut producer, &SchemaName::default()).await?;
    let relay = RelayProcess::start(url, route)?;
    let mut tick = interval(TRANSACTION_INTERVAL);
    let batch = Backlog { events: RATE / 20, ..load };
    let (transactions, mut samples) = (load.events / batch.events, Vec::new());
    for _ in 0..transactions {
        tick.tick().await;
        batch.insert(&mut producer, "outbox.events").await?;
        samples.push(relay.private_megabytes()?);
    }
    while sqlx::query_scalar("SELECT EXISTS (SELECT FROM outbox.events)").fetch_one(&mut producer).await? {
        tick.tick().await;
    }
    relay.stop()?;
    destination.finish(transactions * batch.events).await?;
    let tenth = samples.len().div_ceil(10);
    let peak = |tenths: usize| samples.iter().skip(tenths * tenth).take(tenth).copied().fold(f64::NAN, f64::max);
    Ok(vec![(FIRST, peak(0)), (MIDDLE, peak(5)), (LAST, peak(9))])
}
