//! The time and memory of `inbox verify` as the history grows.

use std::process::Stdio;
use std::time::{Duration, Instant};

use outbox_services::process::Identity;
use sqlx::AssertSqlSafe;

use crate::Outcome;
use crate::backlog::reset_database;
use crate::relay_process::{call, command, peak_megabytes};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const SECONDS: Measure = Measure::new("seconds", "time, s");
const PEAK: Measure = Measure::new("peak_mb", "peak memory, MB");

const ABOUT: &str = "The command compares a history of events with random IDs against an inbox that has them all.";

const CONTESTANTS: [Contestant; 2] =
    [Contestant::new("tenth", "a tenth of the events"), Contestant::new("all", "all events").against(&["tenth"])];

const CONFIG: &str = "
history.keep = '7d'
route = [{ url = 'stdout:' }]
[[consumer]]
name = 'verified'
source = [{ url = 'nats://127.0.0.1:1?stream=unused&consumer=unused' }]
route = [{ discard = {} }]";

const DROP: &str = "DROP SCHEMA IF EXISTS inbox, consumer_verified CASCADE";

const FILL: &str = "
INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts)
SELECT n, gen_random_uuid(), 'order', n, 'order.placed', to_json(repeat('x', 100)), now(), 0 FROM generate_series(1, EVENTS) AS n;
INSERT INTO inbox.processed_events (consumer, event_id) SELECT 'source:consumer_verified', event_id FROM outbox.history";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Verifying an inbox", ABOUT);
    let url = servers.postgres()?;
    record_postgres_version(&mut report, &url).await?;
    let events = settings.events(1_000_000);
    report.record_setting("events", events);
    let run_one = async |name| {
        let mut connection = reset_database(&url).await?;
        sqlx::raw_sql(DROP).execute(&mut connection).await?;
        call(&url, CONFIG, &["migrate", "up"])?;
        let fill = FILL.replace("EVENTS", &(if name == "all" { events } else { events / 10 }).to_string());
        for statement in [&fill, "VACUUM ANALYZE", "CHECKPOINT"] {
            sqlx::raw_sql(AssertSqlSafe(statement)).execute(&mut connection).await?;
        }
        let figures = measure(&url).await;
        sqlx::raw_sql(DROP).execute(&mut connection).await?;
        figures
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

async fn measure(url: &str) -> Outcome<Figures> {
    let directory = tempfile::tempdir()?;
    let mut verify = command(directory.path(), url, CONFIG)?;
    let started = Instant::now();
    let mut child = verify.args(["inbox", "verify", "--since", "1h"]).stdout(Stdio::null()).spawn()?;
    let process = Identity::of(child.id()).ok_or("the command has exited at once")?;
    let mut tick = tokio::time::interval(Duration::from_millis(5));
    let mut peak = 0.0;
    while child.try_wait()?.is_none() {
        peak = peak_megabytes(&process).unwrap_or(peak);
        tick.tick().await;
    }
    if !child.wait()?.success() {
        return Err("inbox verify has failed".into());
    }
    Ok(vec![(SECONDS, started.elapsed().as_secs_f64()), (PEAK, peak)])
}
