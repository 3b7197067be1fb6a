//! Administration of NATS JetStream streams.

use async_nats::jetstream::Context;
use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt as _;
use outbox_testkit::services::nats::{Nats, Options, Version, shared, shared_or_skip};
use outbox_testkit::services::{require, require_or_skip};
use serde_json::Value;

fn service(version: Version) -> &'static str {
    if version == Version::Old { "nats-2.9" } else { "nats" }
}

/// Returns the shared server's URL. Blocks, because it may start the server.
pub fn shared_url(version: Version) -> String {
    require(service(version), tokio::task::block_in_place(|| shared(version)))
}

/// Like [`shared_url`], but records that the test is skipped if the server is unavailable.
pub fn url(version: Version) -> Option<String> {
    tokio::task::block_in_place(|| shared_or_skip(version))
}

/// Starts a dedicated server.
pub fn private_server(version: Version, options: Options) -> Nats {
    require(service(version), tokio::task::block_in_place(|| Nats::start_with(version, options)))
}

/// Like [`private_server`], but records that the test is skipped if the server is unavailable.
pub fn own_server(version: Version, options: Options) -> Option<Nats> {
    tokio::task::block_in_place(|| require_or_skip("nats", Nats::start_with(version, options)))
}

/// Starts a dedicated server with `extra` appended to its configuration.
pub fn private_server_with(version: Version, extra: &str) -> Nats {
    private_server(version, Options { extra: extra.to_owned(), ..Options::default() })
}

/// Like [`private_server_with`], but records that the test is skipped if the server is unavailable.
pub fn own_server_with(version: Version, extra: &str) -> Option<Nats> {
    own_server(version, Options { extra: extra.to_owned(), ..Options::default() })
}

/// Returns the configuration of a stream called `name` that captures the subjects starting with `name` and a dot.
pub fn stream_config(name: &str) -> Config {
    Config { name: name.to_owned(), subjects: vec![format!("{name}.>")], ..Config::default() }
}

/// Returns a topic template for subjects that start with `stream` and a dot, which a stream created from
/// [`stream_config`] captures.
pub fn topic_template(stream: &str) -> String {
    format!("{stream}.{{aggregate_type}}.{{event_type}}")
}

/// Creates (`CREATE`) or updates (`UPDATE`) a stream from JSON, which can hold settings such as `allow_batched`.
pub async fn set_stream(jetstream: &Context, action: &str, config: &Value) {
    let subject = format!("STREAM.{action}.{}", config["name"].as_str().unwrap());
    let response: Value = jetstream.request(subject, config).await.unwrap();
    assert!(response["error"].is_null(), "{response}");
}

/// Returns a stream's messages in order from sequence number `first`, with up to `concurrency` requests in flight.
pub async fn read_stream(jetstream: &Context, name: &str, first: u64, concurrency: usize) -> Vec<StreamMessage> {
    let mut stream = jetstream.get_stream(name).await.unwrap();
    let last = stream.info().await.unwrap().state.last_sequence;
    let sequences = futures_util::stream::iter(first..=last);
    let mut responses = sequences.map(|sequence| stream.get_raw_message(sequence)).buffered(concurrency);
    let mut messages = Vec::new();
    while let Some(response) = responses.next().await {
        messages.push(response.unwrap());
    }
    messages
}
