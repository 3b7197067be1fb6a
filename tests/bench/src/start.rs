//! The time to the first message and the memory use of a relay process that starts with a large backlog.

use std::time::{Duration, Instant};

use tokio::time::interval;

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination as _;
use crate::brokers::nats::Stream;
use crate::relay_process::RelayProcess;
use crate::report::{Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const FIRST: Measure = Measure::new("first_ms", "start to first message, ms");
const PEAK: Measure = Measure::new("peak_resident_mb", "peak memory, MB");
const AFTER: Measure = Measure::new("resident_mb", "memory after draining, MB");

/// The interval for polling whether the outbox is empty.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

const ABOUT: &str = "\
A relay process with default settings starts with a backlog across 10,000 aggregates and publishes to NATS JetStream.
Startup time is measured from process launch until a subscriber receives the first message.";

const CONTESTANTS: [Contestant; 2] = [
    Contestant::new("small", "1,000,000 events with 100-byte payloads"),
    Contestant::new("large", "200,000 events with 1 KB payloads"),
];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Startup with a backlog", ABOUT);
    record_postgres_version(&mut report, &servers.postgres()?).await?;
    report.record_setting("NATS", servers.nats()?.version());
    let run_one = async |name: &'static str| {
        let (events, payload) = if name == "small" { (1_000_000, 100) } else { (200_000, 1_000) };
        start(servers, Backlog { events: settings.events(events), aggregates: 10_000, payload }).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn start(servers: &Servers, backlog: Backlog) -> Outcome<Figures> {
    let url = servers.postgres()?;
    let mut connection = backlog.write(&url).await?;
    let stream = Stream::create(servers.nats()?).await?;
    let (first, launched) = (stream.first_arrival().await?, Instant::now());
    let relay = RelayProcess::start(&url, &stream.route())?;
    let first = first.await?.ok_or("the connection to NATS closed")? - launched;
    let mut poll = interval(POLL_INTERVAL);
    while sqlx::query_scalar("SELECT EXISTS (SELECT FROM outbox.events)").fetch_one(&mut connection).await? {
        poll.tick().await;
    }
    let elapsed = launched.elapsed();
    // The event count is far below 2^53, so the cast is exact.
    #[allow(clippy::cast_precision_loss)]
    let rate = backlog.events as f64 / elapsed.as_secs_f64();
    let figures = vec![
        (FIRST, first.as_secs_f64() * 1e3),
        (EVENTS_PER_SECOND, rate),
        (PEAK, relay.peak_megabytes()?),
        (AFTER, relay.resident_megabytes()?),
    ];
    relay.stop()?;
    stream.finish(backlog.events).await?;
    Ok(figures)
}
