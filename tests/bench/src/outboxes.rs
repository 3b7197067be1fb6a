//! One process with many outboxes: its idle cost, the latency of a sleeping outbox, and the rate of ten busy ones.

use std::time::{Duration, Instant};

use outbox_pg::{SchemaName, migrate};
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::time::{sleep, timeout};

use crate::Outcome;
use crate::backlog::{Backlog, reset_database};
use crate::brokers::Destination as _;
use crate::brokers::nats::Stream;
use crate::relay_process::{CpuUtilization, RelayProcess};
use crate::report::{Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
A relay process with 20 connections publishes to NATS JetStream. Once every outbox sleeps, CPU and memory are measured for
10 seconds. Then 100 events are written 50 ms apart, each to a different sleeping outbox, and timed from the start of the
`INSERT` to a NATS subscriber. Finally, one transaction commits a backlog that is divided among ten outboxes. The baseline is
the ordinary relay, with the whole backlog in one outbox.";

const CONTESTANTS: [Contestant; 3] = [
    Contestant::new("one", "one outbox, without `[outboxes]`"),
    Contestant::new("100", "100 schemas").against(&["one"]),
    Contestant::new("1000", "1,000 schemas").against(&["one"]),
];

const IDLE_CPU: Measure = Measure::new("idle_cpu_percent", "idle CPU, % of a core");
const IDLE_POSTGRES: Measure = Measure::new("idle_postgres_cpu_percent", "idle PostgreSQL CPU, %");
const IDLE_MEMORY: Measure = Measure::new("idle_resident_mb", "idle memory, MB");
const MEDIAN: Measure = Measure::new("wakeup_p50_ms", "wakeup p50, ms");
const P99: Measure = Measure::new("wakeup_p99_ms", "wakeup p99, ms");

const SAMPLES: usize = 100;
const BUSY: usize = 10;
const TIMEOUT: Duration = Duration::from_secs(120);

const SLEEPING: &str = "SELECT count(*) FROM pg_locks WHERE classid = 1869968482 AND mode = 'ExclusiveLock'";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let (mut report, url) = (Report::new("Many outboxes", ABOUT), servers.postgres()?);
    record_postgres_version(&mut report, &url).await?;
    let backlog = Backlog { events: settings.events(200_000), aggregates: 10_000, payload: 100 };
    backlog.record_settings(&mut report);
    let mut connection = reset_database(&url).await?;
    migrate::up(&mut connection, &SchemaName::default()).await?;
    let divisor = if settings.quick { 10 } else { 1 };
    for tenant in 0..1_000 / divisor {
        migrate::up(&mut connection, &SchemaName::new(schema(tenant))?).await?;
    }
    // In one message, both would share a transaction, and ANALYZE would fill the lock table.
    sqlx::raw_sql("ANALYZE").execute(&mut connection).await?;
    sqlx::raw_sql("CHECKPOINT").execute(&mut connection).await?;
    let run_one = async |name: &'static str| {
        let stream = Stream::create(servers.nats()?).await?;
        let outboxes = name.parse::<usize>().ok().map(|count| count / divisor);
        let mut config = String::from("[[route]]\n[route.nats]\n");
        for (key, value) in stream.route() {
            config += &format!("{} = {value:?}\n", key.trim_start_matches("NATS__").to_lowercase());
        }
        if let Some(count) = outboxes {
            config += &format!(
                "[outboxes]\nsleep_after = '1s'\nschemas = {:?}\n",
                (0..count).map(schema).collect::<Vec<_>>()
            );
        }
        let relay = RelayProcess::start_with_config(&url, &config)?;
        let (mut figures, mut written) = (Figures::new(), backlog.events);
        wait_for(&mut connection, SLEEPING, i64::try_from(outboxes.unwrap_or(1))?).await?;
        if let Some(count) = outboxes {
            figures.extend(idle(&relay, servers, Duration::from_secs(10 / divisor as u64)).await?);
            figures.extend(wakeups(&url, &stream, SAMPLES.min(count)).await?);
            written += i64::try_from(SAMPLES.min(count))?;
            wait_for(&mut connection, SLEEPING, i64::try_from(count)?).await?;
        }
        let busy = if outboxes.is_some() { (0..BUSY).map(schema).collect() } else { vec!["outbox".to_owned()] };
        figures.insert(0, (EVENTS_PER_SECOND, drain(&mut connection, &busy, backlog).await?));
        relay.stop()?;
        stream.finish(written).await?;
        Ok(figures)
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

fn schema(tenant: usize) -> String {
    format!("tenant_{tenant}")
}

async fn idle(relay: &RelayProcess, servers: &Servers, window: Duration) -> Outcome<Figures> {
    // tidy: lets the probes that follow the last locks finish
    sleep(Duration::from_secs(1)).await;
    let cpu =
        CpuUtilization::start([(IDLE_CPU, Some(relay.identity())), (IDLE_POSTGRES, servers.postgres_process().1)]);
    // tidy: the measurement window
    sleep(window).await;
    let mut figures = cpu.stop();
    figures.push((IDLE_MEMORY, relay.resident_megabytes()?));
    Ok(figures)
}

async fn wakeups(url: &str, stream: &Stream, samples: usize) -> Outcome<Figures> {
    let (mut connection, mut millis) = (PgConnection::connect(url).await?, Vec::new());
    for tenant in 0..samples {
        let (arrival, started) = (stream.first_arrival().await?, Instant::now());
        Backlog { events: 1, aggregates: 1, payload: 100 }
            .insert(&mut connection, &format!("{}.events", schema(tenant)))
            .await?;
        let arrived = timeout(TIMEOUT, arrival).await??.ok_or("the subscription ended")?;
        millis.push((arrived - started).as_secs_f64() * 1e3);
        // tidy: the interval between samples
        sleep(Duration::from_millis(50).saturating_sub(started.elapsed())).await;
    }
    millis.sort_by(f64::total_cmp);
    Ok(vec![(MEDIAN, millis[samples / 2]), (P99, millis[(samples * 99).div_ceil(100) - 1])])
}

/// Commits the backlog, divided among the schemas, and returns the rate at which it is delivered.
async fn drain(connection: &mut PgConnection, schemas: &[String], backlog: Backlog) -> Outcome<f64> {
    let share = Backlog { events: backlog.events / i64::try_from(schemas.len())?, ..backlog };
    let mut transaction = connection.begin().await?;
    for schema in schemas {
        share.insert(&mut transaction, &format!("{schema}.events")).await?;
    }
    transaction.commit().await?;
    let started = Instant::now();
    for schema in schemas {
        // Looking for the last row is cheap until it is gone.
        let pending = format!("SELECT count(*) FROM (SELECT FROM {schema}.events ORDER BY id DESC LIMIT 1) AS last");
        wait_for(connection, &pending, 0).await?;
    }
    let rate = backlog.events as f64 / started.elapsed().as_secs_f64();
    for schema in schemas {
        sqlx::raw_sql(AssertSqlSafe(format!("VACUUM {schema}.events"))).execute(&mut *connection).await?;
    }
    Ok(rate)
}

/// Polls the query `count` until it returns `expected`.
pub(crate) async fn wait_for(connection: &mut PgConnection, count: &str, expected: i64) -> Outcome {
    let deadline = Instant::now() + TIMEOUT;
    while sqlx::query_scalar::<_, i64>(AssertSqlSafe(count)).fetch_one(&mut *connection).await? != expected {
        if Instant::now() > deadline {
            return Err(format!("`{count}` did not reach {expected}").into());
        }
        // tidy: the polling interval
        sleep(Duration::from_millis(20)).await;
    }
    Ok(())
}
