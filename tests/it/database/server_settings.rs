//! Producers, relays and operator commands work with non-default PostgreSQL settings and collations.

use std::fmt::Debug;

use futures_util::future::join_all;
use outbox_pg::check::Severity;
use outbox_pg::dead_letters::{self, Redriven};
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{SchemaName, check, migrate, status};
use outbox_testkit::services::postgres::require_major;
use sqlx::{Connection as _, PgConnection};

use crate::fixtures::database::{Database, run};
use crate::fixtures::deadline::{guarded, is_full, pass, seconds, until};
use crate::fixtures::embedded::{Embedded, config};
use crate::fixtures::load::{self, Background, Load};
use crate::fixtures::recorder::Recorder;
use crate::fixtures::relay::RelayConfig;

/// Named groups of settings that may be configured for a server, database or role.
const SETTINGS: [(&str, &[&str]); 5] = [
    // Together these settings make a read-only transaction wait for all concurrent writers.
    ("serializable", &["default_transaction_isolation = serializable", "default_transaction_deferrable = on"]),
    ("repeatable_read", &["default_transaction_isolation = 'repeatable read'"]),
    ("generic_plans", &["plan_cache_mode = force_generic_plan", "row_security = off"]),
    ("custom_plans", &["plan_cache_mode = force_custom_plan"]),
    (
        "formats",
        &[
            "bytea_output = escape",
            "datestyle = 'German, DMY'",
            "intervalstyle = sql_standard",
            "timezone = 'Asia/Kolkata'",
            "standard_conforming_strings = off",
            "escape_string_warning = off",
            "extra_float_digits = -10",
            "quote_all_identifiers = on",
            "xmloption = document",
        ],
    ),
];

/// The name of the case with [`SHORT_TIMEOUTS`].
const TIMEOUTS: &str = "timeouts";

const SHORT_TIMEOUTS: [&str; 4] = [
    "statement_timeout = '1s'",
    "lock_timeout = '50ms'",
    "idle_in_transaction_session_timeout = '500ms'",
    "timezone = 'America/St_Johns'",
];

/// Runs an operator's action on a new connection. If the server has short timeouts, a slow machine can make any
/// statement fail, so the action is then repeated as an operator would repeat it.
async fn operate<T, E: Debug>(
    url: &str,
    has_timeouts: bool,
    mut action: impl AsyncFnMut(&mut PgConnection) -> Result<T, E>,
) -> T {
    guarded("the action succeeds", async {
        loop {
            let mut conn = PgConnection::connect(url).await.unwrap();
            match action(&mut conn).await {
                Ok(output) => return output,
                Err(error) if has_timeouts => println!("{error:?}"),
                Err(error) => panic!("{error:?}"),
            }
            pass(seconds(1) / 4).await;
        }
    })
    .await
}

/// Exercises migrations, producers, two relays on one route, and operator commands.
async fn exercise(db: Database, name: &str) {
    let schema = SchemaName::default();
    // An empty `search_path` must not affect the outbox.
    let url = format!("{}?options[search_path]=", db.url());
    let has_timeouts = name == TIMEOUTS;
    operate(&url, has_timeouts, async |conn| migrate::down(conn, &schema, 0).await).await;
    operate(&url, has_timeouts, async |conn| migrate::up(conn, &schema).await).await;
    load::prepare(&db).await;
    let recorder = Recorder::new();
    let first = Embedded::start(&url, config(), &recorder).await;
    let writers = Background::start(&db.url(), 1);
    let second = Embedded::start(&url, config(), &recorder).await;
    load::finish(load::spawn(&db.url(), &Load { writers: 4, ..Load::ordinary(40) })).await;
    writers.stop().await;
    // A lock timeout rolls back the whole statement, so retry it as the writers do.
    let enqueue = "SELECT outbox.enqueue('order', 'psql', 'x', payload_bytes => decode('00ff', 'hex'))";
    until(name, || async { db.try_psql(enqueue).is_ok() }).await;
    until(name, || async { db.count("events").await == 0 }).await;
    let verdict = load::history(&db).await.judge(recorder.arrivals());
    // The event from `psql` is not in the `ledger` table of committed events, so the history checker counts one
    // `invented` event.
    let wrong = (verdict.lost, verdict.duplicates, verdict.order_violations, verdict.contradictory);
    assert!(wrong == (0, 0, 0, 0) && verdict.invented == 1, "{name}: {verdict}");

    let before = recorder.distinct();
    run(
        &mut db.connect().await,
        "INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at,
                                          attempts, reason_kind, reason)
         SELECT n, gen_random_uuid(), 'a', n, 'c', '1', now(), 1, 'rejected', 'x' FROM generate_series(1, 20) AS n",
    )
    .await;
    let operator = Operator::default();
    let all = Selector::default();
    let redriven = operate(&url, has_timeouts, async |conn| {
        dead_letters::redrive(conn, &schema, &all, &operator, Redriven::SameId, 0, 100).await
    })
    .await;
    assert_eq!(redriven.affected, 20, "{name}");
    recorder.wait_distinct(before + 20).await;
    let report = operate(&url, has_timeouts, async |conn| status::status(conn, &schema).await).await;
    assert_eq!((report.retries.rows, report.dead_letters.rows), (0, 0), "{name}: no attempts are used");
    let findings = operate(&url, has_timeouts, async |conn| check::facts(conn, &schema).await).await.findings();
    assert!(findings.iter().all(|finding| finding.severity != Severity::Error), "{name}: {findings:?}");
    first.stop().await;
    second.stop().await;
}

