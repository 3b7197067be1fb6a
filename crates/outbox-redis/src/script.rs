//! Calls the Lua scripts, and waits for their writes to become durable.

use std::sync::LazyLock;

use outbox_core::{ErrorKind, PublishError, TopicTemplate};
use redis::{Cmd, RedisError, RedisResult};
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};

use crate::config::RedisConfig;
use crate::connection::Connection;
use crate::encode::Entry;
use crate::error::{command_error, reply_error};

const APPEND: &str = include_str!("script/append.lua");
const CHECK: &str = include_str!("script/check.lua");

/// The name under which the server caches [`APPEND`].
static APPEND_SHA: LazyLock<String> = LazyLock::new(|| {
    let hash = digest(&SHA1_FOR_LEGACY_USE_ONLY, APPEND.as_bytes());
    let digits = hash.as_ref().iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
});

/// The result of appending entries to one stream.
pub(crate) struct Appended {
    /// The number of leading entries that are in the stream.
    pub(crate) stored: usize,
    /// The positions of the stored entries that were already there, in ascending order.
    pub(crate) duplicates: Vec<usize>,
    /// The error for all other entries.
    pub(crate) error: Option<PublishError>,
}

/// Appends a prefix of `entries` to a stream, in one script call.
pub(crate) async fn append(
    connection: &Connection,
    config: &RedisConfig,
    stream: &str,
    entries: &[Entry<'_>],
) -> Appended {
    let mut reply: RedisResult<(usize, Vec<usize>, String)> =
        connection.query(&append_command(["EVALSHA", APPEND_SHA.as_str()], config, stream, entries)).await;
    if reply.as_ref().is_err_and(|error| error.code() == Some("NOSCRIPT")) {
        reply = connection.query(&append_command(["EVAL", APPEND], config, stream, entries)).await;
    }
    match reply {
        Ok((stored, duplicates, failure)) => {
            Appended { stored, duplicates, error: (!failure.is_empty()).then(|| reply_error(&failure, Some(stream))) }
        }
        Err(error) => {
            let error = command_error(&error, Some(stream), ErrorKind::Unconfirmed);
            Appended { stored: 0, duplicates: Vec::new(), error: Some(error) }
        }
    }
}

fn append_command([name, script]: [&str; 2], config: &RedisConfig, stream: &str, entries: &[Entry<'_>]) -> Cmd {
    let bytes: usize = entries.iter().map(|entry| size_of_val(&entry.event_id) + entry.packed_len()).sum();
    let mut command = Cmd::with_capacity(8 + 2 * entries.len(), bytes + script.len() + 3 * stream.len() + 64);
    let keys = keys(config, stream);
    command.arg(name).arg(script).arg(keys.len()).arg(keys);
    command.arg(config.dedup_window.as_millis().to_string()).arg(config.max_len.unwrap_or(0));
    for entry in entries {
        command.arg(entry.event_id.as_uuid().as_bytes().as_slice());
    }
    let mut packed = Vec::new();
    for entry in entries {
        packed.clear();
        entry.pack(&mut packed);
        command.arg(packed.as_slice());
    }
    command
}

/// Returns the stream and its deduplication sets. The braces put the sets in the stream's hash slot.
fn keys(config: &RedisConfig, stream: &str) -> Vec<String> {
    if config.dedup_window.is_zero() {
        return vec![stream.to_owned()];
    }
    vec![stream.to_owned(), format!("{{{stream}}}:ids"), format!("{{{stream}}}:ids:older")]
}

/// Checks that the server accepts this user's writes, and can make them as durable as configured. The stream itself is
/// checked only if its name is fixed.
pub(crate) async fn check(
    connection: &Connection,
    config: &RedisConfig,
    template: &TopicTemplate,
) -> Result<(), PublishError> {
    let stream = template.is_static().then_some(template.as_str());
    let keys = stream.map(|stream| keys(config, stream)).unwrap_or_default();
    let mut command = redis::cmd("EVAL").arg(CHECK).arg(keys.len()).arg(keys).arg(template.as_str()).take();
    command.arg(!config.dedup_window.is_zero());
    connection.query::<()>(&command).await.map_err(|error| command_error(&error, stream, ErrorKind::Unavailable))?;
    wait(connection, config, ErrorKind::Unavailable).await
}

/// Waits until the connection's writes are as durable as configured, and fails with the kind `late` if they are not.
pub(crate) async fn wait(connection: &Connection, config: &RedisConfig, late: ErrorKind) -> Result<(), PublishError> {
    // Let the server give up first, so that the error can name the cause.
    let limit = (config.timeout / 2).as_millis().to_string();
    let failed = |error: RedisError| command_error(&error, None, late);
    if config.wait_aof {
        let command = redis::cmd("WAITAOF").arg(1).arg(0).arg(&limit).take();
        let (synced, _replicas): (u32, u32) = connection.query(&command).await.map_err(failed)?;
        if synced == 0 {
            let detail = format!(
                "Redis did not sync its append-only file within {limit}ms (wait_aof); `appendfsync` must not be `no`"
            );
            return Err(PublishError::new(late, detail));
        }
    }
    let required = config.wait_replicas;
    if required > 0 {
        let command = redis::cmd("WAIT").arg(required).arg(&limit).take();
        let reached: u32 = connection.query(&command).await.map_err(failed)?;
        if reached < required {
            let detail = format!("{reached} of {required} replicas acknowledged within {limit}ms (wait_replicas)");
            return Err(PublishError::new(late, detail));
        }
    }
    Ok(())
}
