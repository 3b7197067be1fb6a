//! The consumer's side of `inbox verify`: which events it expects, which it has, and whether it has caught up.
//!
//! The consumer's *inbox* is the table of the event IDs that it has received. How much else is known about it depends
//! on its [`Kind`].
//!
//! A *mapping* turns a message from another kind of producer into an event. It can change the event's ID and types, and
//! the event can then not be recognized in the inbox.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, SystemTime};

use outbox_core::mapping::{MessageMapping, Part};
use outbox_core::{SourceReport, StoreError, StoreErrorKind};
use outbox_pg::SchemaName;
use outbox_pg::inbox::verify::{Lookup, Publication, Receipts};
use outbox_pg::inbox::{HandledType, HandledTypes};

use super::tally::EventType;
use crate::admin::failure::CommandError;
use crate::admin::{AdminService, Filter, Limits, scan as with_scan_timeout};
use crate::cli::settings::{Outbox, SourceSettings, for_admin};

const NOT_RUNNING: &str = "the consumer is not running";

pub(super) struct Consumer<'a> {
    outbox: &'a Outbox,
    kind: Kind<'a>,
    admin: AdminService,
    /// The consumer's entries in the inbox.
    pub(super) receipts: Receipts,
    /// The state of each subscription in each running replica.
    subscription_reports: Vec<SourceReport>,
}

impl<'a> Consumer<'a> {
    pub(super) async fn connect(outbox: &'a Outbox) -> Result<Self, CommandError> {
        let schema = outbox.schema();
        let mut admin = for_admin::service_as_operator(outbox);

        // Each running replica reports the state of its subscriptions to the database.
        let reports = admin.routing().await?.members.into_iter().filter_map(|member| member.report);
        let subscription_reports = reports.flat_map(|report| report.all_sources()).collect();

        // This only decides which of the listed types have `is_live` set, which is not used here.
        let live_for = Duration::ZERO;
        let conn = admin.connect().await?;
        let handled_types = HandledTypes::new(schema.clone(), live_for).list(conn).await;

        let kind = match (outbox.consumer(), handled_types) {
            // A configured consumer has routes instead of handlers, so it does not matter if those cannot be read.
            (Some(consumer), _) => Kind::Configured { sources: &consumer.sources },
            (None, Ok(handled)) if handled.is_empty() => Kind::Unknown,
            (None, Ok(handled)) => Kind::Rust { handled },
            (None, Err(error)) => return Err(unreadable_types(error)),
        };

        let receipts = with_scan_timeout(schema, Receipts::find(conn, kind.inbox_name(schema))).await?;
        Ok(Self { outbox, kind, admin, receipts, subscription_reports })
    }

    /// Whether the consumer does not want events of this type: it has no handler for it, or its route discards it.
    pub(super) fn skips(&self, aggregate_type: &str, event_type: &str) -> bool {
        if let Kind::Rust { handled } = &self.kind {
            let has_handler =
                handled.iter().any(|known| known.aggregate_type == aggregate_type && known.event_type == event_type);
            return !has_handler;
        }

        let route = self.outbox.routes.iter().find(|route| route.config.filter.matches(aggregate_type, event_type));
        route.is_some_and(|route| route.destinations.iter().all(|destination| destination.broker.discards()))
    }

    /// Whether it is a Rust consumer, whose recorded handlers show exactly which types it wants.
    pub(super) const fn has_known_handlers(&self) -> bool {
        matches!(self.kind, Kind::Rust { .. })
    }

    /// Finds out which of these events the inbox lacks, and counts those that it received in `period`.
    pub(super) async fn look_up(
        &mut self,
        events: &[Publication],
        period: &Range<SystemTime>,
    ) -> Result<Lookup, CommandError> {
        let conn = self.admin.connect().await?;
        Ok(with_scan_timeout(self.outbox.schema(), self.receipts.look_up(conn, events, period)).await?)
    }