async fn database_with(name: &str, settings: &[&str]) -> Database {
    let db = Database::shared(&format!("settings_{name}"));
    let mut conn = db.connect().await;
    for setting in settings {
        let alter = format!("ALTER DATABASE %I SET {}", setting.replace('\'', "''"));
        run(&mut conn, &format!("DO $$ BEGIN EXECUTE format('{alter}', current_database()); END $$")).await;
    }
    db
}

#[tokio::test(flavor = "multi_thread")]
async fn non_default_server_settings_do_not_affect_delivery() {
    // Without `--full`, one database has all the settings. Of those that conflict, the first applies.
    if !is_full() {
        let settings: Vec<&str> = SETTINGS.iter().rev().flat_map(|(_, settings)| settings.iter().copied()).collect();
        return Box::pin(exercise(database_with("all", &settings).await, "all")).await;
    }

    let mut working = Vec::new();
    for (name, settings) in SETTINGS {
        let db = database_with(name, settings).await;
        working.push(exercise(db, name));
    }
    join_all(working).await;
}

/// This case does not run concurrently with the other settings. Their blocking calls would pause it inside a
/// transaction for longer than its short timeouts allow.
#[tokio::test(flavor = "multi_thread")]
async fn short_server_timeouts_do_not_affect_delivery() {
    let db = database_with(TIMEOUTS, &SHORT_TIMEOUTS).await;
    Box::pin(exercise(db, TIMEOUTS)).await;
}

/// Runs the scenario in a database with the given collation, such as byte order or a language's rules for case and
/// numbers. `probe` verifies that the collation is in effect.
async fn exercise_with_collation(collation: &str, name: &str, probe: &str) {
    let db = Database::shared(&format!("collation_{name}"));
    let other = Database::shared(&format!("collation_{name}_beside"));
    let own = db.url().rsplit('/').next().unwrap().to_owned();
    other.psql(&format!("DROP DATABASE \"{own}\" WITH (FORCE)"));
    other.psql(&format!("CREATE DATABASE \"{own}\" TEMPLATE template0 {collation}"));
    assert_eq!(db.number(&format!("SELECT ({probe})::int::bigint")).await, 1, "{name}");
    migrate::up(&mut db.connect().await, &SchemaName::default()).await.unwrap();
    Box::pin(exercise(db, name)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn c_collation_does_not_affect_delivery() {
    exercise_with_collation("LOCALE 'C'", "c", "'a10' < 'a9' AND 'B' < 'a'").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn icu_collation_of_postgres_15_does_not_affect_delivery() {
    let db = Database::shared("collation_asked");
    require_major(&db.url(), 15);
    let german = "LOCALE 'C' LOCALE_PROVIDER icu ICU_LOCALE 'de-u-kn-true-kf-lower'";
    exercise_with_collation(german, "icu", "'a10' > 'a9' AND 'a' < 'B' AND 'a' < 'A'").await;
}

/// When `idle_session_timeout` closes its sessions, the relay reconnects without reporting an outage.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn idle_session_timeout_is_not_reported_as_outage() {
    let db = Database::shared("settings_rest");
    let config = RelayConfig::new(&db.url());
    // While idle, the relay only renews its lease, every five seconds, so the 4 s timeout closes its sessions in
    // between. The relay pings a session before use only if it was idle for a second, so the timeout must be well
    // above that.
    let config = config.with("relay.lease", "15s").with("relay.poll_interval", "60s");
    let set = "ALTER DATABASE %I SET idle_session_timeout = ''4s''";
    db.psql(&format!("DO $$ BEGIN EXECUTE format('{set}', current_database()); END $$"));
    let relay = config.with("route.0.stdout", "{}").start().await;
    relay.wait_owner().await;
    for round in 1..=3 {
        pass(seconds(5)).await;
        db.psql("SELECT outbox.enqueue('order', n::text, 'x', '1') FROM generate_series(1, 100) AS n");
        until("all events arrive", || async { relay.output().lines().count() == round * 100 }).await;
    }
    // The gauges refresh every 15 s, and the three rounds took at least that long. Two more seconds let that
    // refresh finish; it finds its session closed by the server.
    pass(seconds(2)).await;
    until("the gauges are sampled", async || relay.scrape().await.contains("\noutbox_events_pending{")).await;
    let warnings = relay.log().into_iter().filter(|line| matches!(line["level"].as_str(), Some("WARN" | "ERROR")));
    assert_eq!(warnings.collect::<Vec<_>>(), [serde_json::Value::Null; 0]);
    assert_eq!(relay.stop().await, Some(0));
}
