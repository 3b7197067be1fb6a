//! A consumer for chaos tests. Its handler appends each event to the table `ledger`, and fails one call in 50.
//!
//! Arguments: the database URL, the broker, URL and name of the subscription, and `single`, `groups` or `batch`.

use std::error::Error;
use std::time::Duration;

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig, RouteConfig, Service, shutdown_signal};
use outbox_fixtures::subscription::Subscription;

#[derive(serde::Deserialize, outbox_core::Event)]
#[event(aggregate_type = "account", event_type = "changed")]
struct Changed {
    #[event(aggregate_id)]
    account: i32,
    version: i32,
}

async fn record(event: Changed, cx: &mut Context) -> HandlerResult {
    let insert = sqlx::query("INSERT INTO ledger (account, version) VALUES ($1, $2)").persistent(false);
    insert.bind(event.account).bind(event.version).execute(cx.db()).await?;
    if fastrand::u8(..50) == 0 { Err("an injected failure".into()) } else { Ok(()) }
}

async fn record_all(events: &[Changed], cx: &mut Context) -> HandlerResult {
    let (accounts, versions): (Vec<i32>, Vec<i32>) = events.iter().map(|event| (event.account, event.version)).unzip();
    let insert = sqlx::query("INSERT INTO ledger (account, version) SELECT * FROM unnest($1, $2)").persistent(false);
    insert.bind(accounts).bind(versions).execute(cx.db()).await?;
    if fastrand::u8(..50) == 0 { Err("an injected failure".into()) } else { Ok(()) }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_max_level(tracing::Level::ERROR).init();
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [database, broker, url, name, mode] =
        arguments.try_into().map_err(|_| "usage: ledger DATABASE_URL BROKER URL NAME MODE")?;
    let consumer =
        Consumer::builder("ledger", PgConfig::new(database), Subscription { broker, url, name }.subscriber())
            .with_route(|route| route.with_lease(RouteConfig::MIN_LEASE).with_retry_initial(Duration::from_millis(20)))
            .with_concurrency(4);
    let consumer = match mode.as_str() {
        "groups" => consumer.handle(record).with_group_size(20),
        "batch" => consumer.handle_batch(record_all),
        _ => consumer.handle(record),
    };
    Ok(Service::builder().consumer(consumer).build()?.run(shutdown_signal()).await?)
}
