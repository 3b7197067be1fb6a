//! The subscriber's consumer group commands, each with a timeout.
//!
//! A *consumer group* is Redis's named cursor in a stream. Reading a new entry moves the cursor, and puts the entry on
//! the group's *pending* list until it is acknowledged.
//!
//! Receiving needs only `XPENDING`, `XREADGROUP`, `XACK` and `XGROUP CREATE`. The commands `XINFO`, `XRANGE` and
//! `XREVRANGE` are *optional*: they serve to notice lost entries, and a login without permission for them must still be
//! able to receive. Their methods take a [`Refusals`]. A refused command finds nothing, and is recorded there.

use std::fmt::Display;
use std::sync::OnceLock;
use std::time::Duration;

use outbox_core::{MAX_RECEIVE_BYTES, Start, SubscribeError, units};
use redis::{Cmd, FromRedisValue, RedisError, Value};
use tokio::time::timeout;

use super::config::RedisSubscriberConfig;
use super::entry::Entry;
use super::id::{EntryId, PARTITION};
use super::info::{Fields, GroupInfo, StreamInfo};
use crate::connection::Connection;
use crate::error::general_error;

/// The consumer name of all subscribers, which gives them one list of pending entries.
const CONSUMER: &str = "outbox";
/// How long the server waits for a new entry.
const BLOCK: Duration = Duration::from_secs(1);
/// The most entries in one response, which the server cannot limit by size. This is 25 MiB of 256 KiB entries.
const PAGE: usize = 100;

/// Sends commands for one consumer group on one connection.
pub(super) struct Group<'a> {
    connection: &'a Connection,
    pub(super) config: &'a RedisSubscriberConfig,
    /// What to do if the group is missing: create it as configured, create it at the position that the application has
    /// stored, or fail because the application has not checked that position yet.
    start: &'a Start,
}

impl<'a> Group<'a> {
    pub(super) const fn new(connection: &'a Connection, config: &'a RedisSubscriberConfig, start: &'a Start) -> Self {
        Self { connection, config, start }
    }

    /// Explains why a rewind could not read the group's state or its entries. Unless the server has refused a command,
    /// the only possible cause is that the group is missing.
    pub(super) fn rewind_error(&self, refusals: &Refusals) -> SubscribeError {
        self.error(refusals.missing_permission().unwrap_or_else(|| "the group is missing".to_owned()))
    }

    /// Reads the group's state. Returns `None` if the group does not exist yet, or the command is refused.
    pub(super) async fn group_info(&self, refusals: &Refusals) -> Result<Option<GroupInfo>, SubscribeError> {
        let mut command = redis::cmd("XINFO");
        command.arg("GROUPS").arg(&self.config.stream);
        let groups: Option<Vec<Fields>> = self.send_optional(&command, refusals).await?;
        Ok(groups.and_then(|groups| GroupInfo::find(&groups, &self.config.group)))
    }

    /// Reads the stream's state. Returns `None` if the stream does not exist yet, or the command is refused.
    pub(super) async fn stream_info(&self, refusals: &Refusals) -> Result<Option<StreamInfo>, SubscribeError> {
        let mut command = redis::cmd("XINFO");
        command.arg("STREAM").arg(&self.config.stream);
        let stream: Option<Fields> = self.send_optional(&command, refusals).await?;
        Ok(stream.as_ref().and_then(StreamInfo::of))
    }

    /// Returns the ID of the last entry that the stream still has before `id`.
    pub(super) async fn entry_before(
        &self,
        id: EntryId,
        refusals: &Refusals,
    ) -> Result<Option<EntryId>, SubscribeError> {
        let mut command = redis::cmd("XREVRANGE");
        command.arg(&self.config.stream).arg(id.previous().to_string()).arg("-").arg("COUNT").arg(1);
        Ok(self.query_entries(&command, refusals).await?.first().map(|entry| entry.id))
    }

    /// Reads one page of the entries from `from` up to `through`, whether or not they are acknowledged.
    pub(super) async fn read_range(
        &self,
        from: EntryId,
        through: EntryId,
        max: usize,
        refusals: &Refusals,
    ) -> Result<Vec<Entry>, SubscribeError> {
        let mut command = redis::cmd("XRANGE");
        command.arg(&self.config.stream).arg(from.to_string()).arg(through.to_string()).arg("COUNT").arg(max.min(PAGE));
        self.query_entries(&command, refusals).await
    }

