//! The outbox's record of its queues, as JSON in the column `config_in_force.queues`.
//!
//! A queue has its destination's name. The record says which queues are active, so that relays may copy events into
//! them. It also remembers the queues of earlier configurations, whose events a route must not overtake.
//!
//! The table's one row describes the routes that currently run, and identifies them by a fingerprint. Setting up the
//! first queue adds the column.

use std::collections::{BTreeMap, BTreeSet};

use outbox_core::{StoreError, StoreErrorKind};
use serde::{Deserialize, Serialize};
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};

use crate::SchemaName;
use crate::db::digest::digest;
use crate::db::session::CallError;
use crate::db::statement;

const NOT_SET_UP: &str = "the outbox is not set up for queued destinations; run `outbox-relay migrate up`";

/// Which queues exist, and which of them are active.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Record {
    /// A copy of the column `fingerprint`, present while the routes use a queue or wait for one. A constraint requires
    /// the two to be equal. A relay of a release without queues changes only the column, so it cannot take over and
    /// overtake the queued events.
    fingerprint: Option<String>,
    /// The names of the active queues.
    active: BTreeSet<String>,
    /// Every queue that has been active, by name.
    known: BTreeMap<String, Known>,
}

impl Record {
    /// Locks the record's row until `tx` ends. Returns whether the routes that currently run have this `fingerprint`.
    pub(super) async fn lock_and_compare(
        tx: &mut PgConnection,
        outbox: &SchemaName,
        fingerprint: Option<&str>,
    ) -> sqlx::Result<bool> {
        // No fingerprint is empty, so `None` matches nothing.
        statement::query_scalar(AssertSqlSafe(outbox.sql(include_str!("sql/lock_record.sql"))))
            .bind(fingerprint.unwrap_or(""))
            .fetch_one(tx)
            .await
    }

    /// Like [`read`](Self::read), but fails if no queue has been set up although one of the `destinations` needs one.
    pub(super) async fn read_for(
        tx: &mut PgConnection,
        outbox: &SchemaName,
        destinations: &[Configured],
    ) -> Result<Option<Self>, CallError> {
        let record = Self::read(tx, outbox).await?;
        if record.is_none() && destinations.iter().any(|destination| destination.is_queued) {
            return Err(StoreError::new(StoreErrorKind::Unprepared, NOT_SET_UP).into());
        }
        Ok(record)
    }

    /// Returns `None` if no queue has been set up.
    pub(super) async fn read(tx: &mut PgConnection, outbox: &SchemaName) -> Result<Option<Self>, sqlx::Error> {
        let query = statement::query(AssertSqlSafe(outbox.sql(include_str!("sql/record_read.sql"))));
        let Some(row) = tx.fetch_optional(query).await? else { return Ok(None) };

        let json: Option<&str> = match row.try_get("queues") {
            Ok(json) => json,
            Err(sqlx::Error::ColumnNotFound(_)) => return Ok(None),
            Err(error) => return Err(error),
        };

        let record = serde_json::from_str(json.unwrap_or("{}")).map_err(|error| sqlx::Error::Decode(error.into()))?;
        Ok(Some(record))
    }

    /// Stores the record together with the active routes' fingerprint, as the constraint requires.
    pub(super) async fn write(
        &self,
        tx: &mut PgConnection,
        outbox: &SchemaName,
        fingerprint: &str,
    ) -> sqlx::Result<()> {
        let json = serde_json::to_string(self).map_err(|error| sqlx::Error::Encode(error.into()))?;

        let query = statement::query(AssertSqlSafe(outbox.sql(include_str!("sql/record_write.sql"))))
            .bind(json)
            .bind(fingerprint);
        tx.execute(query).await?;
        Ok(())
    }

