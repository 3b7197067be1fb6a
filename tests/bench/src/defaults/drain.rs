//! Drains a backlog with a relay process.

use std::time::Duration;

use sqlx::PgConnection;
use tokio::time::{interval, timeout};

use crate::Outcome;
use crate::backlog::Backlog;
use crate::brokers::Destination;
use crate::brokers::nats::Stream;
use crate::machine::{CPU_BROKER, Meter};
use crate::relay_process::RelayProcess;
use crate::report::{Figures, Measure};
use crate::servers::Servers;
use crate::settings::Settings;

pub(super) const PEAK_MEMORY: Measure = Measure::new("peak_resident_mb", "peak memory, MB");
pub(super) const TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Returns a backlog over 50 aggregates, with 300-byte payloads by default.
pub(super) fn backlog(settings: &Settings, events: i64) -> Backlog {
    Backlog { events: settings.events(events), aggregates: 50, payload: settings.payload(300) }
}

/// Measures from process launch until the outbox is empty.
pub(super) async fn run(
    servers: &Servers,
    backlog: Backlog,
    destination: impl Destination,
    route: &[(&str, String)],
) -> Outcome<Figures> {
    let url = servers.postgres()?;
    let mut connection = backlog.write(&url).await?;
    let meter = Meter::start([servers.postgres_process(), (CPU_BROKER, destination.broker())]);
    let relay = RelayProcess::start(&url, route)?;
    wait_until_empty(&mut connection).await?;
    let mut figures = meter.stop_with_client(backlog.events, &relay.identity());
    figures.push((PEAK_MEMORY, relay.peak_megabytes()?));
    relay.stop()?;
    destination.finish(backlog.events).await?;
    Ok(figures)
}

/// Calls [`run`] with a new JetStream stream.
pub(super) async fn to_nats(servers: &Servers, backlog: Backlog) -> Outcome<Figures> {
    let stream = Stream::create(servers.nats()?).await?;
    let route = stream.route();
    run(servers, backlog, stream, &route).await
}

pub(super) async fn wait_until_empty(connection: &mut PgConnection) -> Outcome {
    // `max(id)` reads only the end of the index. A scan over the deleted rows would add to PostgreSQL's measured CPU
    // time.
    const PENDING: &str = "SELECT max(id) IS NOT NULL FROM outbox.events";
    let mut poll = interval(POLL_INTERVAL);
    let drained = async {
        while sqlx::query_scalar(PENDING).fetch_one(&mut *connection).await? {
            poll.tick().await;
        }
        Ok(())
    };
    timeout(TIMEOUT, drained).await.map_err(|_| format!("the outbox was not drained within {TIMEOUT:?}"))?
}

/// Moves a measure to the front, which makes the report compare and chart it.
pub(super) fn compared_by(first: Measure, mut figures: Figures) -> Figures {
    figures.sort_by_key(|(measure, _)| *measure != first);
    figures
}
