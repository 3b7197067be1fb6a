//! What a whole service costs its database when there is little to do.

use std::sync::Arc;
use std::time::Instant;

use outbox_services::postgres::Postgres;
use sqlx::{Connection as _, PgConnection};
use tokio::task::block_in_place;

use super::tenants::CPU;
use super::traffic::{Producers, Sink};
use super::{CALLS, SET_UP};
use crate::Outcome;
use crate::latency::timeline::Timeline;
use crate::relay_process::{self, CpuUtilization, RelayProcess};
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, postgres_options, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
Two replicas run one file with a route to NATS and two consumers, each of which calls a local webhook. CPU time is the
whole server's, including the producers' inserts. Statements are the replicas' calls in `pg_stat_statements`, where
`BEGIN`, `SET LOCAL` and `COMMIT` count too.";

const STATEMENTS: Measure = Measure::new("statements_per_second", "statements/s");
const MEMORY: Measure = Measure::new("peak_mb", "peak memory of a replica, MB");

/// Events per second.
const RATE: i64 = 5;
const SECONDS: i64 = 30;
/// Lets the replicas share their buckets and close their start-up connections.
const WARM_UP_SECONDS: i64 = 15;

const IDLE: &str = "idle";

const CONTESTANTS: [Contestant; 2] =
    [Contestant::new(IDLE, "no events"), Contestant::new("rate_5", "5 events/s, at random times").against(&[IDLE])];

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let mut report = Report::new("A whole service", ABOUT);
    let server = block_in_place(|| {
        Postgres::start(postgres_options()?.with_setting("shared_preload_libraries", "pg_stat_statements"))
    })?;
    server.psql(SET_UP)?;
    record_postgres_version(&mut report, &server.url()).await?;
    report.record_setting("seconds", SECONDS);
    let nats = servers.nats()?.url();
    let events = usize::try_from(settings.events(RATE * SECONDS))?;
    let warm_up = usize::try_from(RATE * WARM_UP_SECONDS)?.min(events);
    let run_one = async |name: &str| Box::pin(measure(&server, &nats, name == IDLE, warm_up, events)).await;
    report.run_rounds(settings, CONTESTANTS.to_vec(), run_one).await?;
    Ok(report)
}

fn relay_config(nats: &str, handlers: &[String; 2]) -> String {
    let mut config = format!("[[route]]\nnats = {{ url = '{nats}', topic = 'service.{{event_type}}' }}\n");
    for (name, handler) in ["billing", "mail"].into_iter().zip(handlers) {
        config += &format!(
            "[[consumer]]\nname = '{name}'\nsource = [{{ url = '{nats}?stream=SERVICE&consumer={name}' }}]\n\
             route = [{{ webhook = {{ url = '{handler}', signing = 'none' }} }}]\n"
        );
    }
    config
}

async fn measure(server: &Postgres, nats: &str, is_idle: bool, warm_up: usize, events: usize) -> Outcome<Figures> {
    let (url, own_url) = (server.url(), format!("postgres://bench@127.0.0.1:{}/postgres", server.port()));
    let billing = Arc::new(Timeline::new(warm_up + events));
    let mail = Arc::new(billing.sibling());
    let [mut billing_sink, mut mail_sink] = [&billing, &mail].map(Sink::new);
    let config = relay_config(nats, &[billing_sink.serve_webhooks().await?, mail_sink.serve_webhooks().await?]);
    relay_process::call(&url, &config, &["migrate", "up"])?;
    relay_process::call(&url, &config, &["provision", "--apply"])?;
    let replicas = [RelayProcess::start_with_config(&url, &config)?, RelayProcess::start_with_config(&url, &config)?];
    let mut producers = Producers::connect(&own_url, &billing, RATE).await?;
    let mut play = async |numbers: std::ops::Range<usize>| -> Outcome {
        if is_idle {
            producers.skip(numbers.len()).await;
            return Ok(());
        }
        producers.write(numbers.clone()).await?;
        billing.wait_for_arrivals(numbers.clone()).await?;
        mail.wait_for_arrivals(numbers).await
    };
    play(0..warm_up).await?;

    let mut connection = PgConnection::connect(&own_url).await?;
    sqlx::raw_sql("SELECT pg_stat_statements_reset()").execute(&mut connection).await?;
    let (cpu, started) = (CpuUtilization::start([(CPU, server.process())]), Instant::now());
    play(warm_up..warm_up + events).await?;
    let mut figures = cpu.stop();
    let calls: f64 = sqlx::query_scalar(CALLS).fetch_one(&mut connection).await?;
    figures.push((STATEMENTS, calls / started.elapsed().as_secs_f64()));
    figures.push((MEMORY, replicas[0].peak_megabytes()?.max(replicas[1].peak_megabytes()?)));
    replicas.into_iter().try_for_each(RelayProcess::stop)?;
    connection.close().await?;
    Ok(figures)
}
