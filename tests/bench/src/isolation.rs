//! The effect of undeliverable events on the throughput of healthy events on the same route.

use std::time::Duration;

use async_nats::jetstream::stream::{Config, DiscardPolicy};
use outbox_fixtures::nats::stream_config;
use outbox_pg::{SchemaName, migrate};

use crate::Outcome;
use crate::backlog::{Backlog, reset_database};
use crate::brokers::Destination as _;
use crate::brokers::nats::Stream;
use crate::brokers::rabbitmq::{Kind, Queue};
use crate::brokers::webhook::{REMOTE_LATENCY, Receiver};
use crate::machine::Meter;
use crate::relay_process::RelayProcess;
use crate::report::{Contestant, Figures, Measure, Report};
use crate::servers::{Servers, record_postgres_version};
use crate::settings::Settings;

const ABOUT: &str = "\
The relay process drains a backlog with default settings, with and without undeliverable events in front of it on the same
route. The rate counts healthy events only and includes the start of the process.";

const PEAK: Measure = Measure::new("peak_mb", "peak memory of the relay, MB");

const FULL: &str =
    "SELECT outbox.enqueue('full', i::text, 'x', '{}', '{\"queue\":\"full\"}') FROM generate_series(1, 100) AS i";
const REFUSED: &str = "SELECT outbox.enqueue('order', 'refused', 'x', '{}') FROM generate_series(1, 100)";
const OVERSIZED: &str = "SELECT outbox.enqueue('order', 'large', 'x', to_json(repeat('x', 200000000)))";
const FAILING: &str =
    "SELECT outbox.enqueue('order', 'failing-' || i % 500, 'x', '{}') FROM generate_series(1, 5000) AS i";
const HANGING: &str = "SELECT outbox.enqueue('hanging', (i % 500)::text, 'x', '{}') FROM generate_series(1, 5000) AS i";

pub(crate) async fn webhooks(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let about =
        format!("{ABOUT}\nThe URL has one path per tenant, and the receiver responds after {REMOTE_LATENCY:?}.");
    let (mut report, database) = (Report::new("Failing webhook tenants", about), servers.postgres()?);
    record_postgres_version(&mut report, &database).await?;
    let backlog = Backlog { events: settings.events(40_000), aggregates: 1_000, payload: settings.payload(300) };
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("healthy", "healthy events only"),
        Contestant::new("failing", "500 aggregates on the same URL get status 500").against(&["healthy"]),
        Contestant::new("hanging", "another tenant's URL, with 500 aggregates, never responds").against(&["healthy"]),
    ];
    let run_one = async |name: &'static str| {
        let fault = match name {
            "failing" => FAILING,
            "hanging" => HANGING,
            _ => "SELECT",
        };
        let receiver = Receiver::start()?;
        let url = format!("{}remote/{{aggregate_type}}", receiver.url);
        let figures =
            drain(&database, backlog, fault, &[("WEBHOOK__URL", url), ("WEBHOOK__SIGNING", "none".to_owned())]).await?;
        receiver.finish(backlog.events).await.map(|()| figures)
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let (mut report, database) = (Report::new("Failure isolation", ABOUT), servers.postgres()?);
    record_postgres_version(&mut report, &database).await?;
    report.record_setting("NATS", servers.nats()?.version());
    report.record_setting("RabbitMQ", outbox_services::rabbitmq::Binaries::find()?.version());
    let backlog = Backlog { events: settings.events(100_000), aggregates: 10_000, payload: settings.payload(300) };
    backlog.record_settings(&mut report);
    let contestants = vec![
        Contestant::new("nats", "healthy events only"),
        Contestant::new("nats_full", "100 aggregates wait on a full stream").against(&["nats"]),
        Contestant::new("rabbitmq", "healthy events only"),
        Contestant::new("rabbitmq_full", "100 aggregates wait on a full queue").against(&["rabbitmq"]),
        Contestant::new("webhook", "healthy events only"),
        Contestant::new("webhook_refused", "one aggregate gets 404").against(&["webhook"]),
        Contestant::new("webhook_oversized", "one row has a 200 MB payload").against(&["webhook"]),
    ];
    let run_one = async |name: &'static str| {
        let (broker, fault) = name.split_once('_').unwrap_or((name, ""));
        let fault = match fault {
            "full" => FULL,
            "refused" => REFUSED,
            "oversized" => OVERSIZED,
            _ => "SELECT",
        };
        let measure = async |route: &[(&str, String)]| drain(&database, backlog, fault, route).await;
        match broker {
            "nats" => {
                let (healthy, url) = (Stream::create(servers.nats()?).await?, servers.nats()?.url());
                let admin = async_nats::jetstream::new(async_nats::connect(&url).await?);
                let full = Config { max_messages: 1, discard: DiscardPolicy::New, ..stream_config("full") };
                admin.create_stream(full).await?;
                let figures =
                    measure(&[("NATS__URL", url), ("NATS__TOPIC", "{header:queue}.events".to_owned())]).await?;
                admin.delete_stream("full").await?;
                healthy.finish(backlog.events).await.map(|()| figures)
            }
            "rabbitmq" => {
                let healthy = Queue::create(servers.rabbitmq()?, Kind::Classic).await?;
                let figures = measure(&healthy.route_beside_full_queue().await).await?;
                healthy.finish(backlog.events).await.map(|()| figures)
            }
            _ => {
                let receiver = Receiver::start()?;
                let figures =
                    measure(&[("WEBHOOK__URL", receiver.url.clone()), ("WEBHOOK__SIGNING", "none".to_owned())]).await?;
                receiver.finish(backlog.events).await.map(|()| figures)
            }
        }
    };
    report.run_rounds(settings, contestants, run_one).await?;
    Ok(report)
}

async fn drain(url: &str, backlog: Backlog, fault: &'static str, route: &[(&str, String)]) -> Outcome<Figures> {
    let mut database = reset_database(url).await?;
    migrate::up(&mut database, &SchemaName::default()).await?;
    sqlx::raw_sql(fault).execute(&mut database).await?;
    let faulty: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.events").fetch_one(&mut database).await?;
    sqlx::raw_sql(r#"ALTER TABLE outbox.events ALTER headers SET DEFAULT '{"queue":"bench"}'"#)
        .execute(&mut database)
        .await?;
    backlog.insert(&mut database, "outbox.events").await?;
    sqlx::raw_sql("CHECKPOINT").execute(&mut database).await?;
    let (meter, mut tick) = (Meter::start([]), tokio::time::interval(Duration::from_millis(20)));
    let relay = RelayProcess::start(url, route)?;
    while sqlx::query_scalar("SELECT coalesce(max(id), 0) > $1 FROM outbox.events")
        .bind(faulty)
        .fetch_one(&mut database)
        .await?
    {
        tick.tick().await;
    }
    // Keep only the meter's first result, the throughput. Its CPU times are those of the benchmark process, not the
    // relay.
    let figures = vec![meter.stop(backlog.events).remove(0), (PEAK, relay.peak_megabytes()?)];
    relay.stop().map(|()| figures)
}
