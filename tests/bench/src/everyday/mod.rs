//! The relay's cost to PostgreSQL and its latency when events arrive one at a time, against the textbook relay.

pub(crate) mod behind_blocked;
pub(crate) mod consumer;
pub(crate) mod held_snapshot;
pub(crate) mod inbox;
pub(crate) mod queues;
pub(crate) mod service;
pub(crate) mod tenants;
pub(crate) mod textbook;
mod traffic;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use outbox_core::Buckets;
use outbox_services::postgres::{Pooler, Postgres};
use sqlx::{Connection as _, PgConnection};
use tokio::process::ChildStdout;
use tokio::task::block_in_place;

use self::traffic::{Producers, Sink};
use crate::Outcome;
use crate::backlog::reset_database;
use crate::latency::timeline::Timeline;
use crate::latency::{P50, P99};
use crate::machine::cpu_nanos;
use crate::outboxes::wait_for;
use crate::relay_process::{self, RelayProcess};
use crate::report::{Case, Contestant, EVENTS_PER_SECOND, Figures, Measure, Report};
use crate::servers::{postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Four connections commit one event per transaction at random times, on the same schedule for both variants. Each relay is
a separate process that writes the events to a pipe. Latency is measured from just before the `INSERT` until the pipe's
reader has the event.

- **CPU and statements** are those of the relays' own PostgreSQL backends. They exclude PgBouncer, autovacuum and the
  cost of triggers and `NOTIFY` to producers. `BEGIN` and `COMMIT` count as statements.
- **Four routes** get a quarter of the events each. Only one route can write to the pipe, so the other three call a
  local webhook. One textbook relay delivers all of the events.
- **Behind PgBouncer**, both variants listen on a direct connection. The pooler does not track prepared statements, so
  the textbook relay does not prepare any.";

const CPU: Measure = Measure::new("backends_percent_of_a_core", "PostgreSQL, % of a core");
const STATEMENTS: Measure = Measure::new("statements_per_event", "statements/event");
const CONNECTIONS: Measure = Measure::new("connections", "connections");

const TEXTBOOK: &str = "textbook";

const CONTESTANTS: [Contestant; 2] = [
    Contestant::new(
        TEXTBOOK,
        "`NOTIFY` per row, then a prepared `SELECT ... FOR UPDATE SKIP LOCKED` and one `DELETE`; no order across relays",
    ),
    Contestant::new("relay", "this relay with default settings").against(&[TEXTBOOK]),
];

#[derive(Debug, Clone, Copy)]
struct Workload {
    /// Events per second.
    rate: i64,
    relays: usize,
    routes: usize,
    /// The number of advisory locks that an unrelated session holds. They make reading `pg_locks` expensive.
    locks: i64,
    is_pooled: bool,
}

const BASE: Workload = Workload { rate: 100, relays: 1, routes: 1, locks: 0, is_pooled: false };

const CASES: [(Case, Workload); 7] = [
    (Case { name: "rate_10", about: "10 events/s" }, Workload { rate: 10, ..BASE }),
    (Case { name: "rate_100", about: "100 events/s" }, BASE),
    (Case { name: "rate_1000", about: "1,000 events/s" }, Workload { rate: 1_000, ..BASE }),
    (Case { name: "three_relays", about: "100 events/s, three relays" }, Workload { relays: 3, ..BASE }),
    (Case { name: "locks", about: "100 events/s, 20,000 locks" }, Workload { locks: 20_000, ..BASE }),
    (Case { name: "four_routes", about: "100 events/s, four routes" }, Workload { routes: 4, ..BASE }),
    (Case { name: "pgbouncer", about: "100 events/s, PgBouncer" }, Workload { is_pooled: true, ..BASE }),
];

/// The duration of one measurement.
const SECONDS: i64 = 10;

/// The relays connect as `postgres`, because the pooler logs every client in with that role. All other connections use
/// `bench`, so the role identifies the relays' backends and statements.
const SET_UP: &str = "CREATE ROLE bench LOGIN SUPERUSER; CREATE EXTENSION pg_stat_statements";

const BACKENDS: &str =
    "SELECT pid FROM pg_stat_activity WHERE usename = 'postgres' AND backend_type = 'client backend'";

const CALLS: &str = "SELECT sum(calls)::float8 FROM pg_stat_statements WHERE userid = 'postgres'::regrole";

const HOLD_LOCKS: &str = "SELECT count(pg_advisory_lock(n)) FROM generate_series(1, $1::bigint) AS n";

pub(crate) async fn run(settings: &Settings) -> Outcome<Report> {
    let mut report = Report::new("Everyday load", ABOUT);
    let server = block_in_place(|| {
        let options = postgres_options()?.with_setting("shared_preload_libraries", "pg_stat_statements");
        Postgres::start(options.with_setting("max_locks_per_transaction", "256"))
    })?;
    server.psql(SET_UP)?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("seconds", SECONDS);
    report.record_setting("payload bytes", traffic::PAYLOAD_BYTES);
    let contestants: Vec<_> = CASES
        .into_iter()
        .flat_map(|(case, _)| CONTESTANTS.map(|contestant| Contestant { case: Some(case), ..contestant }))
        .collect();
    let run_one = async |contestant: Contestant| {
        let (_, workload) = CASES.into_iter().find(|(case, _)| contestant.case == Some(*case)).ok_or("unknown case")?;
        let events = usize::try_from(settings.events(workload.rate * SECONDS))?;
        Box::pin(run_case(&server, contestant.name, workload, events)).await
    };
    report.run_rounds_by_case(settings, contestants, run_one).await?;
    Ok(report)
}

async fn run_case(server: &Postgres, name: &str, workload: Workload, events: usize) -> Outcome<Figures> {
    let address = format!("127.0.0.1:{}", server.port());
    let (own_url, direct_url) = (format!("postgres://bench@{address}/postgres"), server.url());
    let start_pooler = || Pooler::start(&address, &|line| eprintln!("{line}"));
    let pooler = workload.is_pooled.then(|| block_in_place(start_pooler)).transpose()?;
    let url = pooler.as_ref().map_or_else(|| server.url(), |pooler| pooler.url_of("postgres"));
    let mut connection = reset_database(&own_url).await?;
    sqlx::query(HOLD_LOCKS).bind(workload.locks).execute(&mut connection).await?;

    // The unmeasured events open connections and let PostgreSQL cache its plans.
    let warm_up = events.div_ceil(3);
    let timeline = Arc::new(Timeline::new(warm_up + events));
    let (mut sink, mut textbooks, mut relays) = (Sink::new(&timeline), Vec::new(), Vec::new());
    if name == TEXTBOOK {
        sqlx::raw_sql(textbook::SCHEMA).execute(&mut connection).await?;
        for _ in 0..workload.relays {
            let (child, output) = textbook::spawn(&url, &direct_url)?;
            sink.read_lines(output);
            textbooks.push(child);
        }
    } else {
        let config = relay_config(workload, &direct_url, &sink.serve_webhooks().await?);
        relay_process::call(&direct_url, &config, &["migrate", "up"])?;
        for _ in 0..workload.relays {
            let (relay, output) = RelayProcess::start_piped(&url, &config)?;
            sink.read_lines(ChildStdout::from_std(output)?);
            relays.push(relay);
        }
    }
    let measured = async {
        if !relays.is_empty() {
            wait_for_rebalance(&mut connection, workload).await?;
        }
        let mut producers = Producers::connect(&own_url, &timeline, workload.rate).await?;
        producers.write(0..warm_up).await?;
        timeline.wait_for_arrivals(0..warm_up).await?;
        measure(&mut connection, &mut producers, &timeline, warm_up..warm_up + events).await
    };
    let figures = Box::pin(measured)
        .await
        .map_err(|error| format!("{error}\n{}", relays.iter().map(RelayProcess::log).collect::<String>()))?;

    wait_for(&mut connection, "SELECT count(*) FROM outbox.events", 0).await?;
    for mut child in textbooks {
        child.kill().await?;
    }
    relays.into_iter().try_for_each(RelayProcess::stop)?;
    connection.close().await?;
    Ok(figures)
}

/// The last route writes to standard output. Each earlier one sends one aggregate type to the webhook.
fn relay_config(workload: Workload, direct_url: &str, webhook_url: &str) -> String {
    let mut config =
        if workload.is_pooled { format!("[database]\nlisten_url = {direct_url:?}\n") } else { String::new() };
    for route in 1..workload.routes {
        config += &format!(
            "[[route]]\nname = \"webhook-{route}\"\nmatch = {{ aggregate_type = [\"type_{route}\"] }}\n\
             [route.webhook]\nurl = {webhook_url:?}\nsigning = \"none\"\n"
        );
    }
    config + "[[route]]\nname = \"pipe\"\n[route.stdout]\n"
}

/// Waits until every relay owns its share of every route's buckets.
async fn wait_for_rebalance(connection: &mut PgConnection, workload: Workload) -> Outcome {
    let shares = format!(
        "SELECT count(*) FROM (SELECT route FROM outbox.buckets WHERE owner IS NOT NULL
                                GROUP BY route, owner HAVING count(*) >= {}) AS shares",
        Buckets::COUNT / workload.relays
    );
    wait_for(connection, &shares, i64::try_from(workload.relays * workload.routes)?).await
}

