//! The usual consumer loop of each broker's client library.

use std::time::Duration;

use async_nats::jetstream::consumer::{PullConsumer, pull};
use futures_util::StreamExt as _;
use krafka::consumer::AutoOffsetReset;
use outbox_consumer::shutdown_signal;
use outbox_fixtures::subscription::Subscription;
use outbox_redis::redis;
use tokio_util::sync::CancellationToken;

use super::TIMEOUT;
use crate::Outcome;
use crate::consumer::child::Placed;

const POLL: Duration = Duration::from_millis(200);

/// Redis entries: the ID, and the names and values of the fields.
type Entries = Vec<(String, Vec<(String, Vec<u8>)>)>;

pub(super) async fn consume(Subscription { broker, url, name }: &Subscription) -> Outcome {
    let stop = CancellationToken::new();
    let (signal, guard) = (shutdown_signal(), stop.clone().drop_guard());
    tokio::spawn(async move {
        signal.await;
        drop(guard);
    });
    match broker.as_str() {
        "kafka" => Box::pin(kafka(url, name, &stop)).await,
        "nats" => Box::pin(nats(url, name, &stop)).await,
        "rabbitmq" => Box::pin(rabbitmq(url, name, &stop)).await,
        "redis" => Box::pin(redis(url, name, &stop)).await,
        _ => Box::pin(sqs(url, name, &stop)).await,
    }
}

fn handle(body: &[u8]) -> Outcome {
    println!("{}", serde_json::from_slice::<Placed>(body)?.order);
    Ok(())
}

async fn kafka(url: &str, name: &str, stop: &CancellationToken) -> Outcome {
    let client = outbox_fixtures::kafka::client(url.trim_start_matches("kafka://")).await;
    let builder = client.consumer(name).auto_offset_reset(AutoOffsetReset::Earliest);
    let consumer = Box::pin(builder.session_timeout(TIMEOUT).heartbeat_interval(TIMEOUT / 6).build()).await?;
    consumer.subscribe([name]).await?;
    while !stop.is_cancelled() {
        // A poll can fail during a rebalance.
        for record in Box::pin(consumer.poll(POLL)).await.unwrap_or_default() {
            handle(record.value.as_deref().unwrap_or_default())?;
        }
    }
    Ok(Box::pin(consumer.close()).await?)
}

async fn nats(url: &str, name: &str, stop: &CancellationToken) -> Outcome {
    let client = async_nats::connect(url).await?;
    let config = pull::Config { durable_name: Some("native".to_owned()), ack_wait: TIMEOUT, ..pull::Config::default() };
    let consumer: PullConsumer =
        async_nats::jetstream::new(client.clone()).create_consumer_on_stream(config, name).await?;
    let mut messages = consumer.messages().await?;
    while let Some(Some(message)) = stop.run_until_cancelled(messages.next()).await {
        // A missed heartbeat is reported as an error.
        let Ok(message) = message else { continue };
        handle(&message.payload)?;
        message.ack().await.map_err(|error| error.to_string())?;
    }
    Ok(client.flush().await?)
}

async fn rabbitmq(url: &str, name: &str, stop: &CancellationToken) -> Outcome {
    while !stop.is_cancelled() {
        let connection = lapin::Connection::connect(&format!("{url}?heartbeat=2"), Default::default()).await?;
        let channel = connection.create_channel().await?;
        let mut messages =
            channel.basic_consume(name.into(), "".into(), Default::default(), Default::default()).await?;
        while let Some(Some(Ok(message))) = stop.run_until_cancelled(messages.next()).await {
            handle(&message.data)?;
            if message.ack(Default::default()).await.is_err() {
                break;
            }
        }
    }
    Ok(())
}

async fn redis(url: &str, name: &str, stop: &CancellationToken) -> Outcome {
    let (mut connection, me) = (outbox_fixtures::redis::client(url).await, std::process::id());
    // The other replica may have created the group.
    let _created = redis::cmd("XGROUP").arg(&["CREATE", name, "native", "0"]).exec_async(&mut connection).await;
    while !stop.is_cancelled() {
        let (mut claim, mut read) = (redis::cmd("XAUTOCLAIM"), redis::cmd("XREADGROUP"));
        claim.arg(&[name, "native"]).arg(me).arg(TIMEOUT.as_secs() * 1_000).arg("0");
        read.arg(&["GROUP", "native"]).arg(me).arg("BLOCK").arg(POLL.subsec_millis()).arg(&["STREAMS", name, ">"]);
        let (_, claimed, _): (String, Entries, Vec<String>) = claim.query_async(&mut connection).await?;
        let streams: Vec<(String, Entries)> = read.query_async(&mut connection).await.unwrap_or_default();
        for (id, fields) in claimed.into_iter().chain(streams.into_iter().flat_map(|(_, entries)| entries)) {
            handle(&fields.into_iter().find(|(field, _)| field == "payload").ok_or("an entry has no payload")?.1)?;
            redis::cmd("XACK").arg(&[name, "native", &id]).exec_async(&mut connection).await?;
        }
    }
    Ok(())
}

async fn sqs(url: &str, name: &str, stop: &CancellationToken) -> Outcome {
    let client = outbox_fixtures::sqs::client(url);
    let queue = Box::pin(client.get_queue_url().queue_name(name).send()).await?.queue_url.unwrap_or_default();
    while !stop.is_cancelled() {
        let request = client.receive_message().queue_url(&queue).max_number_of_messages(10).wait_time_seconds(1);
        let received = Box::pin(request.visibility_timeout(i32::try_from(TIMEOUT.as_secs())?).send()).await;
        for message in received.ok().and_then(|received| received.messages).unwrap_or_default() {
            handle(message.body().unwrap_or_default().as_bytes())?;
            let delete = client.delete_message().queue_url(&queue).set_receipt_handle(message.receipt_handle);
            // The receipt has expired if the process was frozen.
            let _deleted = Box::pin(delete.send()).await;
        }
    }
    Ok(())
}
