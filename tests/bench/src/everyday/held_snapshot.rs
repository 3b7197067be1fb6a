//! What events cost PostgreSQL after an old snapshot has blocked vacuum for an hour.

use std::sync::Arc;

use outbox_services::postgres::Postgres;
use sqlx::{AssertSqlSafe, Connection as _, PgConnection};
use tokio::process::ChildStdout;
use tokio::task::block_in_place;

use super::traffic::{self, Producers, Sink};
use super::{SET_UP, measure, textbook};
use crate::Outcome;
use crate::backlog::reset_database;
use crate::brokers::Destination as _;
use crate::brokers::nats::{NAME, Stream};
use crate::latency::timeline::Timeline;
use crate::relay_process::{self, RelayProcess};
use crate::report::{Case, Contestant, Figures, Report};
use crate::servers::{Servers, postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Producers commit 50 single events per second, as in `everyday`. For the aged variants, a transaction holds a snapshot,
and the tables get the dead rows of an hour at that rate: 180,000 in each table of events, and 60,000 versions of the
consumer's position. They are then vacuumed and analyzed, as autovacuum would do in vain. CPU time is that of the
measured process's own backends. The consumer receives from NATS and calls a local webhook.";

/// Events per second.
const RATE: i64 = 50;
/// Covers the scans that run once a minute.
const SECONDS: i64 = 60;
const WARM_UP_EVENTS: usize = 250;

const DEAD_ROWS: i64 = RATE * 3_600;
const POSITION_VERSIONS: i64 = 60_000;

const TEXTBOOK: Case = Case { name: "textbook", about: "the textbook relay" };
const RELAY: Case = Case { name: "relay", about: "this relay" };
const SCHEDULED: Case = Case { name: "scheduled", about: "this relay, with scheduled events" };
const CONSUMER: Case = Case { name: "consumer", about: "a consumer" };

const FRESH: &str = "fresh";
const CONTESTANTS: [Contestant; 2] =
    [Contestant::new(FRESH, "new tables"), Contestant::new("aged", "after an hour without vacuum").against(&[FRESH])];

/// Takes a snapshot without locking any table.
const HOLD: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_snapshot()";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Blocked vacuum", ABOUT);
    let server = block_in_place(|| {
        Postgres::start(postgres_options()?.with_setting("shared_preload_libraries", "pg_stat_statements"))
    })?;
    server.psql(SET_UP)?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("seconds", SECONDS);
    report.record_setting("payload bytes", traffic::PAYLOAD_BYTES);

    let contestants = [TEXTBOOK, RELAY, SCHEDULED, CONSUMER]
        .into_iter()
        .flat_map(|case| CONTESTANTS.map(|contestant| Contestant { case: Some(case), ..contestant }))
        .collect();
    let events = usize::try_from(settings.events(RATE * SECONDS))?;
    let run_one = async |Contestant { name, case, .. }: Contestant| {
        Box::pin(run_case(&server, servers, case.ok_or("no case")?, name != FRESH, events)).await
    };
    report.run_rounds_by_case(&settings.with_default_rounds(1), contestants, run_one).await?;
    Ok(report)
}

