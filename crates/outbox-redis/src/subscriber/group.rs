//! Creates the subscriber's consumer group, and reads and acknowledges its entries.
//!
//! A consumer group is Redis's named cursor in a stream. Reading a new entry moves the cursor, and puts the entry on
//! the group's pending list until it is acknowledged.
//!
//! Receiving needs only `XPENDING`, `XREADGROUP`, `XACK` and `XGROUP CREATE`. The `Inspector` sends the other commands,
//! which the server may refuse.

use std::time::Duration;

use outbox_core::{BrokerObject, MAX_RECEIVE_BYTES, ObjectState, Provision, Start, SubscribeError};
use redis::{Cmd, Value};
use tokio::try_join;

use super::client::{Client, CommandError};
use super::config::RedisSubscriberConfig;
use super::entry::{Entry, PAGE};
use super::id::{EntryId, PARTITION};
use super::info::{GroupInfo, StreamInfo};
use super::inspector::Inspector;
use crate::connection::Connection;

/// The consumer name of all subscribers, which gives them one list of pending entries.
const CONSUMER: &str = "outbox";
/// How long the server waits for a new entry.
const BLOCK_TIME: Duration = Duration::from_secs(1);

/// Sends commands for one consumer group on one connection, during one operation of the subscriber.
pub(super) struct Group<'a> {
    pub(super) client: Client<'a>,
    pub(super) inspector: Inspector<'a>,
    pub(super) config: &'a RedisSubscriberConfig,
    /// What to do if the group is missing: create it as configured, create it at the position that the application has
    /// stored, or fail because the application has not checked that position yet.
    start: &'a Start,
}

impl<'a> Group<'a> {
    pub(super) const fn new(connection: &'a Connection, config: &'a RedisSubscriberConfig, start: &'a Start) -> Self {
        let client = Client::new(connection, config);
        Self { client, inspector: Inspector::new(client), config, start }
    }

    /// Creates the group if it is missing, and returns its state. That takes one round trip if the group exists.
    pub(super) async fn ensure_exists_and_read_state(&self) -> Result<GroupState, SubscribeError> {
        let (pending, mut info) = try_join!(self.ensure_exists_and_find_pending(), self.inspector.group_info())?;

        // The two requests race. If the group had to be created, `group_info` has come too early and found nothing, so
        // ask again. It also returns `None` if the server refuses `XINFO`, which asking again would not change.
        let was_missing = info.is_none() && !self.inspector.was_refused();
        if was_missing {
            info = self.inspector.group_info().await?;
        }
        Ok(GroupState { pending, info })
    }

    /// Creates the group if it is missing. Then describes its pending entries, or returns `None` if there are none.
    ///
    /// Fails if another consumer name has pending entries, because [`Self::read_pending`] would skip them.
    pub(super) async fn ensure_exists_and_find_pending(&self) -> Result<Option<Pending>, SubscribeError> {
        let mut response = self.pending_summary().await;
        if response.as_ref().is_err_and(CommandError::is_group_missing) {
            self.create().await?;
            response = self.pending_summary().await;
        }
        let summary = response.map_err(|error| self.client.command_failure(&error))?;

        if let Some(other) = summary.consumers.iter().find(|name| *name != CONSUMER) {
            return Err(self.client.error(format!(
                "consumer `{other}` has pending entries; stop it and XCLAIM them for `{CONSUMER}`, or use another group"
            )));
        }

        let Some(oldest) = summary.oldest else { return Ok(None) };
        let oldest = EntryId::parse(&oldest).ok_or_else(|| self.client.error("the response to XPENDING is invalid"))?;
        Ok(Some(Pending { oldest, count: summary.count }))
    }

    async fn pending_summary(&self) -> Result<Summary, CommandError> {
        let reply = self.client.send(redis::cmd("XPENDING").arg(&self.config.stream).arg(&self.config.group)).await?;
        Ok(Summary::from_reply(reply))
    }

    /// Checks the stream's name, and the login's access to the group. The group and its stream need not exist yet.
    pub(super) async fn check(&self) -> Result<(), SubscribeError> {
        self.check_stream_name().await?;

        // A check must not create the group.
        if self.is_known_to_be_missing().await? {
            return Ok(());
        }

        // Every batch begins with this request. It reports a missing permission or another consumer's pending entries.
        self.ensure_exists_and_find_pending().await?;
        Ok(())
    }

