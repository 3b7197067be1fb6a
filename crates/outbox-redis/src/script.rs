//! Calls the Lua scripts.
//!
//! To append many entries quickly, [`append`] divides them among several script calls, and sends each call without
//! waiting for the one before. If one call fails, the later ones must store nothing, or the stream would have a hole.
//!
//! The calls are therefore chained. A call that stores all its entries leaves a random token on the server, and
//! the next call stores nothing unless it finds that token. The stored entries are thus always a prefix.

use std::sync::LazyLock;

use futures_util::future::join_all;
use outbox_core::{ErrorKind, PublishError, TopicTemplate};
use redis::{Cmd, RedisResult};
use sha1::{Digest as _, Sha1};
use tokio::task::yield_now;
use uuid::Uuid;

use crate::config::RedisConfig;
use crate::connection::Connection;
use crate::durability::wait_until_durable;
use crate::encode::{Entry, write_entries};
use crate::error::{command_error, reply_error};
use crate::replicas::Replicas;

const APPEND: &str = include_str!("script/append.lua");
const CHECK: &str = include_str!("script/check.lua");

/// The name under which the server caches [`APPEND`].
static APPEND_SHA: LazyLock<String> = LazyLock::new(|| hex::encode(Sha1::digest(APPEND)));

/// The number of entries in a chained call. With several small calls, the server runs one while the next is encoded.
/// It also needs less time per entry in a small call than in a large one.
const CHAINED_ENTRIES: usize = 100;

/// The value of the script's argument `max_len` that means no trimming.
const UNLIMITED_LEN: u64 = 0;