    /// Sends `XRANGE` and `XREVRANGE`, only to find out whether the server allows them.
    pub(super) async fn probe_range_commands(&self, refusals: &Refusals) -> Result<(), SubscribeError> {
        self.read_range(EntryId::ZERO, EntryId::ZERO, 1, refusals).await?;
        self.entry_before(EntryId::ZERO, refusals).await?;
        Ok(())
    }

    async fn query_entries(&self, command: &Cmd, refusals: &Refusals) -> Result<Vec<Entry>, SubscribeError> {
        let Some(response) = self.send_optional(command, refusals).await? else { return Ok(Vec::new()) };
        Entry::parse_list(response).ok_or_else(|| self.error("the response to XRANGE is invalid"))
    }

    /// Sends an optional command. Returns `None` if the stream is missing, or if the server refuses the command.
    async fn send_optional<T: FromRedisValue>(
        &self,
        command: &Cmd,
        refusals: &Refusals,
    ) -> Result<Option<T>, SubscribeError> {
        match self.send(command).await {
            Ok(response) => Ok(Some(response)),
            Err(CommandError::Redis(error)) if is_refusal(&error) => {
                refusals.first.get_or_init(|| general_error(&error).report());
                Ok(None)
            }
            Err(error) if error.mentions("no such key") => Ok(None),
            Err(error) => Err(self.command_failure(&error)),
        }
    }

    /// Describes the group's pending entries, or returns `None` if there are none. Creates the group if it is missing.
    ///
    /// Fails if another consumer name has pending entries, because [`Self::read_pending`] would skip them.
    pub(super) async fn find_pending_or_create(&self, refusals: &Refusals) -> Result<Option<Pending>, SubscribeError> {
        let mut response = self.pending_summary().await;
        if response.as_ref().is_err_and(CommandError::is_group_missing) {
            self.create(refusals).await?;
            response = self.pending_summary().await;
        }
        let summary = response.map_err(|error| self.command_failure(&error))?;

        if let Some(other) = summary.consumers.iter().find(|name| *name != CONSUMER) {
            return Err(self.error(format!(
                "consumer `{other}` has pending entries; stop it and XCLAIM them for `{CONSUMER}`, or use another group"
            )));
        }

        let Some(oldest) = summary.oldest else { return Ok(None) };
        let oldest = EntryId::parse(&oldest).ok_or_else(|| self.error("the response to XPENDING is invalid"))?;
        Ok(Some(Pending { oldest, count: summary.count }))
    }

    async fn pending_summary(&self) -> Result<Summary, CommandError> {
        let reply = self.send(redis::cmd("XPENDING").arg(&self.config.stream).arg(&self.config.group)).await?;
        Ok(Summary::from_reply(reply))
    }

    /// Checks the login's access to the group. The group and its stream need not exist yet.
    pub(super) async fn check(&self) -> Result<(), SubscribeError> {
        // A name such as `orders,refunds` or `events:*` is probably meant as a list or a pattern. It is also a valid
        // key, so it is reported only if that key has no entries.
        if self.config.stream.contains([',', '*']) {
            match self.send::<u64>(redis::cmd("XLEN").arg(&self.config.stream)).await {
                Ok(0) => {
                    return Err(self.error(
                        "this key has no entries; `stream` is not a list or a pattern, so subscribe to each stream",
                    ));
                }
                Err(error @ CommandError::TimedOut) => return Err(self.command_failure(&error)),
                Ok(_) | Err(CommandError::Redis(_)) => {}
            }
        }

        // A check must not create the group, so return early if it is missing.
        match self.pending_summary().await {
            Err(error) if error.is_group_missing() => return Ok(()),
            Err(error @ CommandError::TimedOut) => return Err(self.command_failure(&error)),
            Ok(_) | Err(CommandError::Redis(_)) => {}
        }

        // This reports a missing permission, or another consumer's pending entries.
        self.find_pending_or_create(&Refusals::default()).await?;
        Ok(())
    }

