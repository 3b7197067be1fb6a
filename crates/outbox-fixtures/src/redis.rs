//! Administration of Redis streams.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_testkit::services::redis::{Options, Redis, shared, shared_or_skip};
use outbox_testkit::services::{require, require_or_skip};
use redis::aio::MultiplexedConnection;
use redis::{AsyncConnectionConfig, Client, FromRedisValue, Value};
use uuid::Uuid;

/// The client's defaults, 1 s to connect and 0.5 s to respond, are too short on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A stream entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The ID that the server assigned, such as `1798293101016-0`.
    pub id: String,
    /// The values by field name.
    pub fields: BTreeMap<String, Vec<u8>>,
}

/// Returns the shared server's URL. Blocks, because it may start the server.
pub fn shared_url() -> String {
    require("redis", tokio::task::block_in_place(shared))
}

/// Like [`shared_url`], but records that the test is skipped if the server is unavailable.
pub fn url() -> Option<String> {
    tokio::task::block_in_place(shared_or_skip)
}

/// Starts a dedicated server.
pub fn private_server(options: Options) -> Redis {
    require("redis", tokio::task::block_in_place(|| Redis::start_with(options)))
}

/// Like [`private_server`], but records that the test is skipped if the server is unavailable.
pub fn own_server(options: Options) -> Option<Redis> {
    tokio::task::block_in_place(|| require_or_skip("redis", Redis::start_with(options)))
}

/// Starts a dedicated server with extra command-line arguments.
pub fn private_server_with(arguments: &[&str]) -> Redis {
    private_server(Options { tls: None, arguments: arguments.iter().copied().map(str::to_owned).collect() })
}

/// Like [`private_server_with`], but records that the test is skipped if the server is unavailable.
pub fn own_server_with(arguments: &[&str]) -> Option<Redis> {
    own_server(Options { tls: None, arguments: arguments.iter().copied().map(str::to_owned).collect() })
}

/// Returns a key that no other test uses.
pub fn unique_name() -> String {
    format!("test-{}", Uuid::now_v7().simple())
}

/// Opens a connection without TLS. It does not reconnect.
pub async fn client(url: &str) -> MultiplexedConnection {
    let config = AsyncConnectionConfig::new().set_connection_timeout(Some(TIMEOUT)).set_response_timeout(Some(TIMEOUT));
    let client = Client::open(url).unwrap();
    Box::pin(client.get_multiplexed_async_connection_with_config(&config)).await.unwrap()
}

/// Runs one command, such as `["XLEN", "orders"]`, on a new connection.
pub async fn command<T: FromRedisValue>(url: &str, words: &[&str]) -> T {
    let mut connection = client(url).await;
    redis::cmd(words[0]).arg(&words[1..]).query_async(&mut connection).await.unwrap()
}

/// Creates an empty stream.
pub async fn create_stream(url: &str, name: &str) {
    command::<()>(url, &["XADD", name, "MAXLEN", "0", "*", "payload", ""]).await;
}

/// Returns a stream's entries in order. A missing stream has none.
pub async fn read_stream(url: &str, name: &str) -> Vec<Entry> {
    let entries: Vec<Value> = command(url, &["XRANGE", name, "-", "+"]).await;
    let parse = |entry: Value| {
        let (id, fields) = FromRedisValue::from_redis_value(entry).unwrap();
        Entry { id, fields }
    };
    entries.into_iter().map(parse).collect()
}
