//! Reads a stream and its consumer group without changing them, to notice lost entries and to read entries again.
//!
//! This takes the commands `XINFO`, `XRANGE` and `XREVRANGE`. A login without permission for them must still be able
//! to receive, so it is not an error if the server refuses one. The command then finds nothing, and the inspector
//! remembers the refusal.

use std::sync::OnceLock;

use outbox_core::SubscribeError;
use redis::{Cmd, FromRedisValue, RedisError};
use tokio::try_join;

use super::client::{Client, CommandError};
use super::entry::{Entry, PAGE};
use super::id::EntryId;
use super::info::{Fields, GroupInfo, StreamInfo};
use crate::error::general_error;

/// Sends the commands that the server may refuse. Each batch and each progress report has a new inspector, so a
/// permission that is granted later takes effect.
pub(super) struct Inspector<'a> {
    client: Client<'a>,
    /// The server's error for the first refused command. Commands run concurrently, so it is set through `&self`.
    first_refusal: OnceLock<String>,
}

impl<'a> Inspector<'a> {
    pub(super) const fn new(client: Client<'a>) -> Self {
        Self { client, first_refusal: OnceLock::new() }
    }

    /// Whether the server has refused any command so far. If not, whatever a command has not found does not exist.
    pub(super) fn was_refused(&self) -> bool {
        self.first_refusal.get().is_some()
    }

    /// Explains the refusal to the operator, if there was one.
    pub(super) fn missing_permission(&self) -> Option<String> {
        let refusal = self.first_refusal.get()?;
        Some(format!("tracking the position needs the commands XINFO, XRANGE and XREVRANGE: {refusal}"))
    }

    /// Reads the group's state. Returns `None` if the group does not exist yet, or the command is refused.
    pub(super) async fn group_info(&self) -> Result<Option<GroupInfo>, SubscribeError> {
        let mut command = redis::cmd("XINFO");
        command.arg("GROUPS").arg(self.stream());
        let groups: Option<Vec<Fields>> = self.send(&command).await?;
        Ok(groups.and_then(|groups| GroupInfo::find(&groups, &self.client.config.group)))
    }

    /// Reads the stream's state. Returns `None` if the stream does not exist yet, or the command is refused.
    pub(super) async fn stream_info(&self) -> Result<Option<StreamInfo>, SubscribeError> {
        let mut command = redis::cmd("XINFO");
        command.arg("STREAM").arg(self.stream());
        let stream: Option<Fields> = self.send(&command).await?;
        Ok(stream.as_ref().and_then(StreamInfo::of))
    }

    /// Whether the stream is known to hold every entry that was ever added.
    pub(super) async fn was_never_trimmed(&self) -> Result<bool, SubscribeError> {
        Ok(self.stream_info().await?.is_some_and(StreamInfo::is_complete))
    }

    /// Returns the ID of the last entry that the stream still has before `id`.
    pub(super) async fn entry_before(&self, id: EntryId) -> Result<Option<EntryId>, SubscribeError> {
        let mut command = redis::cmd("XREVRANGE");
        command.arg(self.stream()).arg(id.previous().to_string()).arg("-").arg("COUNT").arg(1);
        Ok(self.query_entries(&command).await?.first().map(|entry| entry.id))
    }

    /// Reads one page of the entries from `from` up to `through`, whether or not they are acknowledged.
    pub(super) async fn read_range(
        &self,
        from: EntryId,
        through: EntryId,
        max: usize,
    ) -> Result<Vec<Entry>, SubscribeError> {
        let mut command = redis::cmd("XRANGE");
        command.arg(self.stream()).arg(from.to_string()).arg(through.to_string()).arg("COUNT").arg(max.min(PAGE));
        self.query_entries(&command).await
    }

    /// Reads the state of the stream and the group, and finds out whether the server allows all three commands.
    pub(super) async fn inspect(&self) -> Result<Inspection, SubscribeError> {
        // The server runs these in the order of the arguments. Ask for the stream first. Otherwise entries that another
        // subscriber reads between the commands, and that are then trimmed, would count as trimmed but not as read.
        let (stream_info, group_info) = try_join!(self.stream_info(), self.group_info())?;

        // Batches need `XRANGE` and `XREVRANGE` too. Send them only to see whether they are refused.
        self.read_range(EntryId::ZERO, EntryId::ZERO, 1).await?;
        self.entry_before(EntryId::ZERO).await?;

        Ok(Inspection { stream_info, group_info, missing_permission: self.missing_permission() })
    }

    async fn query_entries(&self, command: &Cmd) -> Result<Vec<Entry>, SubscribeError> {
        let Some(response) = self.send(command).await? else { return Ok(Vec::new()) };
        Entry::parse_list(response).ok_or_else(|| self.client.error("the response to XRANGE is invalid"))
    }

    /// Returns `None` if the stream is missing, or if the server refuses the command.
    async fn send<T: FromRedisValue>(&self, command: &Cmd) -> Result<Option<T>, SubscribeError> {
        match self.client.send(command).await {
            Ok(response) => Ok(Some(response)),
            Err(CommandError::Redis(error)) if is_refusal(&error) => {
                self.first_refusal.get_or_init(|| general_error(&error).report());
                Ok(None)
            }
            Err(error) if error.mentions("no such key") => Ok(None),
            Err(error) => Err(self.client.command_failure(&error)),
        }
    }

    fn stream(&self) -> &str {
        &self.client.config.stream
    }
}

/// The state of a stream and its group. Unless a permission is missing, `None` means that one does not exist.
pub(super) struct Inspection {
    pub(super) stream_info: Option<StreamInfo>,
    pub(super) group_info: Option<GroupInfo>,
    /// The explanation for the operator, if the server has refused a command.
    pub(super) missing_permission: Option<String>,
}

/// Whether the login may not use the command, or the server does not offer it.
fn is_refusal(error: &RedisError) -> bool {
    error.code() == Some("NOPERM") || error.detail().is_some_and(|detail| detail.starts_with("unknown command"))
}