    /// Reads the oldest pending entries, whichever subscriber received them first.
    pub(super) async fn read_pending(&self, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        self.read(Source::Pending, max).await
    }

    /// Waits up to [`BLOCK`] for entries that no subscriber has received, which makes them pending.
    pub(super) async fn read_new(&self, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        self.read(Source::New, max).await
    }

    /// Removes entries from the pending list. The server ignores those that are no longer on it.
    pub(super) async fn acknowledge(&self, ids: &[String]) -> Result<(), SubscribeError> {
        let mut command = redis::cmd("XACK");
        command.arg(&self.config.stream).arg(&self.config.group).arg(ids);
        self.send::<()>(&command).await.map_err(|error| self.command_failure(&error))
    }

    /// Reads pages until there are `max` entries, at least [`MAX_RECEIVE_BYTES`], or no more entries.
    async fn read(&self, source: Source, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        let mut batch: Vec<Entry> = Vec::new();
        let mut bytes = 0;

        while batch.len() < max && bytes < MAX_RECEIVE_BYTES {
            let previous = batch.last().map(|last| last.id);
            let count = PAGE.min(max - batch.len());
            let page = self.read_page(source, previous, count).await?;

            let is_last = page.len() < count;
            bytes += page.iter().map(Entry::size).sum::<usize>();
            batch.extend(page);
            if is_last {
                break;
            }
        }
        Ok(batch)
    }

    /// Reads the page after the entry `previous`, or the first page of a batch.
    async fn read_page(
        &self,
        source: Source,
        previous: Option<EntryId>,
        max: usize,
    ) -> Result<Vec<Entry>, SubscribeError> {
        // `>` asks for new entries. An ID asks for the pending entries after it.
        let position = match (source, previous) {
            (Source::New, _) => ">".to_owned(),
            (Source::Pending, None) => "0".to_owned(),
            (Source::Pending, Some(previous)) => previous.to_string(),
        };

        let mut command = redis::cmd("XREADGROUP");
        command.arg("GROUP").arg(&self.config.group).arg(CONSUMER);
        command.arg("COUNT").arg(i64::try_from(max).unwrap_or(i64::MAX));
        // Only the first page waits. The server ignores `BLOCK` when it reads pending entries.
        if previous.is_none() {
            command.arg("BLOCK").arg(BLOCK.as_secs() * 1000);
        }
        command.arg("STREAMS").arg(&self.config.stream).arg(position);

        let response =
            self.send_blocking::<Value>(&command, BLOCK).await.map_err(|error| self.command_failure(&error))?;
        Entry::parse_all(response).ok_or_else(|| self.error("the response to XREADGROUP is invalid"))
    }

    /// Creates the group. Only with `start_from_now` does it create a missing stream too; otherwise a misspelled key
    /// is reported.
    async fn create(&self, refusals: &Refusals) -> Result<(), SubscribeError> {
        // Redis records nothing that would tell a stream from a recreated one with the same key.
        let stream_identity = None;
        let stored = self.start.position(PARTITION, stream_identity).map_err(|problem| self.error(problem))?;

        let stream = self.stream_info(refusals).await?;
        let command = self.create_command(stored.map(EntryId::from), stream);

        match self.send::<()>(&command).await {
            Ok(()) => Ok(()),
            Err(error) if error.mentions("requires the key to exist") => {
                Err(self.error("the stream does not exist; check its name, or wait for the first event to create it"))
            }
            // Another subscriber has just created the group.
            Err(CommandError::Redis(error)) if error.code() == Some("BUSYGROUP") => Ok(()),
            Err(error) => Err(self.command_failure(&error)),
        }
    }

