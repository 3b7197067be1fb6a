//! Parses the responses to `XINFO`, which describe a stream and its consumer groups. No I/O.
//!
//! An entry counts as removed once it has been trimmed or deleted, whether or not a group has read it.

use std::collections::HashMap;

use outbox_core::{Cursor, Log};
use redis::{FromRedisValue, Value};

use super::id::{EntryId, PARTITION};

/// The named values in a response to `XINFO`.
pub(super) type Fields = HashMap<String, Value>;

/// A consumer group's state, from `XINFO GROUPS`.
///
/// The optional counters are missing before Redis 7, and whenever `XDEL` keeps the server from knowing them.
#[derive(Debug, Clone, Copy)]
pub(super) struct GroupInfo {
    /// The group's position: the last entry that it has handed to a subscriber.
    pub(super) last_delivered: EntryId,
    /// The number of entries that have been delivered and not acknowledged.
    pub(super) pending: u64,
    /// The server's count of the entries up to and including `last_delivered`.
    pub(super) entries_read: Option<u64>,
    /// The number of entries after `last_delivered`. Redis calls it `lag`.
    pub(super) undelivered: Option<u64>,
}

impl GroupInfo {
    pub(super) fn find(groups: &[Fields], name: &str) -> Option<Self> {
        let group = groups.iter().find(|group| field::<String>(group, "name").as_deref() == Some(name))?;
        Some(Self {
            last_delivered: EntryId::parse(&field::<String>(group, "last-delivered-id")?)?,
            pending: field(group, "pending")?,
            entries_read: field(group, "entries-read"),
            undelivered: field(group, "lag"),
        })
    }

    /// Returns the number of entries that the group has yet to acknowledge, if it is known.
    pub(super) fn unacknowledged(self, stream: StreamInfo) -> Option<u64> {
        let undelivered = if self.last_delivered >= stream.last_generated {
            0
        } else if stream.first.is_some_and(|first| first <= self.last_delivered) {
            // The group is in the middle of the stream, where only the server's counter can tell how much is left. It
            // cannot be more than the stream holds.
            self.undelivered?.min(stream.length)
        } else {
            // Every entry that the stream still has follows the group's position.
            stream.length
        };
        Some(undelivered + self.pending)
    }
}

/// A stream's state, from `XINFO STREAM`.
#[derive(Debug, Clone, Copy)]
pub(super) struct StreamInfo {
    pub(super) length: u64,
    /// The oldest entry, or `None` if the stream is empty.
    pub(super) first: Option<EntryId>,
    /// The newest entry that was ever added, even if it has been deleted.
    pub(super) last_generated: EntryId,
    /// The number of entries that were ever added. Missing before Redis 7.
    pub(super) entries_added: Option<u64>,
}

impl StreamInfo {
    /// Returns `None` if the response lacks a field that every server version sends.
    pub(super) fn of(stream: &Fields) -> Option<Self> {
        let first = match stream.get("first-entry")? {
            Value::Array(entry) => {
                let id = id_text(entry)?;
                EntryId::parse(&id)
            }
            // An empty stream has nil here.
            _ => None,
        };

        Some(Self {
            length: field(stream, "length")?,
            first,
            last_generated: EntryId::parse(&field::<String>(stream, "last-generated-id")?)?,
            entries_added: field(stream, "entries-added"),
        })
    }

    /// Returns the ID before which every entry has been removed.
    pub(super) fn kept_from(self) -> EntryId {
        self.first.unwrap_or_else(|| self.last_generated.next())
    }

    /// Returns how many entries were ever added up to and including `id`. The counters cannot tell that for an ID in
    /// the middle of the stream, where `kept_from() <= id < last_generated`.
    pub(super) fn added_through(self, id: EntryId) -> Option<u64> {
        if id >= self.last_generated {
            self.entries_added
        } else if id < self.kept_from() {
            self.removed()
        } else {
            None
        }
    }

    /// Returns how many entries have been removed, if the server counts them.
    pub(super) fn removed(self) -> Option<u64> {
        Some(self.entries_added?.saturating_sub(self.length))
    }

    /// Whether the stream is known to hold every entry that was ever added.
    pub(super) fn is_complete(self) -> bool {
        self.removed() == Some(0)
    }
}

/// Describes a stream and its group, which may both be missing, in the terms that all brokers share.
///
/// `starts_from_now` says whether a missing group would be created at the stream's end instead of its beginning.
pub(super) fn describe_as_log(stream: Option<StreamInfo>, group: Option<GroupInfo>, starts_from_now: bool) -> Log {
    let lowest_id = EntryId::ZERO.next();
    let end = end_of_stream(stream, group);

    let cursor = match group {
        Some(group) if group.pending == 0 => Cursor::At(group.last_delivered.next().into()),
        // `XINFO` does not tell which pending entry is the oldest.
        Some(_) => Cursor::Unknown,
        None => {
            let would_start_at = if starts_from_now { end } else { lowest_id };
            Cursor::Missing(would_start_at.into())
        }
    };

    // Redis records nothing that would tell a stream from a recreated one with the same key.
    let identity = None;
    Log { partition: PARTITION.to_owned(), identity, start: lowest_id.into(), end: end.into(), cursor }
}

/// Returns the ID after the stream's last entry. A group can be created at any ID, so if it is further on, returns the
/// ID after the group's position.
pub(super) fn end_of_stream(stream: Option<StreamInfo>, group: Option<GroupInfo>) -> EntryId {
    let last_generated = stream.map_or(EntryId::ZERO, |stream| stream.last_generated);
    let last_delivered = group.map_or(EntryId::ZERO, |group| group.last_delivered);
    last_generated.max(last_delivered).next()
}

/// Returns the ID of an entry, which has the form `[id, fields]`.
fn id_text(entry: &[Value]) -> Option<String> {
    String::from_redis_value_ref(entry.first()?).ok()
}

/// Returns a field's value, or `None` if it is missing, nil or of another type.
fn field<T: FromRedisValue>(fields: &Fields, name: &str) -> Option<T> {
    match fields.get(name)? {
        Value::Nil => None,
        value => T::from_redis_value_ref(value).ok(),
    }
}