    /// Looks for the stream, and creates it if `mode` says so. Returns `None` if the login may not look.
    pub(super) async fn provision_stream(&self, mode: Provision) -> Result<Option<BrokerObject>, SubscribeError> {
        self.check_stream_name().await?;

        let stream_info = self.inspector.stream_info().await?;
        if self.inspector.was_refused() {
            return Ok(None);
        }

        let state = if stream_info.is_some() {
            ObjectState::Exists
        } else if mode == Provision::Create {
            self.create_with_stream().await?;
            ObjectState::Created
        } else {
            ObjectState::Missing
        };
        Ok(Some(BrokerObject::new("stream", &self.config.stream, state)))
    }

    /// Creates an empty stream, which Redis does only together with a group. Every start is the same in such a stream.
    async fn create_with_stream(&self) -> Result<(), SubscribeError> {
        let mut command = redis::cmd("XGROUP");
        command.arg("CREATE").arg(&self.config.stream).arg(&self.config.group).arg("0").arg("MKSTREAM");

        match self.client.send::<()>(&command).await {
            // Another process has just created the group.
            Err(CommandError::Redis(error)) if error.code() == Some("BUSYGROUP") => Ok(()),
            response => response.map_err(|error| self.client.command_failure(&error)),
        }
    }

    /// Fails for a name such as `orders,refunds` or `events:*`, which is probably meant as a list or a pattern. It is
    /// also a valid key, so it is accepted if that key has entries.
    async fn check_stream_name(&self) -> Result<(), SubscribeError> {
        if !self.config.stream.contains([',', '*']) {
            return Ok(());
        }

        let problem = "this key has no entries; `stream` is not a list or a pattern, so subscribe to each stream";
        match self.client.send::<u64>(redis::cmd("XLEN").arg(&self.config.stream)).await {
            Ok(0) => Err(self.client.error(problem)),
            Ok(_) => Ok(()),
            // Receiving does not need `XLEN`, so the login need not be allowed to use it.
            Err(CommandError::Redis(_)) => Ok(()),
            Err(error @ CommandError::TimedOut) => Err(self.client.command_failure(&error)),
        }
    }

    /// Whether the server answers that the group does not exist. Fails only if the server does not answer in time.
    async fn is_known_to_be_missing(&self) -> Result<bool, SubscribeError> {
        match self.pending_summary().await {
            Ok(_) => Ok(false),
            Err(error @ CommandError::Redis(_)) => Ok(error.is_group_missing()),
            Err(error @ CommandError::TimedOut) => Err(self.client.command_failure(&error)),
        }
    }

    /// Reads the oldest pending entries, whichever subscriber received them first.
    pub(super) async fn read_pending(&self, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        self.read(ReadKind::Pending, max).await
    }

    /// Waits up to [`BLOCK_TIME`] for entries that no subscriber has received, which makes them pending.
    pub(super) async fn read_new(&self, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        self.read(ReadKind::New, max).await
    }

    /// Removes entries from the pending list. The server ignores those that are no longer on it.
    pub(super) async fn acknowledge(&self, ids: &[String]) -> Result<(), SubscribeError> {
        let mut command = redis::cmd("XACK");
        command.arg(&self.config.stream).arg(&self.config.group).arg(ids);
        self.client.send::<()>(&command).await.map_err(|error| self.client.command_failure(&error))
    }

