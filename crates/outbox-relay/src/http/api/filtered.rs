//! The API requests that select events with a filter.
//!
//! They all share the filter's fields, which the macro `with_filter_fields!` adds to each struct. The structs derive
//! their OpenAPI schemas, so doc comments here are written for the API's users. Notes for maintainers are plain
//! comments.

use outbox_core::EventId;
use serde::Deserialize;
use utoipa::openapi::{ObjectBuilder, Type};
use utoipa::{IntoParams, ToSchema};

use crate::admin::{AdminError, Change, ERROR_KINDS, EventQuery, Filter, Page};

/// The page size of a request without `limit`. Each `#[param(default = 100)]` documents it, and must be kept equal.
pub(super) const DEFAULT_LIMIT: u32 = 100;

/// Declares a struct with the filter's fields before its own, and its conversion to a [`Filter`].
///
/// `#[serde(flatten)]` cannot do this: errors would no longer name the field, and the schema would allow unknown ones.
macro_rules! with_filter_fields {
    (struct $name:ident { $($own_fields:tt)* }) => {
        #[derive(Debug, Deserialize, ToSchema, IntoParams)]
        #[serde(deny_unknown_fields)]
        #[into_params(parameter_in = Query)]
        pub(super) struct $name {
            #[serde(default)]
            #[schema(value_type = Vec<Uuid>, min_items = 1, max_items = 1000)]
            #[param(value_type = Vec<Uuid>, min_items = 1, max_items = 1000)]
            event_ids: Vec<EventId>,
            #[schema(nullable = false)]
            aggregate_type: Option<String>,
            #[schema(nullable = false)]
            aggregate_id: Option<String>,
            #[schema(nullable = false)]
            event_type: Option<String>,
            // The kind of the last error. `error_kind` supplies its description and valid values.
            #[schema(schema_with = error_kind)]
            #[param(schema_with = error_kind)]
            kind: Option<String>,
            /// Exact text of the last error.
            #[schema(nullable = false)]
            error: Option<String>,
            // For example, `timed out after * ms`. `/dead-letters/reasons?normalized=true` lists such patterns.
            /// The last error, with `*` for each word that contains a digit, as in normalized reasons.
            #[schema(nullable = false)]
            error_pattern: Option<String>,
            /// The name of the active route that matches.
            #[schema(nullable = false)]
            route: Option<String>,
            /// Select the events that no active route matches.
            #[serde(default)]
            unrouted: bool,
            /// A date or timestamp, in UTC unless it has an offset, or an age such as `1h30m` by the database clock.
            /// Applies to the last failure, the insertion of a scheduled event, or the publication of an event in the
            /// history.
            #[schema(nullable = false)]
            since: Option<String>,
            /// Exclusive upper bound, in the same format as `since`.
            #[schema(nullable = false)]
            before: Option<String>,
            /// Select all events. Cannot be combined with filters.
            #[serde(default)]
            all: bool,
            $($own_fields)*
        }

        impl From<$name> for Filter {
            fn from(request: $name) -> Self {
                Self {
                    event_ids: request.event_ids,
                    aggregate_types: Vec::from_iter(request.aggregate_type),
                    aggregate_id: request.aggregate_id,
                    event_types: Vec::from_iter(request.event_type),
                    kind: request.kind,
                    error: request.error,
                    error_pattern: request.error_pattern,
                    route: request.route,
                    unrouted: request.unrouted,
                    since: request.since,
                    before: request.before,
                    all: request.all,
                    created_before: None,
                    due_before: None,
                    // Only the command line or the console sets this.
                    short_id: None,
                }
            }
        }
    };
}

// Searches events in any state.
with_filter_fields! {
    struct ListEvents {
        /// `pending`, `retrying`, `blocked`, `scheduled`, `dead` or `published` (the history).
        state: Option<String>,
        /// The `next` value from the previous response.
        cursor: Option<String>,
        #[schema(minimum = 1, maximum = 1000)]
        #[param(minimum = 1, maximum = 1000, default = 100)]
        limit: Option<u32>,
    }
}

impl From<ListEvents> for EventQuery {
    fn from(mut request: ListEvents) -> Self {
        // `take` leaves `request` whole, so that it can be converted to the filter last.
        Self {
            state: request.state.take(),
            cursor: request.cursor.take(),
            limit: request.limit.unwrap_or(DEFAULT_LIMIT),
            filter: Filter::from(request),
        }
    }
}

