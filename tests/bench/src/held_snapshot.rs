//! Throughput while an idle transaction holds a snapshot, which prevents vacuum from removing dead rows.

use std::sync::Arc;

use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::Outcome;
use crate::backlog::Backlog;
use crate::baselines::{Mark, conventional_relay};
use crate::relay::Drain;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;
use crate::store::NoOpPublisher;

const ABOUT: &str = "\
A long-running transaction holds a snapshot that prevents PostgreSQL from removing dead rows.
Each design drains a backlog as in `store`, with and without a snapshot taken before the backlog was written.";

const CONTESTANTS: [Contestant; 4] = [
    Contestant::new("relay_held", "this relay with a snapshot held").against(&["relay", "set_based_held"]),
    Contestant::new("set_based_held", "the conventional relay from `store` with a snapshot held")
        .against(&["set_based"]),
    Contestant::new("relay", "this relay with no snapshot held"),
    Contestant::new("set_based", "the conventional relay with no snapshot held"),
];

/// Takes a snapshot without locking any table.
const HOLD: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT pg_current_snapshot()";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("Long-lived snapshot", ABOUT);
    let url = servers.postgres()?;
    let backlog = Backlog { events: settings.events(200_000), aggregates: 10_000, payload: settings.payload(50) };
    let drain = Drain::ordered(settings, servers, backlog, &mut report).await?;
    let run_one = async |name: &'static str| {
        let mut holder = PgConnection::connect(&url).await?;
        if name.ends_with("held") {
            holder.execute(sqlx::raw_sql(HOLD)).await?;
        }
        let figures = if name.starts_with("relay") {
            drain.run(Arc::new(NoOpPublisher), None).await?
        } else {
            conventional_relay(Mark::All, servers, &backlog).await?
        };
        holder.close().await?;
        Ok(figures)
    };
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}
