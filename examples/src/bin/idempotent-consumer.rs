//! Bills each order once, however often RabbitMQ delivers its event. `idempotent-consumer DATABASE_URL AMQP_URL QUEUE`

use std::error::Error;

use futures_util::StreamExt as _;
use lapin::message::Delivery;
use lapin::options::{BasicAckOptions, BasicConsumeOptions, BasicQosOptions, BasicRejectOptions};
use lapin::types::FieldTable;
use lapin::{Connection, ConnectionProperties};
use outbox_core::wire::{Format, Received, Unreadable};
use outbox_pg::inbox::{Arrival, Inbox};
use sqlx::PgPool;

/// The maximum number of unacknowledged deliveries.
const PREFETCH: u16 = 100;

/// The fields of `order.placed` that billing uses.
#[derive(serde::Deserialize)]
struct Order {
    order: i64,
    total_cents: i64,
}

/// Commits the invoice and the inbox record atomically.
async fn bill(pool: &PgPool, inbox: &Inbox, event: &Received, order: &Order) -> Result<(), Box<dyn Error>> {
    let mut tx = pool.begin().await?;

    if inbox.accept(&mut tx, "billing", event).await? == Arrival::First {
        sqlx::query("INSERT INTO invoices (order_id, cents) VALUES ($1, $2)")
            .bind(order.order)
            .bind(order.total_cents)
            .execute(&mut *tx)
            .await?;
    }

    Ok(tx.commit().await?)
}

/// Reads the event and its payload from a message that the relay has published.
fn decode(delivery: &Delivery) -> Result<(Received, Order), Unreadable> {
    let event = outbox_rabbitmq::receive(&Format::Plain, delivery)?;
    let order = event.json()?;
    Ok((event, order))
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [database, broker, queue] = &*arguments else { return Err("usage: DATABASE_URL AMQP_URL QUEUE".into()) };

    let pool = PgPool::connect(database).await?;
    let inbox = Inbox::default();
    inbox.create(&mut *pool.acquire().await?).await?;

    let connection = Connection::connect(broker, ConnectionProperties::default()).await?;
    let channel = connection.create_channel().await?;
    channel.basic_qos(PREFETCH, BasicQosOptions::default()).await?;
    let mut deliveries = channel
        .basic_consume(queue.as_str().into(), "".into(), BasicConsumeOptions::default(), FieldTable::default())
        .await?;

    while let Some(delivery) = deliveries.next().await {
        let delivery = delivery?;

        match decode(&delivery) {
            // If billing fails, the process exits without acknowledging, and RabbitMQ redelivers the message.
            Ok((event, order)) => {
                bill(&pool, &inbox, &event, &order).await?;
                delivery.ack(BasicAckOptions::default()).await?;
            }
            // Redelivery cannot fix a malformed message. Reject it to the queue's dead-letter exchange, if any.
            Err(error) => {
                eprintln!("refused a message: {error}");
                delivery.reject(BasicRejectOptions { requeue: false }).await?;
            }
        }
    }

    Err("the broker ended the consumer".into())
}