    /// Returns a record that knows the same queues, and in which only those of the queued `destinations` are active.
    /// Its fingerprint is not guarded.
    pub(super) fn with_configured(&self, destinations: &[Configured]) -> Self {
        let mut record = Self { known: self.known.clone(), ..Self::default() };
        for queued in destinations.iter().filter(|destination| destination.is_queued) {
            record.known.insert(queued.name.clone(), Known::of(queued, destinations));
            record.active.insert(queued.name.clone());
        }
        record
    }

    /// Keeps a queue active although it is no longer configured.
    pub(super) fn keep_active(&mut self, name: &str) {
        self.active.insert(name.to_owned());
    }

    /// Keeps relays of a release without queues from replacing the routes that have this fingerprint.
    pub(super) fn guard_fingerprint(&mut self, fingerprint: &str) {
        self.fingerprint = Some(fingerprint.to_owned());
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.known.keys().map(String::as_str)
    }

    pub(super) fn is_active(&self, name: &str) -> bool {
        self.active.contains(name)
    }

    /// Whether one of the `destinations` is that of the queue `name`, under that name or another.
    pub(super) fn has_same_name_or_address_as_any(&self, name: &str, destinations: &[Configured]) -> bool {
        !self.routes_to(name, destinations).is_empty()
    }

    /// Returns the routes that may send to the destination of this queue, and so could overtake its events.
    pub(super) fn routes_to(&self, name: &str, destinations: &[Configured]) -> BTreeSet<String> {
        let Some(known) = self.known.get(name) else { return BTreeSet::new() };

        destinations
            .iter()
            .filter(|destination| destination.name == name || known.recognizes(destination))
            .map(|destination| destination.route.clone())
            .collect()
    }
}

/// A destination in a relay's configuration.
#[derive(Debug, Clone)]
pub struct Configured {
    /// The name of its route.
    pub route: String,
    /// Its own name, or else its route's.
    pub name: String,
    /// Its address, or else its publisher's description.
    pub description: String,
    /// Whether it has a queue.
    pub is_queued: bool,
}

/// How to recognize a queue's destination after it has been renamed: by its description, such as its address.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Known {
    /// The digest of its description.
    description: String,
    /// The digests of the names of other destinations that had the same description, such as webhooks on one host.
    /// They must not be taken for this destination under a new name.
    lookalikes: BTreeSet<String>,
}

impl Known {
    fn of(queued: &Configured, destinations: &[Configured]) -> Self {
        let lookalikes = destinations
            .iter()
            .filter(|other| other.name != queued.name && other.description == queued.description)
            .map(|other| digest(&other.name))
            .collect();
        Self { description: digest(&queued.description), lookalikes }
    }

    /// Whether `destination` is the queue's destination, whatever its name is now.
    fn recognizes(&self, destination: &Configured) -> bool {
        digest(&destination.description) == self.description && !self.lookalikes.contains(&digest(&destination.name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses destinations such as `route/name=description`, with a `+` for a queue.
    fn destinations(text: &str) -> Vec<Configured> {
        let parse = |entry: &str| {
            let (route, rest) = entry.split_once('/').unwrap();
            let (name, description) = rest.trim_end_matches('+').split_once('=').unwrap();
            let is_queued = entry.ends_with('+');
            Configured { route: route.into(), name: name.into(), description: description.into(), is_queued }
        };
        text.split(' ').map(parse).collect()
    }

    #[test]
    fn only_a_route_to_the_same_destination_can_overtake_a_queue() {
        let record = Record::default().with_configured(&destinations("a/kafka=k a/partner=host+ b/twin=host"));
        for (after, expected) in [
            ("a/kafka=k a/partner=host b/twin=host", "a"),
            ("a/kafka=k a/partner=moved", "a"),
            ("a/kafka=k c/renamed=host+", "c"),
            ("a/a=host", "a"),
            ("a/kafka=k b/twin=host", ""),
            ("a/a=k", ""),
        ] {
            let routes = Vec::from_iter(record.routes_to("partner", &destinations(after)));
            assert_eq!(routes.join(" "), expected, "{after}");
        }
    }
}
