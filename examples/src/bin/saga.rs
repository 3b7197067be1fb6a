//! A saga: an order reserves stock and requests payment. If the payment is declined, the stock is released.
//! Two services with separate databases use RabbitMQ: `saga (orders | payments) DATABASE_URL AMQP_URL EXCHANGE`
//! The `orders` service reads one order per line from standard input: `ORDER CENTS`

use std::error::Error;
use std::sync::Arc;

use futures_util::StreamExt as _;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, ExchangeDeclareOptions, QueueBindOptions, QueueDeclareOptions,
};
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties, Consumer, ExchangeKind};
use outbox_core::wire::Format;
use outbox_core::{NewEvent, Payload};
use outbox_pg::inbox::{Arrival, Inbox};
use outbox_pg::{Outbox, PgConfig, SchemaName, migrate};
use outbox_rabbitmq::{RabbitMqConfig, RabbitMqPublisher};
use outbox_relay::{PgRelay, RouteConfig};
use sqlx::{PgPool, PgTransaction};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio_util::sync::CancellationToken;

const ORDERS: &str = "CREATE TABLE IF NOT EXISTS orders (id bigint PRIMARY KEY, cents bigint, state text);
                      CREATE TABLE IF NOT EXISTS shelf AS SELECT 1000 AS items";
const PAYMENTS: &str = "CREATE TABLE IF NOT EXISTS purse AS SELECT 10000::bigint AS cents";

type Done<T = ()> = Result<T, Box<dyn Error>>;

/// The payload of each event of the saga.
#[derive(serde::Serialize, serde::Deserialize)]
struct Order {
    order: i64,
    cents: i64,
}

/// The first step, in `orders`: reserves stock and records the order.
async fn place(tx: &mut PgTransaction<'_>, order: &Order) -> Done {
    sqlx::query("UPDATE shelf SET items = items - 1").execute(&mut **tx).await?;
    let sql = "INSERT INTO orders (id, cents, state) VALUES ($1, $2, 'placed')";
    sqlx::query(sql).bind(order.order).bind(order.cents).execute(&mut **tx).await?;
    emit(tx, "order", "placed", order).await
}

/// The second step, in `payments`. Emits an event whether the payment succeeds or is declined.
async fn pay(tx: &mut PgTransaction<'_>, order: &Order) -> Done {
    let sql = "UPDATE purse SET cents = cents - $1 WHERE cents >= $1";
    let paid = sqlx::query(sql).bind(order.cents).execute(&mut **tx).await?.rows_affected() > 0;
    emit(tx, "payment", if paid { "taken" } else { "refused" }, order).await
}

/// The compensating action, in `orders`: releases the stock and cancels the order.
async fn cancel(tx: &mut PgTransaction<'_>, order: &Order) -> Done {
    sqlx::query("UPDATE shelf SET items = items + 1").execute(&mut **tx).await?;
    end(tx, "cancelled", order).await
}

async fn end(tx: &mut PgTransaction<'_>, state: &str, order: &Order) -> Done {
    sqlx::query("UPDATE orders SET state = $1 WHERE id = $2").bind(state).bind(order.order).execute(&mut **tx).await?;
    Ok(())
}

async fn emit(tx: &mut PgTransaction<'_>, aggregate_type: &str, event_type: &str, order: &Order) -> Done {
    let event = NewEvent::new(aggregate_type, order.order.to_string(), event_type, Payload::json(order)?);
    Outbox::default().in_transaction(tx).enqueue(&event).await?;
    Ok(())
}

/// Consumes events. For each, one transaction commits its effect, the saga's next event and the inbox record, so the
/// saga resumes after a crash and duplicates have no effect.
async fn listen(service: &str, pool: &PgPool, mut deliveries: Consumer) -> Done {
    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;
        let event = outbox_rabbitmq::receive(&Format::Plain, &delivery)?;
        let order: Order = event.json()?;
        let mut tx = pool.begin().await?;
        if Inbox::default().accept(&mut tx, service, event.event_id).await? == Arrival::First {
            match (&*event.aggregate_type, &*event.event_type) {
                ("order", "placed") => pay(&mut tx, &order).await?,
                ("payment", "taken") => end(&mut tx, "paid", &order).await?,
                ("payment", "refused") => cancel(&mut tx, &order).await?,
                _ => return Err(format!("no step begins with {event:?}").into()),
            }
        }
        tx.commit().await?;
        delivery.ack(BasicAckOptions::default()).await?;
    }
    Err("the broker ended the consumer".into())
}

async fn take_orders(pool: &PgPool) -> Done {
    let mut requests = BufReader::new(tokio::io::stdin()).lines();
    while let Some(request) = requests.next_line().await? {
        let (order, cents) = request.split_once(' ').ok_or("a line is ORDER CENTS")?;
        let mut tx = pool.begin().await?;
        place(&mut tx, &Order { order: order.parse()?, cents: cents.parse()? }).await?;
        tx.commit().await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Done {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let usage = "usage: saga (orders | payments) DATABASE_URL AMQP_URL EXCHANGE";
    let [service, database, broker, exchange] = *arguments else { return Err(usage.into()) };
    let (tables, listens_to) = match service {
        "orders" => (ORDERS, "payment.*"),
        "payments" => (PAYMENTS, "order.placed"),
        _ => return Err(usage.into()),
    };
    let pool = PgPool::connect(database).await?;
    let mut conn = pool.acquire().await?;
    migrate::up(&mut conn, &SchemaName::default()).await?;
    Inbox::default().create(&mut conn).await?;
    sqlx::raw_sql(tables).execute(&mut *conn).await?;
    drop(conn);

    let connection = Connection::connect(broker, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
    channel.exchange_declare(exchange.into(), ExchangeKind::Topic, durable, FieldTable::default()).await?;
    let (queue, durable) =
        (format!("{exchange}.{service}"), QueueDeclareOptions { durable: true, ..Default::default() });
    channel.queue_declare(queue.as_str().into(), durable, FieldTable::default()).await?;
    let (bind, consume) = (QueueBindOptions::default(), BasicConsumeOptions::default());
    channel.queue_bind(queue.as_str().into(), exchange.into(), listens_to.into(), bind, FieldTable::default()).await?;
    let deliveries = channel.basic_consume(queue.as_str().into(), "".into(), consume, FieldTable::default()).await?;

    let to_broker = Arc::new(RabbitMqPublisher::connect(RabbitMqConfig::new(broker, exchange))?);
    let route = RouteConfig::new(service).with_lease(RouteConfig::MIN_LEASE); // speeds up takeover after a crash
    let relay = PgRelay::builder(PgConfig::new(database)).route(route, to_broker).build()?;
    let shutdown = CancellationToken::new();
    let relay = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));

    let ended = tokio::select! {
        ended = listen(service, &pool, deliveries) => ended,
        Err(error) = take_orders(&pool), if service == "orders" => Err(error),
        ended = tokio::signal::ctrl_c() => Ok(ended?),
    };
    shutdown.cancel();
    relay.await??;
    ended
}
