//! Many slightly busy tenants with an outbox each, against one outbox with the same total load.

use std::sync::Arc;
use std::time::Duration;

use outbox_pg::{SchemaName, migrate};
use outbox_services::postgres::Postgres;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::process::ChildStdout;
use tokio::task::block_in_place;

use super::traffic::{Producers, Sink, Tenants};
use crate::Outcome;
use crate::latency::timeline::Timeline;
use crate::latency::{P50, P99};
use crate::relay_process::{CpuUtilization, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Producers commit 100 single events a second at random times, each for a random tenant. One relay process with 20
connections writes them to a pipe. Every tenant has had an event before the measurement starts. PostgreSQL's CPU time and
WAL include the producers' inserts, and the WAL excludes full-page images, which depend on the checkpoint interval.";

const ONE: &str = "one";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new(ONE, "one outbox, without `[outboxes]`"),
    Contestant::new("100", "100 schemas at 1 event/s each").against(&[ONE]),
    Contestant::new("1000", "1,000 schemas at 0.1 events/s each").against(&[ONE]),
    Contestant::new("databases", "100 databases at 1 event/s each").against(&[ONE]),
];

pub(super) const CPU: Measure = Measure::new("postgres_percent_of_a_core", "PostgreSQL, % of a core");
pub(super) const WAL: Measure = Measure::new("wal_bytes_per_event", "WAL, bytes/event");
const MEMORY: Measure = Measure::new("peak_mb", "peak memory, MB");

const RATE: i64 = 100;
const SECONDS: i64 = 20;
const WARM_UP_TIMEOUT: Duration = Duration::from_secs(120);

pub(super) const WAL_BYTES: &str = "SELECT (pg_current_wal_insert_lsn() - '0/0')::float8";

pub(crate) async fn run(settings: &Settings) -> Outcome<Report> {
    let mut report = Report::new("Slightly busy tenants", ABOUT);
    let server = block_in_place(|| {
        Postgres::start(
            postgres_options()?.with_setting("full_page_writes", "off").with_setting("max_connections", "200"),
        )
    })?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("seconds", SECONDS);
    let events = usize::try_from(settings.events(RATE * SECONDS))?;
    let run_one = async |name: &'static str| {
        let count = name.parse().unwrap_or(100) / if settings.quick { 10 } else { 1 };
        let tenants = match name {
            ONE => Tenants::One,
            "databases" => Tenants::Databases(count),
            _ => Tenants::Schemas(count),
        };
        Box::pin(measure(&server, tenants, events)).await
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

/// Creates the outboxes unless an earlier round has, and returns the relay's `[outboxes]` section.
async fn create(server: &Postgres, connection: &mut PgConnection, tenants: Tenants) -> Outcome<String> {
    let names = |count| (0..count).map(Tenants::name);
    match tenants {
        Tenants::One => {
            migrate::up(connection, &SchemaName::default()).await?;
            Ok(String::new())
        }
        Tenants::Schemas(count) => {
            for name in names(count) {
                migrate::up(connection, &SchemaName::new(name)?).await?;
            }
            sqlx::raw_sql("ANALYZE").execute(connection).await?;
            Ok(format!("[outboxes]\nschemas = {:?}\n", names(count).collect::<Vec<_>>()))
        }
        Tenants::Databases(count) => {
            let mut section = String::from("[outboxes.databases]\n");
            for name in names(count) {
                let url = server.url_of(&name);
                if PgConnection::connect(&url).await.is_err() {
                    sqlx::raw_sql(AssertSqlSafe(format!("CREATE DATABASE {name}"))).execute(&mut *connection).await?;
                    migrate::up(&mut PgConnection::connect(&url).await?, &SchemaName::default()).await?;
                }
                section += &format!("{name} = {url:?}\n");
            }
            Ok(section)
        }
    }
}

async fn measure(server: &Postgres, tenants: Tenants, events: usize) -> Outcome<Figures> {
    let mut connection = PgConnection::connect(&server.url()).await?;
    let config = create(server, &mut connection, tenants).await? + "[[route]]\n[route.stdout]\n";
    let warm_up = tenants.count().max(events / 4);
    let timeline = Arc::new(Timeline::new(2 * warm_up + events));
    let (mut sink, (relay, output)) = (Sink::new(&timeline), RelayProcess::start_piped(&server.url(), &config)?);
    sink.read_lines(ChildStdout::from_std(output)?);
    let mut producers = Producers::connect_tenants(|name| server.url_of(name), tenants, &timeline, RATE).await?;
    for numbers in [0..warm_up, warm_up..2 * warm_up] {
        producers.write(numbers.clone()).await?;
        tokio::time::timeout(WARM_UP_TIMEOUT, timeline.wait_for_arrivals(numbers)).await??;
    }

    let numbers = 2 * warm_up..2 * warm_up + events;
    let before: f64 = sqlx::query_scalar(WAL_BYTES).fetch_one(&mut connection).await?;
    let cpu = CpuUtilization::start([(CPU, server.process())]);
    producers.write(numbers.clone()).await?;
    timeline.wait_for_arrivals(numbers.clone()).await?;
    let mut figures = cpu.stop();
    let after: f64 = sqlx::query_scalar(WAL_BYTES).fetch_one(&mut connection).await?;
    let [p50, p99, _] = timeline.latency_percentiles(numbers);
    figures.extend([
        (P50, p50),
        (P99, p99),
        (WAL, (after - before) / events as f64),
        (MEMORY, relay.peak_megabytes()?),
    ]);
    relay.stop()?;
    Ok(figures)
}