// Lists retries, blocked events or dead letters.
with_filter_fields! {
    struct ListFailedEvents {
        /// The last id of the previous page.
        #[serde(default)]
        #[schema(minimum = 0)]
        #[param(minimum = 0)]
        after: i64,
        // The next page starts after an ID, so a page that ended among rows with one ID would skip the rest of them.
        /// Page size. A page may be longer if several items share the last id.
        #[schema(minimum = 1, maximum = 1000)]
        #[param(minimum = 1, maximum = 1000, default = 100)]
        limit: Option<u32>,
    }
}

impl ListFailedEvents {
    /// Fails if the filter is invalid.
    pub(super) fn into_filter_and_page(self) -> Result<(Filter, Page), AdminError> {
        let page = Page { after: self.after, limit: self.limit.unwrap_or(DEFAULT_LIMIT) };
        let filter = Filter::from(self);
        filter.validate()?;
        Ok((filter, page))
    }
}

// Lists scheduled events.
with_filter_fields! {
    struct ListScheduledEvents {
        /// Select the events that are due before this date or timestamp, or within a duration such as `14d`.
        #[schema(nullable = false)]
        due_before: Option<String>,
        /// Select the scheduled events that were written before this time, in the same format as `since`.
        #[schema(nullable = false)]
        created_before: Option<String>,
        /// The last id of the previous page.
        #[serde(default)]
        #[schema(minimum = 0)]
        #[param(minimum = 0)]
        after: i64,
        /// Page size. A page may be longer if several items share the last id.
        #[schema(minimum = 1, maximum = 1000)]
        #[param(minimum = 1, maximum = 1000, default = 100)]
        limit: Option<u32>,
    }
}

impl ListScheduledEvents {
    /// Fails if the filter is invalid.
    pub(super) fn into_filter_and_page(mut self) -> Result<(Filter, Page), AdminError> {
        let page = Page { after: self.after, limit: self.limit.unwrap_or(DEFAULT_LIMIT) };
        let filter = Filter {
            due_before: self.due_before.take(),
            created_before: self.created_before.take(),
            ..Filter::from(self)
        };
        filter.validate()?;
        Ok((filter, page))
    }
}

// Counts dead letters by error.
with_filter_fields! {
    struct GroupDeadLetters {
        /// Group errors that differ only in sizes or IDs. Each `error` is then a value for `error_pattern`.
        #[serde(default)]
        pub(super) normalized: bool,
    }
}

// Every field that a change to events can have. Each endpoint accepts a subset.
with_filter_fields! {
    struct ChangeFields {
        // A change takes one request per batch. This is the row ID after which the next batch starts.
        /// The `next` value from the previous response.
        #[serde(default)]
        #[schema(minimum = 0)]
        after: i64,
        // The time of the first request. Every batch leaves out the events after it.
        /// The `until` value from the previous response. Required with `after`.
        #[schema(nullable = false, format = DateTime)]
        until: Option<String>,
        /// Count matching events without changing them.
        #[serde(default)]
        dry_run: bool,
        /// Reason to record in the `audit` table. More than 500 characters cause a warning.
        #[schema(nullable = false)]
        reason: Option<String>,
        /// Name to record in the `audit` table. More than 500 characters cause a warning.
        #[schema(nullable = false)]
        actor: Option<String>,
        /// Assign new event ids to bypass deduplication by consumers.
        #[serde(default)]
        new_id: bool,
        /// Select the events that are due before this date or timestamp, or within a duration such as `14d`.
        #[schema(nullable = false)]
        due_before: Option<String>,
        /// Select the scheduled events that were written before this time, in the same format as `since`.
        #[schema(nullable = false)]
        created_before: Option<String>,
    }
}

impl From<ChangeFields> for Change {
    fn from(mut request: ChangeFields) -> Self {
        // `take` leaves `request` whole, so that it can be converted to the filter last.
        Self {
            after: request.after,
            until: request.until.take(),
            dry_run: request.dry_run,
            reason: request.reason.take(),
            actor: request.actor.take(),
            new_id: request.new_id,
            filter: Filter {
                due_before: request.due_before.take(),
                created_before: request.created_before.take(),
                ..Filter::from(request)
            },
            // Only the command line sets these.
            into: None,
            repair: None,
            batch_size: None,
        }
    }
}

/// The schema of the `kind` field, which lists its valid values.
fn error_kind() -> ObjectBuilder {
    ObjectBuilder::new()
        .schema_type(Type::String)
        .enum_values(Some(ERROR_KINDS))
        .description(Some("Kind of the last error."))
}