    /// Returns the period whose arrivals are counted. It is chosen so that they were all published in the period of
    /// `--since` and `--before`, although an event may take up to `grace` to arrive:
    ///
    /// ```text
    /// --since    start                 end = --before, but at least `grace` ago
    ///    |-grace-|----- arrivals ------|
    /// ```
    ///
    /// If the filter's period is too short, the start is after the end, and the period is empty.
    pub(super) async fn receiving_period(
        &mut self,
        filter: &Filter,
        grace: Duration,
    ) -> Result<Range<SystemTime>, CommandError> {
        // Resolve ages such as `2h` to times, by the consumer's database clock.
        let only_period = Filter { since: filter.since.clone(), before: filter.before.clone(), ..Filter::default() };
        let resolved = self.admin.selector(only_period).await?;
        let now = self.admin.now().await?;

        let since = resolved.since.unwrap_or(SystemTime::UNIX_EPOCH);
        let start = match since.checked_add(grace) {
            Some(start) => start.min(now),
            None => now,
        };

        let grace_ago = now.checked_sub(grace).unwrap_or(SystemTime::UNIX_EPOCH);
        let end = match resolved.before {
            Some(before) => before.min(grace_ago),
            None => grace_ago,
        };
        Ok(start..end)
    }

    pub(super) async fn count_received(&mut self, period: &Range<SystemTime>) -> Result<u64, CommandError> {
        let conn = self.admin.connect().await?;
        let count = self.receipts.count(conn, period, Limits::CLI.scan_timeout);
        Ok(with_scan_timeout(self.outbox.schema(), count).await?)
    }

    /// Finds the schema of a stopped consumer that has received one of these events. It may be this consumer under
    /// another name.
    pub(super) async fn find_predecessor(
        &mut self,
        events: &[Publication],
    ) -> Result<Option<SchemaName>, CommandError> {
        let consumer_schemas = self.admin.local_queues().await?;
        for schema in consumer_schemas {
            let conn = self.admin.connect().await?;
            let is_stopped_and_has_received =
                with_scan_timeout(&schema, self.receipts.is_with_stopped(conn, &schema, events)).await?;
            if is_stopped_and_has_received {
                return Ok(Some(schema));
            }
        }
        Ok(None)
    }

    /// Whether a mapping may give events other types than the producer's, so that [`skips`](Self::skips) may be wrong.
    /// `arrived` are the producer's types of the events that were found in the inbox.
    pub(super) fn may_change_types(&self, arrived: &BTreeSet<EventType>) -> bool {
        match self.kind {
            Kind::Configured { sources } => {
                mappings(sources).any(|mapping| mapping.event_type.is_some() || mapping.aggregate_type.is_some())
            }
            // It stores only the types that it has handlers for. If an event of another type has arrived, a mapping
            // must have changed its type.
            Kind::Rust { .. } => arrived.iter().any(|types| self.skips(&types.aggregate_type, &types.event_type)),
            Kind::Unknown => false,
        }
    }

    /// Whether a mapping may have stored the events under other IDs than the producer's. `has_any_arrived` is whether
    /// the comparison found at least one of the producer's IDs in the inbox.
    pub(super) fn may_change_ids(&self, has_any_arrived: bool) -> bool {
        // An inbox that has entries, but none of the producer's IDs, suggests such a mapping.
        let has_only_other_ids = !has_any_arrived && self.receipts.first_at.is_some();

        match self.kind {
            Kind::Configured { sources } => {
                let has_mapping = mappings(sources).next().is_some();
                mappings(sources).any(replaces_relay_ids) || (has_mapping && has_only_other_ids)
            }
            // The mapping is not recorded, so the inbox is the only evidence.
            Kind::Rust { .. } | Kind::Unknown => has_only_other_ids,
        }
    }

    /// Returns why the consumer receives nothing from one of its subscriptions.
    pub(super) fn why_not_receiving(&self) -> Option<String> {
        if self.subscription_reports.is_empty() {
            return Some(NOT_RUNNING.to_owned());
        }

        self.subscription_reports.iter().find_map(|report| self.subscription_lag(report).err())
    }