async fn run_case(server: &Postgres, servers: &Servers, case: Case, is_aged: bool, events: usize) -> Outcome<Figures> {
    let url = server.url();
    let own_url = format!("postgres://bench@127.0.0.1:{}/postgres", server.port());
    let mut connection = reset_database(&own_url).await?;
    sqlx::raw_sql("DROP SCHEMA IF EXISTS inbox, consumer_bench CASCADE").execute(&mut connection).await?;

    let timeline = Arc::new(Timeline::new(2 * WARM_UP_EVENTS + events));
    let mut sink = Sink::new(&timeline);
    let mut textbook_relay = None;
    let mut stream = None;
    let mut relays = Vec::new();
    if case == TEXTBOOK {
        sqlx::raw_sql(textbook::SCHEMA).execute(&mut connection).await?;
        let (child, output) = textbook::spawn(&url, &url)?;
        sink.read_lines(output);
        textbook_relay = Some(child);
    } else if case == CONSUMER {
        stream = Some(Stream::create(servers.nats()?).await?);
        let handler = sink.serve_webhooks().await?;
        relays.extend(start_consumer(&url, &own_url, &servers.nats()?.url(), &handler)?);
    } else {
        let config = "[[route]]\n[route.stdout]\n";
        relay_process::call(&url, config, &["migrate", "up"])?;
        let (relay, output) = RelayProcess::start_piped(&url, config)?;
        sink.read_lines(ChildStdout::from_std(output)?);
        relays.push(relay);
    }

    let mut producers = Producers::connect(&own_url, &timeline, RATE).await?;
    if case == SCHEDULED {
        producers.schedule_for_now();
    }

    // The first events create the consumer's position. The next ones let each process get past the dead rows once.
    let mut holder = PgConnection::connect(&own_url).await?;
    for round in 0..2 {
        if is_aged && round == 1 {
            sqlx::raw_sql(HOLD).execute(&mut holder).await?;
            age(&mut connection, case).await?;
        }
        let numbers = round * WARM_UP_EVENTS..(round + 1) * WARM_UP_EVENTS;
        producers.write(numbers.clone()).await?;
        timeline.wait_for_arrivals(numbers).await?;
    }
    let figures = measure(&mut connection, &mut producers, &timeline, 2 * WARM_UP_EVENTS..timeline.len()).await?;

    holder.close().await?;
    relays.into_iter().try_for_each(RelayProcess::stop)?;
    if let Some(mut child) = textbook_relay {
        child.kill().await?;
    }
    if let Some(stream) = stream {
        stream.finish(i64::try_from(timeline.len())?).await?;
    }
    connection.close().await?;
    Ok(figures)
}

/// Starts a consumer, and a relay that publishes to it. That relay logs in with `own_url`, so it is not measured.
fn start_consumer(url: &str, own_url: &str, nats: &str, handler: &str) -> Outcome<[RelayProcess; 2]> {
    let relay = format!("[[route]]\nnats = {{ url = '{nats}', topic = '{NAME}.{{event_type}}' }}\n");
    let consumer = format!(
        "[[consumer]]\nname = 'bench'\nsource = [{{ url = '{nats}?stream={NAME}&consumer=bench' }}]\n\
         route = [{{ webhook = {{ url = '{handler}', signing = 'none' }} }}]\n"
    );

    relay_process::call(url, &relay, &["migrate", "up"])?;
    relay_process::call(url, &consumer, &["migrate", "up"])?;
    Ok([RelayProcess::start_with_config(own_url, &relay)?, RelayProcess::start_with_config(url, &consumer)?])
}

async fn age(connection: &mut PgConnection, case: Case) -> Outcome {
    let mut scripts = Vec::new();
    if case == CONSUMER {
        scripts.push(dead_rows("consumer_bench.events", "", ""));
        scripts.push(position_versions());
    } else {
        scripts.push(dead_rows("outbox.events", "", ""));
    }
    if case == SCHEDULED {
        let due_at = format!(", now() - ({DEAD_ROWS} - n) * interval '1 second' / {RATE}");
        scripts.push(dead_rows("outbox.scheduled", ", due_at", &due_at));
    }
    scripts.push("VACUUM ANALYZE".to_owned());

    for script in scripts {
        sqlx::raw_sql(AssertSqlSafe(script)).execute(&mut *connection).await?;
    }
    Ok(())
}

/// Inserts and deletes the rows in one transaction, so that no relay delivers them.
fn dead_rows(table: &str, more_columns: &str, more_values: &str) -> String {
    let payload_bytes = traffic::PAYLOAD_BYTES;
    format!(
        "INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload{more_columns})
         SELECT 'dead', n, 'updated', to_json(repeat('x', {payload_bytes})){more_values}
           FROM generate_series(1, {DEAD_ROWS}) AS n;
         DELETE FROM {table} WHERE aggregate_type = 'dead'"
    )
}

/// Follows the row's `ctid`, because each update by its key would read all earlier versions.
fn position_versions() -> String {
    format!(
        "DO $$ DECLARE place tid := (SELECT ctid FROM consumer_bench.positions FOR UPDATE); BEGIN
           SET LOCAL enable_seqscan = off;
           FOR n IN 1..{POSITION_VERSIONS} LOOP
             UPDATE consumer_bench.positions SET seen_at = now() WHERE ctid = place RETURNING ctid INTO STRICT place;
           END LOOP;
         END $$"
    )
}