/// Appends a prefix of `entries` to a stream, normally in one round trip.
pub(crate) async fn append(
    connection: &Connection,
    config: &RedisConfig,
    stream: &str,
    entries: &[Entry<'_>],
) -> Appended {
    let mut appended = Appended::default();

    // A chain can stop short without an error, if a call does not find its token. Another chain is then started for the
    // remaining entries. The first call of a chain needs no token, so every chain makes progress.
    while appended.stored < entries.len() {
        let result = run_chain(connection, config, stream, &entries[appended.stored..]).await;
        let has_failed = result.error.is_some();
        appended.extend(result);
        if has_failed {
            break;
        }
    }
    appended
}

/// Sends `entries` as one chain, which ends at the first call that does not store all its entries.
///
/// That call has either failed, and the result has its error, or it has not found its token. The token may have
/// expired, or the call may have overtaken the previous one, which got `NOSCRIPT` and had to be sent again.
async fn run_chain(connection: &Connection, config: &RedisConfig, stream: &str, entries: &[Entry<'_>]) -> Appended {
    let calls = chain(config, stream, entries);
    let replies = send_pipelined(connection, &calls).await;

    let mut appended = Appended::default();
    for (call, reply) in calls.iter().zip(replies) {
        let is_complete = reply.stored >= call.entries.len();
        appended.extend(reply);
        if !is_complete {
            break;
        }
    }
    appended
}

/// The result of appending entries to one stream.
#[derive(Default)]
pub(crate) struct Appended {
    /// The number of leading entries that are in the stream.
    pub(crate) stored: usize,
    /// The positions of the stored entries that were already there, in ascending order.
    pub(crate) duplicates: Vec<usize>,
    /// Why the entries after `stored` were not stored. `None` if there are none, or if a token was not found.
    pub(crate) error: Option<PublishError>,
}

impl Appended {
    /// Adds the result for the entries that follow the stored ones, and takes over its error.
    fn extend(&mut self, next: Self) {
        self.duplicates.extend(next.duplicates.iter().map(|position| self.stored + position));
        self.stored += next.stored;
        self.error = next.error;
    }
}

/// Divides entries, of which there must be at least one, into a chain of calls.
///
/// The script keeps tokens in the sets of send keys that it uses for deduplication. Without deduplication there is no
/// place for them, so all entries go into one call.
fn chain<'a>(config: &'a RedisConfig, stream: &'a str, entries: &'a [Entry<'a>]) -> Vec<Call<'a>> {
    let entries_per_call = if config.deduplicates() { CHAINED_ENTRIES } else { entries.len() };
    let chunks = entries.chunks(entries_per_call);
    let last = chunks.len() - 1;

    let mut calls = Vec::with_capacity(chunks.len());
    let mut previous_token = None;
    for (position, entries) in chunks.enumerate() {
        let token = if position < last { Some(Uuid::new_v4()) } else { None };
        calls.push(Call { config, stream, entries, previous_token, token });
        previous_token = token;
    }
    calls
}

/// Sends the calls without waiting for one before the next, and returns their replies in order.
async fn send_pipelined(connection: &Connection, calls: &[Call<'_>]) -> Vec<Appended> {
    let mut sends = Vec::with_capacity(calls.len());
    for (position, call) in calls.iter().enumerate() {
        sends.push(async move {
            // `join_all` starts all calls at once, and would encode them all before any is written. Yield once for each
            // earlier call, so that the connection's task can write those first. This is for speed: the tokens, not
            // the yields, keep the entries in order.
            for _ in 0..position {
                yield_now().await;
            }
            call.send(connection).await
        });
    }
    join_all(sends).await
}

/// One call of [`APPEND`].
struct Call<'a> {
    config: &'a RedisConfig,
    stream: &'a str,
    entries: &'a [Entry<'a>],
    /// The token that this call requires.
    previous_token: Option<Uuid>,
    /// The token that the next call requires.
    token: Option<Uuid>,
}

/// How a command names the script.
#[derive(Clone, Copy)]
enum Invocation {
    ByHash,
    ByText,
}

/// What [`APPEND`] returns: the number of stored entries, the positions of the duplicates among them, and the error
/// that stopped it, which is empty if there was none.
type ScriptReply = (usize, Vec<usize>, String);

impl Call<'_> {
    /// Runs the script by its hash, or sends its text if the server has not cached it.
    async fn send(&self, connection: &Connection) -> Appended {
        let mut reply: RedisResult<ScriptReply> = connection.query(&self.command(Invocation::ByHash)).await;
        if reply.as_ref().is_err_and(|error| error.code() == Some("NOSCRIPT")) {
            reply = connection.query(&self.command(Invocation::ByText)).await;
        }

        let stream = Some(self.stream);
        match reply {
            Ok((stored, duplicates, failure)) => {
                let error = if failure.is_empty() { None } else { Some(reply_error(&failure, stream)) };
                Appended { stored, duplicates, error }
            }
            Err(error) => {
                Appended { error: Some(command_error(&error, stream, ErrorKind::Unconfirmed)), ..Appended::default() }
            }
        }
    }

    /// Builds the command, with the arguments that the header of `append.lua` lists.
    fn command(&self, invocation: Invocation) -> Cmd {
        let Self { config, stream, entries, previous_token, token } = self;
        let (name, script) = match invocation {
            Invocation::ByHash => ("EVALSHA", APPEND_SHA.as_str()),
            Invocation::ByText => ("EVAL", APPEND),
        };
        let mut command = self.with_estimated_capacity(script.len());

        let keys = script_keys(config, stream);
        command.arg(name).arg(script).arg(keys.len()).arg(keys);

        let window_ms = config.dedup_window.as_millis().to_string();
        let max_len = config.max_len.unwrap_or(UNLIMITED_LEN);
        command.arg(window_ms).arg(max_len).arg(entries.len());

        // The tokens surround the send keys, so that the script can look up the previous token together with the keys
        // in one command, and can add the keys together with its own token in another.
        command.arg(token_bytes(previous_token.as_ref()));
        for entry in *entries {
            command.arg(entry.send_key.as_bytes().as_slice());
        }
        command.arg(token_bytes(token.as_ref()));

        write_entries(entries, &mut command);
        command
    }

    /// Returns an empty command with about enough capacity for this call, which spares its buffers from growing.
    fn with_estimated_capacity(&self, script_bytes: usize) -> Cmd {
        // These are all estimates.
        const ARGS_PER_CALL: usize = 32;
        const ARGS_PER_ENTRY: usize = 8;
        const KEYS_PER_CALL: usize = 3;
        const OTHER_BYTES_PER_CALL: usize = 128;

        let args = ARGS_PER_CALL + ARGS_PER_ENTRY * self.entries.len();
        let entry_bytes: usize = self.entries.iter().map(|entry| size_of_val(&entry.send_key) + entry.bytes()).sum();
        let key_bytes = KEYS_PER_CALL * self.stream.len();
        Cmd::with_capacity(args, entry_bytes + script_bytes + key_bytes + OTHER_BYTES_PER_CALL)
    }
}

/// A call without a token sends the empty one, which the script always finds.
fn token_bytes(token: Option<&Uuid>) -> &[u8] {
    match token {
        Some(token) => token.as_bytes(),
        None => &[],
    }
}

/// Returns the keys that the script uses: the stream, and its sets of recent and older send keys.
///
/// In cluster mode, all keys of a script must be in one hash slot. The braces put the sets in the stream's slot.
fn script_keys(config: &RedisConfig, stream: &str) -> Vec<String> {
    if !config.deduplicates() {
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
    replicas: &Replicas,
) -> Result<(), PublishError> {
    let stream = template.is_static().then_some(template.as_str());
    let keys = stream.map(|stream| script_keys(config, stream)).unwrap_or_default();

    // The script checks the permissions for this name: the stream's, or else the text of its template.
    let name_to_check = template.as_str();

    let mut command = redis::cmd("EVAL");
    command.arg(CHECK).arg(keys.len()).arg(keys);
    command.arg(name_to_check).arg(config.deduplicates());
    connection.query::<()>(&command).await.map_err(|error| command_error(&error, stream, ErrorKind::Unavailable))?;

    let required = replicas.required(connection, config, ErrorKind::Unavailable).await?;
    wait_until_durable(connection, config, required, ErrorKind::Unavailable).await
}