async fn measure(
    connection: &mut PgConnection,
    producers: &mut Producers<'_>,
    timeline: &Timeline,
    numbers: Range<usize>,
) -> Outcome<Figures> {
    sqlx::raw_sql("SELECT pg_stat_statements_reset()").execute(&mut *connection).await?;
    let (before, started) = (backend_cpu_nanos(connection).await?, Instant::now());
    producers.write(numbers.clone()).await?;
    timeline.wait_for_arrivals(numbers.clone()).await?;
    let (after, seconds) = (backend_cpu_nanos(connection).await?, started.elapsed().as_secs_f64());
    let calls: f64 = sqlx::query_scalar(CALLS).fetch_one(&mut *connection).await?;

    let nanos = nanos_between(&before, &after);
    let events = numbers.len() as f64;
    let [p50, p99, _] = timeline.latency_percentiles(numbers);
    Ok(vec![
        (CPU, nanos as f64 / 1e9 / seconds * 100.0),
        (STATEMENTS, calls / events),
        (P50, p50),
        (P99, p99),
        (CONNECTIONS, after.len() as f64),
        (EVENTS_PER_SECOND, events / seconds),
    ])
}

/// Returns the CPU time of each of the relays' backends, by process ID.
async fn backend_cpu_nanos(connection: &mut PgConnection) -> Outcome<HashMap<i32, u64>> {
    let pids: Vec<i32> = sqlx::query_scalar(BACKENDS).fetch_all(connection).await?;
    let times: HashMap<_, _> = pids.into_iter().filter_map(|pid| Some((pid, cpu_nanos(pid)?))).collect();
    if times.is_empty() {
        return Err("can't read the CPU time of the relay's backends from /proc/PID/schedstat".into());
    }
    Ok(times)
}

/// Returns the CPU time that the backends have used between two results of [`backend_cpu_nanos`].
fn nanos_between(before: &HashMap<i32, u64>, after: &HashMap<i32, u64>) -> u64 {
    after.iter().map(|(pid, now)| now.saturating_sub(before.get(pid).copied().unwrap_or(0))).sum()
}
