//! A saga: an order reserves stock and requests payment. If the payment is declined, the stock is released.
//! Two services with separate databases talk through any broker:
//! `saga (orders | payments) DATABASE_URL PUBLISH_URL SUBSCRIBE_URL`
//! The `orders` service reads one order per line from standard input: `ORDER CENTS`
//!
//! Handlers commit business outcomes, such as a refused payment, and return an error only when a retry can help. For a
//! timeout, enqueue a scheduled event, and cancel it when the reply arrives.
//!
//! With NATS and two empty databases, the orders `1 6000` and `2 6000` end as `paid` and `cancelled`:
//!
//! ```sh
//! saga="cargo run -p outbox-examples --features saga --bin saga --"
//! $saga payments postgres://localhost/payments \
//!   'nats://localhost?topic=P.events' 'nats://localhost?stream=O&consumer=payments' &
//! $saga orders postgres://localhost/orders \
//!   'nats://localhost?topic=O.events' 'nats://localhost?stream=P&consumer=orders'
//! ```

use anyhow::{Context as _, bail};
use outbox_consumer::{Consumer, Context};
use outbox_pg::{Outbox, PgConfig};
use outbox_relay::{PgRelay, Service, shutdown_signal, url};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncBufReadExt as _, BufReader};

const ORDERS: &str = "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, cents bigint, state text);
                      CREATE TABLE IF NOT EXISTS shelf AS SELECT 1000 AS items";
const PAYMENTS: &str = "CREATE TABLE IF NOT EXISTS purse AS SELECT 10000::bigint AS cents";

#[derive(Serialize, Deserialize, outbox_core::Event)]
#[event(aggregate_type = "order", event_type = "placed")]
struct Placed {
    #[event(aggregate_id)]
    order: i64,
    cents: i64,
}

#[derive(Serialize, Deserialize, outbox_core::Event)]
#[event(aggregate_type = "payment")]
enum Payment {
    #[event(event_type = "taken")]
    Taken(#[event(aggregate_id)] i64),
    #[event(event_type = "refused")]
    Refused(#[event(aggregate_id)] i64),
}

/// The first step, in `orders`: reserves stock and records each order.
async fn place_orders(mut connection: sqlx::PgConnection) -> anyhow::Result<()> {
    let mut requests = BufReader::new(tokio::io::stdin()).lines();

    while let Some(request) = requests.next_line().await? {
        let (order, cents) = request.split_once(' ').context("a line is ORDER CENTS")?;
        let placed = Placed { order: order.parse()?, cents: cents.parse()? };

        let mut tx = sqlx::Connection::begin(&mut connection).await?;
        sqlx::query("UPDATE shelf SET items = items - 1").execute(&mut *tx).await?;
        sqlx::query("INSERT INTO orders VALUES ($1, $2, 'placed')")
            .bind(placed.order)
            .bind(placed.cents)
            .execute(&mut *tx)
            .await?;
        Outbox::default().in_transaction(&mut tx).enqueue(&placed).await?;
        tx.commit().await?;
    }

    Ok(())
}

/// The second step, in `payments`. Emits an event whether the payment succeeds or is declined.
async fn pay(Placed { order, cents }: Placed, cx: &mut Context) -> anyhow::Result<()> {
    let charged =
        sqlx::query("UPDATE purse SET cents = cents - $1 WHERE cents >= $1").bind(cents).execute(cx.db()).await?;

    let payment = if charged.rows_affected() > 0 { Payment::Taken(order) } else { Payment::Refused(order) };
    cx.outbox().enqueue(&payment).await?;
    Ok(())
}

/// The last step, in `orders`. A declined payment is compensated by releasing the stock.
async fn conclude(payment: Payment, cx: &mut Context) -> anyhow::Result<()> {
    let (order, state, released) = match payment {
        Payment::Taken(order) => (order, "paid", 0),
        Payment::Refused(order) => (order, "cancelled", 1),
    };

    sqlx::query("UPDATE shelf SET items = items + $1").bind(released).execute(cx.db()).await?;
    sqlx::query("UPDATE orders SET state = $1 WHERE id = $2").bind(state).bind(order).execute(cx.db()).await?;
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    tracing_subscriber::fmt().with_writer(std::io::stderr).init();

    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let usage = "usage: saga (orders | payments) DATABASE_URL PUBLISH_URL SUBSCRIBE_URL";
    let [name, database, send_to, receive_from] = &arguments[..] else { bail!(usage) };
    let database = PgConfig::new(database);

    let consumer = Consumer::builder(name, database.clone(), url::subscriber(receive_from)?);
    let (tables, consumer) = match name.as_str() {
        "orders" => (ORDERS, consumer.handle(conclude)),
        "payments" => (PAYMENTS, consumer.handle(pay)),
        _ => bail!(usage),
    };

    let mut connection = database.connect().await?;
    sqlx::raw_sql(tables).execute(&mut connection).await?;

    let relay = PgRelay::builder(database).publish(name.as_str(), url::publisher(send_to)?);
    let service = Service::builder().relay(relay).consumer(consumer).with_provisioning().build()?;
    service.migrate().await?;

    tokio::select! {
        ended = service.run(shutdown_signal()) => Ok(ended?),
        Err(error) = place_orders(connection), if name == "orders" => Err(error),
    }
}
