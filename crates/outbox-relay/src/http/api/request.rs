//! Query strings and request bodies.
//!
//! Macros supply the shared fields, because `#[serde(flatten)]` loses field names in errors and closed schemas.

use outbox_core::EventId;
use serde::Deserialize;
use utoipa::openapi::{ObjectBuilder, Type};
use utoipa::{IntoParams, ToSchema};

use crate::admin::{self, AdminError, ERROR_KINDS, EventQuery, Filter, Page};

macro_rules! filtered {
    ($name:ident [$($kind:ident $error:ident $pattern:ident)?] $($fields:tt)*) => {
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
            $(#[schema(schema_with = error_kind)] #[param(schema_with = error_kind)] $kind: Option<String>,)?
            $(#[doc = "Exact text of the last error."] #[schema(nullable = false)] $error: Option<String>,)?
            $(
                /// The last error, with `*` for each word that contains a digit, as in normalized reasons.
                #[schema(nullable = false)]
                $pattern: Option<String>,
            )?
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
            $($fields)*
        }

        impl From<$name> for Filter {
            fn from(request: $name) -> Self {
                let $name { event_ids, aggregate_type, aggregate_id, event_type, route, unrouted, .. } = request;
                let $name { since, before, all, .. } = request;
                let (kind, error) = (None$(.or(request.$kind))?, None$(.or(request.$error))?);
                let (error_pattern, short_id) = (None$(.or(request.$pattern))?, None);
                Self {
                    event_ids, aggregate_type, aggregate_id, event_type, kind, error, error_pattern, short_id, route,
                    unrouted, since, before, all, ..Self::default()
                }
            }
        }
    };
}

macro_rules! list {
    ($name:ident $kind:tt) => {
        filtered! { $name $kind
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

        impl $name {
            pub(super) fn validate(self) -> Result<(Filter, Page), AdminError> {
                let page = Page { after: self.after, limit: self.limit.unwrap_or(100) };
                let filter = Filter::from(self);
                filter.validate().map(|()| (filter, page))
            }
        }
    };
}

macro_rules! change {
    ($name:ident $kind:tt $($new_id:ident)?) => {
        filtered! { $name $kind
            /// The `next` value from the previous response.
            #[serde(default)]
            #[schema(minimum = 0)]
            #[param(minimum = 0)]
            after: i64,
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
            $(
                /// Assign new event ids to bypass deduplication by brokers and consumers.
                #[serde(default)]
                $new_id: bool,
            )?
        }

        impl From<$name> for admin::Change {
            fn from(mut request: $name) -> Self {
                let $name { after, dry_run, $($new_id,)? .. } = request;
                let (until, reason, actor) = (request.until.take(), request.reason.take(), request.actor.take());
                Self { filter: request.into(), after, until, dry_run, reason, actor, $($new_id,)? ..Self::default() }
            }
        }
    };
}

list! { ListFailed [kind error error_pattern] }
list! { ListScheduled [] }
change! { Change [kind error error_pattern] }
change! { Discard [kind error error_pattern] }
change! { Redrive [kind error error_pattern] new_id }
change! { DiscardEvents [] }
change! { Cancel [] }
change! { Replay [] new_id }
filtered! { GroupFailed [kind error error_pattern]
    /// Group errors that differ only in sizes or IDs. Each `error` is then a value for `error_pattern`.
    #[serde(default)]
    pub(super) normalized: bool,
}
filtered! { ListEvents [kind error error_pattern]
    /// `pending`, `retrying`, `blocked`, `scheduled`, `dead` or `published` (the history).
    state: Option<String>,
    /// The `next` value from the previous response.
    cursor: Option<String>,
    #[schema(minimum = 1, maximum = 1000)]
    #[param(minimum = 1, maximum = 1000, default = 100)]
    limit: Option<u32>,
}

impl From<ListEvents> for EventQuery {
    fn from(mut request: ListEvents) -> Self {
        let (state, cursor, limit) = (request.state.take(), request.cursor.take(), request.limit.unwrap_or(100));
        Self { filter: request.into(), state, cursor, limit }
    }
}

#[derive(Debug, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ShowEvent {
    /// The event's `at` value from a list. Avoids a scan unless the event has moved.
    pub(super) at: Option<String>,
}

#[derive(Debug, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ListAudit {
    /// The last id of the previous page.
    pub(super) after: Option<i64>,
    #[schema(minimum = 1, maximum = 1000)]
    #[param(minimum = 1, maximum = 1000, default = 100)]
    pub(super) limit: Option<u32>,
}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangeRoute {
    route: String,
    /// Reason to record in the `audit` table. More than 500 characters cause a warning. Required to pause.
    #[schema(nullable = false)]
    reason: Option<String>,
    /// Name to record in the `audit` table. More than 500 characters cause a warning.
    #[schema(nullable = false)]
    actor: Option<String>,
}

impl ChangeRoute {
    pub(super) fn validate(self, paused: bool) -> Result<admin::RouteChange, AdminError> {
        let change = admin::RouteChange { route: self.route, paused, reason: self.reason, actor: self.actor };
        change.validate().map(|()| change)
    }
}

#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct NoFields {}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Purge {
    /// Select events published before this time: a date, a timestamp, or an age such as `30d` by the database clock.
    #[schema(required, nullable = false)]
    before: Option<String>,
    /// The `next` value from the previous response.
    #[serde(default)]
    #[schema(minimum = 0)]
    after: i64,
    /// Count matching events without changing them.
    #[serde(default)]
    dry_run: bool,
    /// Reason to record in the `audit` table. More than 500 characters cause a warning.
    #[schema(nullable = false)]
    reason: Option<String>,
    /// Name to record in the `audit` table. More than 500 characters cause a warning.
    #[schema(nullable = false)]
    actor: Option<String>,
}

impl From<Purge> for admin::Change {
    fn from(Purge { before, after, dry_run, reason, actor }: Purge) -> Self {
        Self { filter: Filter { before, ..Filter::default() }, after, dry_run, reason, actor, ..Self::default() }
    }
}

fn error_kind() -> ObjectBuilder {
    let kinds = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(ERROR_KINDS));
    kinds.description(Some("Kind of the last error."))
}
