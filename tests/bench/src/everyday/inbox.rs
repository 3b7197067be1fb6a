//! The hand-written inbox: one task stores and acknowledges messages, and another reads, handles and deletes them.

use std::convert::Infallible;

use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use futures_util::StreamExt as _;
use outbox_core::wire::Format;
use sqlx::{Connection as _, PgConnection};
use tokio::sync::Notify;

use super::traffic;
use crate::Outcome;
use crate::brokers::nats::NAME;
use crate::latency::timeline::Timeline;

pub(super) const SCHEMA: &str = "
    CREATE SCHEMA by_hand;
    CREATE TABLE by_hand.received (event_id uuid PRIMARY KEY, received_at timestamptz NOT NULL DEFAULT now());
    CREATE INDEX ON by_hand.received (received_at);
    CREATE TABLE by_hand.pending (
      id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_id uuid, aggregate_id text, payload bytea);";

const STORE: &str = "
    WITH fresh AS (
      INSERT INTO by_hand.received (event_id) SELECT * FROM unnest($1::uuid[]) ON CONFLICT DO NOTHING RETURNING event_id)
    INSERT INTO by_hand.pending (event_id, aggregate_id, payload)
    SELECT event_id, aggregate_id, payload
      FROM unnest($1::uuid[], $2::text[], $3::bytea[]) WITH ORDINALITY AS batch (event_id, aggregate_id, payload, place)
     WHERE event_id IN (SELECT event_id FROM fresh)
     ORDER BY place";

/// Only one connection inserts, so row IDs are in commit order and a cursor misses none.
const READ: &str = "SELECT id, aggregate_id, payload FROM by_hand.pending WHERE id > $1 ORDER BY id LIMIT 500";

const DELETE: &str = "DELETE FROM by_hand.pending WHERE id > $1 AND id <= $2";

/// The most messages that are stored at once, and the `LIMIT` of [`READ`].
const BATCH: usize = 500;

/// Consumes until it fails or is dropped. Handling an event records its arrival.
pub(super) async fn consume(database: &str, nats: &str, timeline: &Timeline) -> Outcome<Infallible> {
    let stored = Notify::new();
    tokio::select! {
        failed = Box::pin(receive(database, nats, &stored)) => failed,
        failed = Box::pin(handle(database, timeline, &stored)) => failed,
    }
}

async fn receive(database: &str, nats: &str, stored: &Notify) -> Outcome<Infallible> {
    let mut connection = PgConnection::connect(database).await?;
    let jetstream = async_nats::jetstream::new(async_nats::connect(nats).await?);
    let config =
        pull::Config { durable_name: Some("bench".to_owned()), ack_policy: AckPolicy::All, ..pull::Config::default() };
    let consumer: PullConsumer = jetstream.create_consumer_on_stream(config, NAME).await?;
    let mut batches = consumer.messages().await?.ready_chunks(BATCH);

    while let Some(batch) = batches.next().await {
        let messages = batch.into_iter().collect::<Result<Vec<_>, _>>()?;
        let mut event_ids = Vec::new();
        let mut aggregate_ids = Vec::new();
        let mut payloads = Vec::new();
        for message in &messages {
            let event = outbox_nats::receive(&Format::Plain, &message.message)?;
            event_ids.push(event.event_id.as_uuid());
            aggregate_ids.push(event.aggregate_id);
            payloads.push(event.payload.to_vec());
        }

        sqlx::query(STORE).bind(event_ids).bind(aggregate_ids).bind(payloads).execute(&mut connection).await?;
        stored.notify_one();
        if let Some(last) = messages.last() {
            last.ack().await.map_err(|error| error.to_string())?;
        }
    }
    Err("the subscription has ended".into())
}

async fn handle(database: &str, timeline: &Timeline, stored: &Notify) -> Outcome<Infallible> {
    let mut connection = PgConnection::connect(database).await?;
    let mut cursor = 0_i64;
    loop {
        let rows: Vec<(i64, String, Vec<u8>)> = sqlx::query_as(READ).bind(cursor).fetch_all(&mut connection).await?;
        for (_, _, payload) in &rows {
            traffic::record(timeline, &String::from_utf8_lossy(payload));
        }

        if let Some(&(last, ..)) = rows.last() {
            sqlx::query(DELETE).bind(cursor).bind(last).execute(&mut connection).await?;
            cursor = last;
        }
        if rows.len() < BATCH {
            stored.notified().await;
        }
    }
}