    /// Returns why older events may still be at the broker: the consumer is stopped or failing, or more than
    /// `normal_lag` messages wait for it.
    pub(super) fn why_behind(&self, normal_lag: u64) -> Option<String> {
        if self.subscription_reports.is_empty() {
            return Some(NOT_RUNNING.to_owned());
        }

        for report in &self.subscription_reports {
            match self.subscription_lag(report) {
                Ok(lag) if lag > normal_lag => return Some(format!("{lag} messages wait at the broker")),
                Ok(_) => {}
                Err(not_receiving) => return Some(not_receiving),
            }
        }
        None
    }

    /// Returns the largest lag that a working replica has for this report's subscription. If the subscription works in
    /// no replica, the error says why.
    fn subscription_lag(&self, report: &SourceReport) -> Result<u64, String> {
        let working_replicas = self
            .subscription_reports
            .iter()
            .filter(|other| other.description == report.description && other.problem.is_none());

        working_replicas.map(|replica| replica.lag.unwrap_or(0)).max().ok_or_else(|| {
            let problem = report.problem.as_deref().unwrap_or_default();
            format!("the consumer is not receiving: {problem}")
        })
    }
}

enum Kind<'a> {
    /// A `[[consumer]]` or `[source]` of this configuration, which shows its routes and its mappings.
    Configured { sources: &'a [SourceSettings] },
    /// A program that uses the library. The database records the types that it has handlers for, but not its mapping.
    Rust { handled: Vec<HandledType> },
    /// Not in this configuration, and without recorded handlers. It is taken for a consumer of another configuration.
    Unknown,
}

impl Kind<'_> {
    /// Returns the name that marks the consumer's entries, because consumers can share an inbox.
    ///
    /// A Rust consumer uses its own name, and its schema is `consumer_<name>`. The binary uses `source:<schema>`.
    fn inbox_name(&self, schema: &SchemaName) -> String {
        match (self, schema.as_str().strip_prefix("consumer_")) {
            (Self::Rust { .. }, Some(name)) => name.to_owned(),
            _ => format!("source:{}", schema.as_str()),
        }
    }
}

fn unreadable_types(error: StoreError) -> CommandError {
    if error.kind() != StoreErrorKind::Unprepared {
        return CommandError::failed(&error);
    }

    let remedy = "run `outbox-relay migrate up`, and apply the SQL from `outbox-relay migrate roles`";
    CommandError::Failed(format!("cannot read which types the consumer handles; {remedy}"))
}

fn mappings(sources: &[SourceSettings]) -> impl Iterator<Item = &MessageMapping> {
    sources.iter().filter_map(|source| source.mapping.as_deref())
}

/// Whether a mapping may change the IDs of messages that a relay has published.
fn replaces_relay_ids(mapping: &MessageMapping) -> bool {
    // Without `always`, a mapping does not apply to messages in the relay's own format.
    if !mapping.always {
        return false;
    }
    // Without a field for the ID, the mapping derives one from the message's position at the broker.
    let Some(field) = &mapping.event_id else { return true };

    // The relay puts the ID in this header. `path` and `until` would each select only a part of it.
    let reads_header = matches!(&field.part, Part::Header(name) if name.eq_ignore_ascii_case("event-id"));
    let reads_whole_header = reads_header && field.path.is_empty() && field.until.is_none();
    !reads_whole_header
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mapping_that_always_reads_the_event_id_header_keeps_ids() {
        let replaces = |json| replaces_relay_ids(&serde_json::from_str(json).unwrap());

        assert!(replaces(r#"{"always": true}"#));
        assert!(replaces(r#"{"always": true, "event_id": {"path": ["id"]}}"#));
        assert!(!replaces(r#"{"event_id": {"path": ["id"]}}"#));
        assert!(!replaces(r#"{"always": true, "event_id": {"header": "event-id", "fallback": {"from": "position"}}}"#));
    }
}
