//! The conditions by which operators select events, and their translation into SQL.
//!
//! The statements that take a [`Selector`] are templates. [`Selector::sql`] replaces placeholders such as
//! `{dead_letter_matches}` and `{in_route}` with the conditions from `matches.sql` and `in_route.sql`. Those conditions
//! are the same for every selector, and read their values from the parameters that [`Selector::arguments`] binds:
//!
//! | Parameters | Values |
//! |---|---|
//! | $1, $2 | The row id after which the page starts, and the maximum number of rows |
//! | $3 to $12 | The filters on ids, types, errors and times |
//! | $13 to $18 | The type patterns of the routes |

use std::time::SystemTime;

use outbox_core::{EventId, Routes, Selection, rfc3339_micros};
use serde::{Serialize, Serializer};
use sqlx::error::BoxDynError;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::{Arguments as _, AssertSqlSafe, FromRow, PgConnection};

use crate::SchemaName;
use crate::admin::error_pattern;
use crate::admin::timestamp::micros;
use crate::db::schema::filled;
use crate::db::{session, statement};
use crate::reader::matching::Matching;

/// A table or subquery that statements filter, with the names that `matches.sql` uses for it.
struct FilterTarget {
    /// Marks where a statement takes the condition for this target.
    placeholder: &'static str,
    /// The target's alias in that statement.
    alias: &'static str,
    time: &'static str,
    /// The error kind, or `NULL` if the target has none.
    kind: &'static str,
    /// The error text, or `NULL` if the target has none.
    error: &'static str,
}

impl FilterTarget {
    /// Returns the condition in `matches.sql`, with this target's names for its columns.
    fn filter_condition(&self, schema: &SchemaName) -> String {
        let template = schema.sql(include_str!("sql/matches.sql"));
        let names = [("{row}", self.alias), ("{time}", self.time), ("{kind}", self.kind), ("{error}", self.error)];
        filled(&template, &names)
    }
}

const FILTER_TARGETS: [FilterTarget; 6] = [
    FilterTarget {
        placeholder: "{dead_letter_matches}",
        alias: "d",
        time: "died_at",
        kind: "reason_kind",
        error: "reason",
    },
    FilterTarget {
        placeholder: "{retry_matches}",
        alias: "r",
        time: "updated_at",
        kind: "last_error_kind",
        error: "last_error",
    },
    // The subquery through which a search of all states reads each table.
    FilterTarget { placeholder: "{source_matches}", alias: "source", time: "changed_at", kind: "kind", error: "error" },
    FilterTarget { placeholder: "{event_matches}", alias: "e", time: "created_at", kind: "NULL", error: "NULL" },
    FilterTarget { placeholder: "{scheduled_matches}", alias: "s", time: "created_at", kind: "NULL", error: "NULL" },
    FilterTarget { placeholder: "{history_matches}", alias: "h", time: "published_at", kind: "NULL", error: "NULL" },
];

/// Selects the events that match all conditions. The default matches every event.
///
/// The audit record of a change holds its selector as JSON, with only the conditions that are set. It hides the
/// text of an error, which can quote a payload, because an erasure does not reach that record.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
#[non_exhaustive]
pub struct Selector {
    /// Matches any of these event ids.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub event_ids: Vec<EventId>,
    /// Matches any of these aggregate types.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub aggregate_types: Vec<String>,
    /// Matches this aggregate id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub aggregate_id: Option<String>,
    /// Matches any of these event types.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub event_types: Vec<String>,
    /// Matches this error kind, such as `failed`. It is a string because newer relays can store new kinds, so a
    /// misspelled kind matches nothing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kind: Option<String>,
    /// Matches events that failed with exactly this error text.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_hidden")]
    pub error: Option<String>,
    /// Matches events whose error has this pattern, in which `*` stands for a word that contains a digit. See
    /// [`dead_letters::patterns`](crate::dead_letters::patterns).
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_hidden")]
    pub error_pattern: Option<String>,
    /// Matches event ids that end with this lower-case text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub event_id_suffix: Option<String>,
    /// Matches the events of one route, or the events that no route matches.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub route: Option<RouteScope>,
    /// Matches events that failed, were scheduled or were published at or after this database time.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_text")]
    pub since: Option<SystemTime>,
    /// Matches events that failed, were scheduled or were published before this database time.
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_text")]
    pub before: Option<SystemTime>,
    /// Matches scheduled events that are due before this database time. Only the `scheduled` module reads it.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "as_text")]
    pub due_before: Option<SystemTime>,
}

impl Selector {
    /// Filters by event id.
    #[must_use]
    pub fn with_event_ids(mut self, ids: impl IntoIterator<Item = EventId>) -> Self {
        self.event_ids = ids.into_iter().collect();
        self
    }

    /// Filters by aggregate type.
    #[must_use]
    pub fn with_aggregate_type(mut self, name: impl Into<String>) -> Self {
        self.aggregate_types = vec![name.into()];
        self
    }

    /// Filters by aggregate id.
    #[must_use]
    pub fn with_aggregate_id(mut self, id: impl Into<String>) -> Self {
        self.aggregate_id = Some(id.into());
        self
    }

    /// Filters by event type.
    #[must_use]
    pub fn with_event_type(mut self, name: impl Into<String>) -> Self {
        self.event_types = vec![name.into()];
        self
    }

    /// Filters by error kind.
    #[must_use]
    pub fn with_kind(mut self, kind: impl Into<String>) -> Self {
        self.kind = Some(kind.into());
        self
    }

