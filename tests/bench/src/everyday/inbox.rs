//! The hand-written inbox: one task stores and acknowledges messages, and another reads, posts and deletes them.

use std::collections::HashMap;
use std::process::Stdio;

use async_nats::jetstream::consumer::{AckPolicy, PullConsumer, pull};
use bytes::Bytes;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use http_body_util::{BodyExt as _, Full};
use hyper::Request;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioExecutor;
use outbox_core::wire::Format;
use sqlx::{Connection as _, PgConnection};
use tokio::process::{Child, Command};
use tokio::sync::Notify;
use tokio::task::block_in_place;

use crate::Outcome;
use crate::brokers::nats::NAME;

/// The first argument with which the benchmark runs itself as the hand-written inbox.
pub(crate) const CHILD: &str = "--hand-written-inbox";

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

/// The most requests in flight, as in the relay by default.
const REQUESTS: usize = 32;

type HttpClient = Client<HttpConnector, Full<Bytes>>;

/// Starts the inbox as a child process, which posts each event to the URL `handler`.
pub(super) fn spawn(database: &str, nats: &str, handler: &str) -> Outcome<Child> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args([CHILD, database, nats, handler]).stdin(Stdio::null()).kill_on_drop(true);
    Ok(command.spawn()?)
}

/// Consumes until the process is killed.
pub(crate) fn run() -> Outcome {
    let arguments: Vec<String> = std::env::args().skip(2).collect();
    let [database, nats, handler] = &arguments[..] else { return Err("expected DATABASE NATS HANDLER".into()) };

    // On the benchmark's own runtime, every response would have to wake a second thread, which adds latency.
    block_in_place(|| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(consume(database, nats, handler))
    })
}

async fn consume(database: &str, nats: &str, handler: &str) -> Outcome {
    let stored = Notify::new();
    tokio::select! {
        failed = Box::pin(receive(database, nats, &stored)) => failed,
        failed = Box::pin(handle(database, handler, &stored)) => failed,
    }
}

async fn receive(database: &str, nats: &str, stored: &Notify) -> Outcome {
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

async fn handle(database: &str, handler: &str, stored: &Notify) -> Outcome {
    let mut connection = PgConnection::connect(database).await?;
    let client: HttpClient = Client::builder(TokioExecutor::new()).build_http();
    let mut cursor = 0_i64;
    loop {
        let rows: Vec<(i64, String, Vec<u8>)> = sqlx::query_as(READ).bind(cursor).fetch_all(&mut connection).await?;
        let is_page_full = rows.len() == BATCH;

        let mut last = cursor;
        let mut by_aggregate: HashMap<String, Vec<Bytes>> = HashMap::new();
        for (id, aggregate_id, payload) in rows {
            by_aggregate.entry(aggregate_id).or_default().push(payload.into());
            last = id;
        }

        let posts = by_aggregate.into_values().map(|payloads| post_in_order(&client, handler, payloads));
        stream::iter(posts).buffer_unordered(REQUESTS).try_collect::<()>().await?;

        if last > cursor {
            sqlx::query(DELETE).bind(cursor).bind(last).execute(&mut connection).await?;
            cursor = last;
        }
        if !is_page_full {
            stored.notified().await;
        }
    }
}

async fn post_in_order(client: &HttpClient, handler: &str, payloads: Vec<Bytes>) -> Outcome {
    for payload in payloads {
        let request = Request::post(handler).header("content-type", "application/json").body(Full::new(payload))?;
        let response = client.request(request).await?;
        let status = response.status();
        response.into_body().collect().await?;
        if !status.is_success() {
            return Err(format!("the handler returned {status}").into());
        }
    }
    Ok(())
}
