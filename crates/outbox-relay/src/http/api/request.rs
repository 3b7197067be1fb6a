//! Query strings and request bodies.
//!
//! Macros supply the shared fields, because `#[serde(flatten)]` loses field names in errors and closed schemas.

use outbox_core::EventId;
use serde::Deserialize;
use utoipa::openapi::{ObjectBuilder, Type};
use utoipa::{IntoParams, ToSchema};

use crate::admin::{self, AdminError, ERROR_KINDS, Filter, Page};

macro_rules! filtered {
    ($name:ident [$($kind:ident)?] $($fields:tt)*) => {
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
            /// A timestamp, or an age such as `2h` by the database clock. Applies to the last failure, the insertion
            /// of a scheduled event, or the publication of an event in the history.
            #[schema(nullable = false)]
            since: Option<String>,
            /// Exclusive upper bound, in the same format as `since`.
            #[schema(nullable = false)]
            before: Option<String>,
            /// Select all events. Cannot be combined with filters.
            #[serde(default)]
            all: bool,
            /// The last id of the previous page, or the `next` value from the previous response.
            #[serde(default)]
            #[schema(minimum = 0)]
            #[param(minimum = 0)]
            after: i64,
            $($fields)*
        }

        impl From<$name> for Filter {
            fn from(request: $name) -> Self {
                let $name { event_ids, aggregate_type, aggregate_id, event_type, since, before, all, .. } = request;
                let kind = None$(.or(request.$kind))?;
                Self { event_ids, aggregate_type, aggregate_id, event_type, kind, since, before, all }
            }
        }
    };
}

macro_rules! list {
    ($name:ident $kind:tt) => {
        filtered! { $name $kind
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
            /// The `until` value from the previous response. Required with `after`.
            #[schema(nullable = false, format = DateTime)]
            until: Option<String>,
            /// Count matching events without changing them.
            #[serde(default)]
            dry_run: bool,
            /// Reason to record in the `audit` table.
            #[schema(nullable = false)]
            reason: Option<String>,
            $(
                /// Assign new event ids to bypass deduplication by brokers and consumers.
                #[serde(default)]
                $new_id: bool,
            )?
        }

        impl From<$name> for admin::Change {
            fn from(mut request: $name) -> Self {
                let $name { after, dry_run, $($new_id,)? .. } = request;
                let (until, reason) = (request.until.take(), request.reason.take());
                Self { filter: request.into(), after, until, dry_run, reason, $($new_id,)? ..Self::default() }
            }
        }
    };
}

list! { ListFailed [kind] }
list! { ListScheduled [] }
change! { Change [kind] }
change! { Discard [kind] }
change! { Redrive [kind] new_id }
change! { Cancel [] }
change! { Replay [] new_id }

#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct NoFields {}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Purge {
    /// Select events published before this time: a timestamp, or an age such as `30d` by the database clock.
    #[schema(required, nullable = false)]
    before: Option<String>,
    /// The `next` value from the previous response.
    #[serde(default)]
    #[schema(minimum = 0)]
    after: i64,
    /// Count matching events without changing them.
    #[serde(default)]
    dry_run: bool,
    /// Reason to record in the `audit` table.
    #[schema(nullable = false)]
    reason: Option<String>,
}

impl From<Purge> for admin::Change {
    fn from(Purge { before, after, dry_run, reason }: Purge) -> Self {
        Self { filter: Filter { before, ..Filter::default() }, after, dry_run, reason, ..Self::default() }
    }
}

fn error_kind() -> ObjectBuilder {
    let kinds = ObjectBuilder::new().schema_type(Type::String).enum_values(Some(ERROR_KINDS));
    kinds.description(Some("Kind of the last error."))
}