    /// Selects events that failed with exactly this error text.
    #[must_use]
    pub fn with_error(mut self, error: impl Into<String>) -> Self {
        self.error = Some(error.into());
        self
    }

    /// Sets the inclusive start time.
    #[must_use]
    pub const fn with_since(mut self, time: SystemTime) -> Self {
        self.since = Some(time);
        self
    }

    /// Sets the exclusive end time.
    #[must_use]
    pub const fn with_before(mut self, time: SystemTime) -> Self {
        self.before = Some(time);
        self
    }

    /// Fetches up to `limit` matching rows with ids above `after`, in a transaction of their own.
    pub(super) async fn fetch_page<T: for<'r> FromRow<'r, PgRow>>(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        template: &str,
        after: i64,
        limit: u32,
    ) -> Result<Vec<T>, sqlx::Error> {
        let query = statement::query_with(AssertSqlSafe(Self::sql(schema, template)), self.arguments(after, limit)?);
        session::fetch_all(conn, query).await
    }

    /// Substitutes the schema name and the conditions into a statement that takes [`arguments`](Self::arguments).
    pub(crate) fn sql(schema: &SchemaName, template: &str) -> String {
        let route_condition = schema.sql(include_str!("sql/in_route.sql"));
        let mut sql = filled(&schema.sql(template), &[("{in_route}", &*route_condition)]);

        for target in FILTER_TARGETS {
            sql = filled(&sql, &[(target.placeholder, target.filter_condition(schema).as_str())]);
        }
        sql
    }

    /// Binds $1 to $18 of a statement that selects events: the start id, the row limit and the filter conditions.
    pub(crate) fn arguments(&self, after: i64, limit: u32) -> Result<PgArguments, sqlx::Error> {
        let mut arguments = PgArguments::default();
        arguments.add(after).map_err(sqlx::Error::Encode)?;
        arguments.add(i64::from(limit)).map_err(sqlx::Error::Encode)?;
        self.bind_conditions(&mut arguments).map_err(sqlx::Error::Encode)?;
        Ok(arguments)
    }

    /// Binds $3 to $18. The caller has bound $1 and $2, to which its statement may give a meaning of its own.
    pub(super) fn bind_conditions(&self, arguments: &mut PgArguments) -> Result<(), BoxDynError> {
        self.bind_filters(arguments)?;
        self.bind_route(arguments)
    }

    /// Binds $3 to $12, which `matches.sql` reads. A NULL matches every event.
    fn bind_filters(&self, arguments: &mut PgArguments) -> Result<(), BoxDynError> {
        let event_ids: Vec<&EventId> = self.event_ids.iter().collect();
        let aggregate_types: Vec<&String> = self.aggregate_types.iter().collect();
        let event_types: Vec<&String> = self.event_types.iter().collect();

        arguments.add(null_if_empty(event_ids))?; // $3
        arguments.add(null_if_empty(aggregate_types))?; // $4
        arguments.add(self.aggregate_id.as_deref())?; // $5
        arguments.add(null_if_empty(event_types))?; // $6
        arguments.add(self.kind.as_deref())?; // $7
        arguments.add(self.since.map(micros))?; // $8
        arguments.add(self.before.map(micros))?; // $9
        arguments.add(self.error.as_deref())?; // $10
        arguments.add(self.error_pattern.as_deref().map(error_pattern::regular_expression))?; // $11
        arguments.add(self.event_id_suffix.as_deref()) // $12
    }

    /// Binds $13 to $18, which `in_route.sql` reads. Each is a list of patterns. An event belongs to the first route
    /// that matches it, so those of earlier routes are excluded.
    ///
    /// | Aggregate types | Event types | Meaning |
    /// |---|---|---|
    /// | $13 | $14 | The event must match both lists |
    /// | $15 | $16 | It is excluded if it matches either list |
    /// | $17 | $18 | It is excluded if it matches both patterns at the same index |
    fn bind_route(&self, arguments: &mut PgArguments) -> Result<(), BoxDynError> {
        let Some(scope) = &self.route else {
            // NULL matches every event.
            for _parameter in 13..=18 {
                arguments.add(None::<&Vec<String>>)?;
            }
            return Ok(());
        };

        let type_patterns = scope.type_patterns();
        let lists: [&Vec<String>; 6] = type_patterns.patterns();
        for list in lists {
            arguments.add(list)?;
        }
        Ok(())
    }
}

/// Selects events by the route that matches them.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum RouteScope {
    /// The events of this route.
    Route(Selection),
    /// The events that none of these routes matches.
    Unrouted(Routes),
}

impl RouteScope {
    /// Returns the lists of patterns for aggregate types and event types that select these events.
    fn type_patterns(&self) -> Matching {
        match self {
            Self::Route(route) => Matching::of(route),
            Self::Unrouted(routes) => Matching::left_over(routes),
        }
    }
}

impl Serialize for RouteScope {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(match self {
            Self::Route(route) => route.name(),
            Self::Unrouted(_) => "(unrouted)",
        })
    }
}

fn null_if_empty<T>(values: Vec<T>) -> Option<Vec<T>> {
    if values.is_empty() { None } else { Some(values) }
}

#[allow(clippy::ref_option, reason = "serde's `serialize_with` requires this signature")]
fn as_text<S: Serializer>(time: &Option<SystemTime>, serializer: S) -> Result<S::Ok, S::Error> {
    time.map(rfc3339_micros).serialize(serializer)
}

fn as_hidden<T, S: Serializer>(_: &T, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str("(hidden)")
}