    /// Builds `XGROUP CREATE`, which takes the ID after which the group starts.
    ///
    /// A group starts at the beginning of the stream, or with `start_from_now` at its end. But an application with a
    /// `stored` position has read the stream before, through a group that has since been deleted. Starting at the end
    /// would skip the entries after that position, so the group starts at the position instead.
    fn create_command(&self, stored: Option<EntryId>, stream: Option<StreamInfo>) -> Cmd {
        let last_read = if !self.config.start_from_now {
            Some(EntryId::ZERO)
        } else if let Some(stored) = stored {
            Some(stored.previous())
        } else {
            stream.map(|stream| stream.last_generated)
        };

        let mut command = redis::cmd("XGROUP");
        command.arg("CREATE").arg(&self.config.stream).arg(&self.config.group);
        match last_read {
            Some(id) => command.arg(id.to_string()),
            // The stream's end is unknown here, so let the server fill it in.
            None => command.arg("$"),
        };

        if self.config.start_from_now {
            // Create a missing stream too. If the group had to wait for the first event to create the stream, it would
            // start after that event.
            command.arg("MKSTREAM");
        }

        // Count the entries before the group's start as read. The subscriber later compares that counter with the
        // number of trimmed entries, to find out whether any were trimmed unread.
        if let Some(stream) = stream
            && let Some(last_read) = last_read
            && let Some(count) = stream.added_through(last_read)
        {
            command.arg("ENTRIESREAD").arg(count);
        }
        command
    }

    async fn send<T: FromRedisValue>(&self, command: &Cmd) -> Result<T, CommandError> {
        self.send_blocking(command, Duration::ZERO).await
    }

    /// Sends a command for which the server may block up to `blocking`.
    async fn send_blocking<T: FromRedisValue>(&self, command: &Cmd, blocking: Duration) -> Result<T, CommandError> {
        match timeout(blocking + self.config.connection.timeout, self.connection.query(command)).await {
            Ok(response) => response.map_err(CommandError::Redis),
            Err(_) => Err(CommandError::TimedOut),
        }
    }

    fn command_failure(&self, error: &CommandError) -> SubscribeError {
        let limit = self.config.connection.timeout;
        match error {
            CommandError::TimedOut => self.error(format!("no response within {}", units::format_duration(limit))),
            CommandError::Redis(error) => self.error(general_error(error).report()),
        }
    }

    fn error(&self, problem: impl Display) -> SubscribeError {
        let RedisSubscriberConfig { stream, group, .. } = self.config;
        SubscribeError::new(format!("redis stream `{stream}`, group `{group}`: {problem}"))
    }
}

/// Records whether the server has refused an optional command. Each batch and each progress report starts with a new
/// one, so a permission that is granted later takes effect.
#[derive(Default)]
pub(super) struct Refusals {
    /// The server's first error. Concurrent commands share this value, so it is set through `&self`.
    first: OnceLock<String>,
}

impl Refusals {
    pub(super) fn any(&self) -> bool {
        self.first.get().is_some()
    }

    pub(super) fn missing_permission(&self) -> Option<String> {
        let refusal = self.first.get()?;
        Some(format!("tracking the position needs the commands XINFO, XRANGE and XREVRANGE: {refusal}"))
    }
}

enum CommandError {
    TimedOut,
    Redis(RedisError),
}

impl CommandError {
    fn is_group_missing(&self) -> bool {
        matches!(self, Self::Redis(error) if error.code() == Some("NOGROUP"))
    }

    fn mentions(&self, text: &str) -> bool {
        matches!(self, Self::Redis(error) if error.detail().is_some_and(|detail| detail.contains(text)))
    }
}

/// Whether the login may not use the command, or the server does not offer it.
fn is_refusal(error: &RedisError) -> bool {
    error.code() == Some("NOPERM") || error.detail().is_some_and(|detail| detail.starts_with("unknown command"))
}

/// The entries that have been delivered to the group and not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) oldest: EntryId,
    pub(super) count: usize,
}

/// The entries that `XREADGROUP` reads.
#[derive(Clone, Copy)]
enum Source {
    Pending,
    New,
}

/// The response to `XPENDING`.
struct Summary {
    count: usize,
    /// The ID of the oldest pending entry.
    oldest: Option<String>,
    /// The names of the consumers that have pending entries.
    consumers: Vec<String>,
}

/// The number of entries, the lowest and the highest ID, and a `[name, count]` pair for each consumer.
type SummaryReply = (usize, Option<String>, Value, Option<Vec<Vec<String>>>);

impl Summary {
    fn from_reply((count, oldest, _newest, pairs): SummaryReply) -> Self {
        let pairs = pairs.unwrap_or_default();
        let consumers = pairs.into_iter().filter_map(|name_and_count| name_and_count.into_iter().next()).collect();
        Self { count, oldest, consumers }
    }
}
