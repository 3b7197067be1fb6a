//! A program without a broker: one module takes orders and another bills them, in separate transactions.
//! `modular-monolith DATABASE_URL`; each line of standard input is an item for an order: `ORDER CENTS`

use std::error::Error;
use std::time::Duration;

use outbox_core::{Envelope, ErrorKind, PublishError};
use outbox_examples::orders;
use outbox_pg::inbox::{Arrival, Inbox};
use outbox_pg::{Outbox, PgConfig, SchemaName, migrate};
use outbox_relay::{HandlerError, HandlerPublisher, PgRelay};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio::io::{AsyncBufReadExt as _, BufReader};

const INVOICES: &str = "CREATE TABLE IF NOT EXISTS invoices
                            (order_id bigint PRIMARY KEY, cents bigint NOT NULL, changes bigint NOT NULL DEFAULT 0)";

/// The payload fields that billing uses.
#[derive(serde::Deserialize)]
struct Order {
    order: i64,
    total_cents: i64,
}

/// Adds an item for each line of standard input, until that ends. Stands in for a request handler.
async fn take_orders(pool: &PgPool) -> Result<(), Box<dyn Error>> {
    let outbox = Outbox::default();
    let mut requests = BufReader::new(tokio::io::stdin()).lines();

    while let Some(request) = requests.next_line().await? {
        let (order, cents) = request.split_once(' ').ok_or("a line is ORDER CENTS")?;

        let mut tx = pool.begin().await?;
        orders::add_item(&mut tx, &outbox, order.parse()?, cents.parse()?).await?;
        tx.commit().await?;
    }

    Ok(())
}

/// Updates the order's invoice. Duplicate deliveries have no effect.
async fn bill(pool: PgPool, inbox: Inbox, event: Envelope) -> Result<(), HandlerError> {
    let order: Order = event.json()?;

    // `Unavailable` pauses the route without counting a failed attempt.
    let mut tx = pool
        .begin()
        .await
        .map_err(|error| PublishError::new(ErrorKind::Unavailable, "billing has no database").with_source(error))?;

    if inbox.accept(&mut tx, "billing", &event).await? == Arrival::First {
        let sql = "INSERT INTO invoices (order_id, cents) VALUES ($1, $2)
                   ON CONFLICT (order_id) DO UPDATE SET cents = excluded.cents, changes = invoices.changes + 1";
        sqlx::query(sql).bind(order.order).bind(order.total_cents).execute(&mut *tx).await?;
    }

    Ok(tx.commit().await?)
}

async fn create_tables(pool: &PgPool, inbox: &Inbox) -> Result<(), Box<dyn Error>> {
    let mut conn = pool.acquire().await?;

    migrate::ensure(&mut conn, &SchemaName::default()).await?;
    inbox.create(&mut conn).await?;

    orders::create_table(&mut conn).await?;
    sqlx::query(INVOICES).execute(&mut *conn).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();

    let database = std::env::args().nth(1).ok_or("the first argument is the database's URL")?;

    // The acquire timeout is shorter than the relay's timeout for a handler, so that `bill` can report an outage.
    let pool = PgPoolOptions::new().acquire_timeout(Duration::from_secs(5)).connect(&database).await?;
    let inbox = Inbox::default();
    create_tables(&pool, &inbox).await?;

    let billing_pool = pool.clone();
    let billing = HandlerPublisher::new(move |event| bill(billing_pool.clone(), inbox.clone(), event));
    let relay = PgRelay::builder(PgConfig::new(database)).publish("billing", billing).build()?;

    // The relay runs until `take_orders` returns. Any remaining events are delivered after the next start.
    relay.run(take_orders(&pool)).await?
}
