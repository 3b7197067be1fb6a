//! The consuming process: `outbox-consumer` in one of its forms, or hand-written loops.

use std::hash::{BuildHasher as _, RandomState};

use async_nats::jetstream::consumer::{PullConsumer, pull};
use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig, Service};
use outbox_core::wire::{Format, Received, Unreadable};
use outbox_core::{Decode, TypeNames};
use outbox_nats::{NatsSubscriber, NatsSubscriberConfig};
use outbox_pg::inbox::{Arrival, Inbox};
use sqlx::{Connection as _, PgConnection};
use tokio::sync::mpsc;

use crate::Outcome;
use crate::brokers::nats::NAME;

/// The first argument with which the benchmark runs itself as a consumer.
pub(crate) const CHILD: &str = "--consumer";

/// The order on which the handlers fail.
pub(super) const POISON: i64 = -1;

pub(super) const GROUP_SIZE: u32 = 50;

/// The number of hand-written loops, equal to the consumer's default number of handlers.
const LOOPS: u64 = 8;
/// The number of messages that may wait for one loop.
const QUEUE_LENGTH: usize = 100;

const INSERT: &str = "INSERT INTO handled (order_id) VALUES ($1)";

const UPSERT: &str = "INSERT INTO counters SELECT abs(hashint8(id)) % 300, count(*) FROM unnest($1) AS id GROUP BY 1
                      ON CONFLICT (id) DO UPDATE SET total = counters.total + excluded.total";

#[derive(serde::Deserialize)]
pub(crate) struct Placed {
    pub(crate) order: i64,
}

impl Decode for Placed {
    fn type_names() -> Vec<TypeNames> {
        vec![("order", "order.placed")]
    }

    fn decode(_: TypeNames, payload: &[u8]) -> Result<Self, Unreadable> {
        serde_json::from_slice(payload).map_err(|_| Unreadable::new("the payload", "is not an order"))
    }
}

/// Consumes until the process is killed.
pub(crate) async fn consume() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let [name, database, nats] = &arguments[..] else { return Err("expected NAME DATABASE_URL NATS_URL".into()) };
    if name == "loop" {
        return Box::pin(hand_written(database, nats)).await;
    }
    let subscriber = NatsSubscriber::connect(NatsSubscriberConfig::new(nats, NAME, "bench"))?;
    let consumer = Consumer::builder("bench", PgConfig::new(database), subscriber);
    let consumer = match name.split('-').next() {
        Some("groups") => consumer.handle(insert).with_group_size(GROUP_SIZE),
        Some("batch") => consumer.handle_batch(insert_all),
        Some("upsert") if name == "upsert-alone" => consumer.handle_batch(count_all).with_concurrency(1),
        Some("upsert") => consumer.handle_batch(count_all),
        _ => consumer.handle(insert),
    };
    Ok(Service::builder().consumer(consumer).build()?.run(std::future::pending::<()>()).await?)
}

async fn insert(event: Placed, cx: &mut Context) -> HandlerResult {
    if event.order == POISON {
        return Err("a poison event".into());
    }
    sqlx::query(INSERT).bind(event.order).execute(cx.db()).await?;
    Ok(())
}

async fn insert_all(events: &[Placed], cx: &mut Context) -> HandlerResult {
    let orders: Vec<i64> = events.iter().map(|event| event.order).collect();
    if orders.contains(&POISON) {
        return Err("a poison event".into());
    }
    sqlx::query("INSERT INTO handled (order_id) SELECT unnest($1)").bind(orders).execute(cx.db()).await?;
    Ok(())
}

/// Also updates shared counters in no fixed order, so that concurrent slices deadlock.
async fn count_all(events: &[Placed], cx: &mut Context) -> HandlerResult {
    let orders: Vec<i64> = events.iter().map(|event| event.order).collect();
    sqlx::query(UPSERT).bind(orders).execute(cx.db()).await?;
    insert_all(events, cx).await
}

/// Receives messages, and passes each aggregate's to the same loop.
async fn hand_written(database: &str, nats: &str) -> Outcome {
    Inbox::default().create(&mut PgConnection::connect(database).await?).await?;

    let jetstream = async_nats::jetstream::new(async_nats::connect(nats).await?);
    let config = pull::Config { durable_name: Some("bench".to_owned()), ..pull::Config::default() };
    let consumer: PullConsumer = jetstream.create_consumer_on_stream(config, NAME).await?;
    let mut messages = consumer.messages().await?;

    let mut queues = Vec::new();
    let mut loops = Vec::new();
    for _ in 0..LOOPS {
        let (queue, deliveries) = mpsc::channel(QUEUE_LENGTH);
        queues.push(queue);
        loops.push(handle_in_turn(database, deliveries));
    }

    let distribute = async {
        let hasher = RandomState::new();
        while let Some(message) = messages.next().await.transpose()? {
            let event = outbox_nats::receive(&Format::Plain, &message.message)?;
            let index = usize::try_from(hasher.hash_one(&event.aggregate_id) % LOOPS)?;
            queues[index].send(Delivery { event, message }).await.map_err(|_| "a loop has ended")?;
        }
        Outcome::<()>::Err("the subscription has ended".into())
    };
    tokio::try_join!(distribute, try_join_all(loops))?;
    Ok(())
}

struct Delivery {
    event: Received,
    message: async_nats::jetstream::Message,
}

async fn handle_in_turn(database: &str, mut deliveries: mpsc::Receiver<Delivery>) -> Outcome {
    let mut connection = PgConnection::connect(database).await?;
    let inbox = Inbox::default();

    while let Some(Delivery { event, message }) = deliveries.recv().await {
        let mut tx = connection.begin().await?;
        if inbox.accept(&mut tx, "bench", &event).await? == Arrival::First {
            sqlx::query(INSERT).bind(event.json::<Placed>()?.order).execute(&mut *tx).await?;
        }
        tx.commit().await?;

        message.ack().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}
