//! PostgreSQL's CPU time and the rows it returns, with few and with many aggregates.

use sqlx::{Connection as _, Executor as _, PgConnection};

use super::drain;
use crate::Outcome;
use crate::backlog::Backlog;
use crate::machine::CPU_POSTGRES;
use crate::report::{Contestant, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ROWS_READ: Measure = Measure::new("rows_read", "rows read");

const ABOUT: &str = "\
The binary drains a backlog to NATS JetStream with default settings.
Rows read are the events that PostgreSQL returned to the relay, according to `pg_stat_statements`.";

const RESET: &str = "CREATE EXTENSION IF NOT EXISTS pg_stat_statements; SELECT pg_stat_statements_reset()";

/// Sums the rows returned by the relay's reads, which are recognized by their result column `page`.
const COUNT_ROWS: &str = "SELECT sum(rows)::float8 FROM pg_stat_statements WHERE query LIKE '% AS page%'";

const SLOWEST: &str = r"
    SELECT format('%6s ms %6s calls %8s rows  %s', round(total_exec_time), calls, rows,
                  left(regexp_replace(query, '\s+', ' ', 'g'), 100))
      FROM pg_stat_statements WHERE calls > 1 ORDER BY total_exec_time DESC LIMIT 5";

pub(crate) async fn run(settings: &Settings) -> Outcome<Report> {
    let servers = Servers::with_statement_statistics();
    let (mut report, url) = (Report::new("Database cost with few aggregates", ABOUT), servers.postgres()?);
    record_postgres_version(&mut report, &url).await?;
    let backlog = drain::backlog(settings, 100_000);
    report.record_setting("events", backlog.events);
    report.record_setting("payload bytes", backlog.payload);
    let contestants = vec![
        Contestant::new("aggregates_50", "50 aggregates").against(&["aggregates_10000"]),
        Contestant::new("aggregates_10000", "10,000 aggregates"),
    ];
    let mut connection = PgConnection::connect(&url).await?;
    let run_one = async |name: &'static str| {
        let aggregates = if name == "aggregates_50" { 50 } else { 10_000 };
        connection.execute(sqlx::raw_sql(RESET)).await?;
        let mut figures = drain::to_nats(&servers, Backlog { aggregates, ..backlog }).await?;
        let rows: Option<f64> = sqlx::query_scalar(COUNT_ROWS).fetch_one(&mut connection).await?;
        figures.insert(0, (ROWS_READ, rows.ok_or("pg_stat_statements recorded no read")?));
        if settings.only.is_some() {
            let slowest: Vec<String> = sqlx::query_scalar(SLOWEST).fetch_all(&mut connection).await?;
            eprintln!("{}", slowest.join("\n"));
        }
        Ok(drain::compared_by(CPU_POSTGRES, figures))
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}