    /// Reads pages until there are `max` entries, at least [`MAX_RECEIVE_BYTES`], or no more entries.
    async fn read(&self, kind: ReadKind, max: usize) -> Result<Vec<Entry>, SubscribeError> {
        let mut batch: Vec<Entry> = Vec::new();
        let mut bytes = 0;

        while batch.len() < max && bytes < MAX_RECEIVE_BYTES {
            let previous = batch.last().map(|last| last.id);
            let count = PAGE.min(max - batch.len());
            let page = self.read_page(kind, previous, count).await?;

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
        kind: ReadKind,
        previous: Option<EntryId>,
        max: usize,
    ) -> Result<Vec<Entry>, SubscribeError> {
        // `>` asks for new entries. An ID asks for the pending entries after it.
        let position = match (kind, previous) {
            (ReadKind::New, _) => ">".to_owned(),
            (ReadKind::Pending, None) => "0".to_owned(),
            (ReadKind::Pending, Some(previous)) => previous.to_string(),
        };

        let mut command = redis::cmd("XREADGROUP");
        command.arg("GROUP").arg(&self.config.group).arg(CONSUMER);
        command.arg("COUNT").arg(i64::try_from(max).unwrap_or(i64::MAX));
        // Only the first page waits. The server ignores `BLOCK` when it reads pending entries.
        if previous.is_none() {
            command.arg("BLOCK").arg(BLOCK_TIME.as_secs() * 1000);
        }
        command.arg("STREAMS").arg(&self.config.stream).arg(position);

        // All pages have the same timeout, which allows for a wait.
        let response = self.client.send_blocking::<Value>(&command, BLOCK_TIME).await;
        let response = response.map_err(|error| self.client.command_failure(&error))?;
        Entry::parse_all(response).ok_or_else(|| self.client.error("the response to XREADGROUP is invalid"))
    }

    /// Creates the group. Only with `start_from_now` does it create a missing stream too; otherwise a misspelled key
    /// is reported.
    async fn create(&self) -> Result<(), SubscribeError> {
        let first_unread = self.stored_position()?;
        // `None` if the stream is missing, or if the server refuses `XINFO`.
        let stream_info = self.inspector.stream_info().await?;
        let group_start = self.choose_start(first_unread, stream_info);
        let command = self.create_command(group_start, stream_info);

        match self.client.send::<()>(&command).await {
            Ok(()) => Ok(()),
            Err(error) if error.mentions("requires the key to exist") => {
                let problem = "the stream does not exist; check its name, or run `outbox-relay provision --apply`";
                Err(self.client.error(problem))
            }
            // Another subscriber has just created the group.
            Err(CommandError::Redis(error)) if error.code() == Some("BUSYGROUP") => Ok(()),
            Err(error) => Err(self.client.command_failure(&error)),
        }
    }

    /// Returns the position that the application has stored, if it has one. That is the first ID that it has not read.
    ///
    /// Fails while `start` is `Start::Deferred`, because the group must not be created until the application has
    /// checked what it has stored.
    fn stored_position(&self) -> Result<Option<EntryId>, SubscribeError> {
        // Redis records nothing that would tell a stream from a recreated one with the same key.
        let stream_identity = None;
        // Positions are stored by partition, and a Redis stream has just the one.
        let stored = self.start.position(PARTITION, stream_identity).map_err(|problem| self.client.error(problem))?;
        Ok(stored.map(EntryId::from))
    }

    /// Decides where a new group starts.
    fn choose_start(&self, first_unread: Option<EntryId>, stream_info: Option<StreamInfo>) -> GroupStart {
        if !self.config.start_from_now && !self.start.is_past_beginning() {
            return GroupStart::After(EntryId::ZERO);
        }

        match (first_unread, stream_info) {
            // The application has read the stream before, through a group that has since been deleted or renamed.
            (Some(first_unread), _) => GroupStart::After(first_unread.previous()),
            (None, Some(stream_info)) => GroupStart::After(stream_info.last_generated),
            (None, None) => GroupStart::UnknownEnd,
        }
    }

    /// Builds `XGROUP CREATE`.
    fn create_command(&self, group_start: GroupStart, stream_info: Option<StreamInfo>) -> Cmd {
        let mut command = redis::cmd("XGROUP");
        command.arg("CREATE").arg(&self.config.stream).arg(&self.config.group);
        match group_start {
            GroupStart::After(id) => command.arg(id.to_string()),
            // The server replaces `$` with the stream's last ID.
            GroupStart::UnknownEnd => command.arg("$"),
        };

        if self.config.start_from_now {
            // Create a missing stream too. If the group had to wait for the first event to create the stream, it would
            // start after that event.
            command.arg("MKSTREAM");
        }

        // Count the entries before the group's start as read. The subscriber later compares that counter with the
        // number of trimmed entries, to find out whether any were trimmed unread.
        if let Some(stream_info) = stream_info
            && let GroupStart::After(id) = group_start
            && let Some(count) = stream_info.added_through(id)
        {
            command.arg("ENTRIESREAD").arg(count);
        }
        command
    }
}

/// A group's state before a batch is read.
pub(super) struct GroupState {
    /// `None` if no entry is pending.
    pub(super) pending: Option<Pending>,
    /// `None` if the server refuses `XINFO`, or if the group has just been deleted.
    pub(super) info: Option<GroupInfo>,
}

/// The entries that have been delivered to the group and not acknowledged.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Pending {
    pub(super) oldest: EntryId,
    pub(super) count: usize,
}

/// Where a new group starts.
#[derive(Clone, Copy)]
enum GroupStart {
    After(EntryId),
    /// At the stream's end, whose ID could not be read.
    UnknownEnd,
}

/// The entries that `XREADGROUP` reads.
#[derive(Clone, Copy)]
enum ReadKind {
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
