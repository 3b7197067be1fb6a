//! The types of the API's query strings and request bodies. Those that declare a filter are in `filtered.rs`.
//!
//! The endpoints that change events accept different subsets of `ChangeFields`. Each has a wrapper type here, whose
//! OpenAPI schema leaves out the fields that do not apply:
//!
//! | Wrapper | Accepts [`ERROR_FIELDS`] | Accepts [`NEW_ID`] |
//! |---|---|---|
//! | [`Redrive`] | yes | yes |
//! | [`RetryOrSkip`], [`DiscardDeadLetters`] | yes | no |
//! | [`Replay`] | no | yes |
//! | [`DiscardEvents`], [`Cancel`] | no | no |
//!
//! Only [`Cancel`] accepts [`DUE_BEFORE`] and [`CREATED_BEFORE`], and it does not accept [`BEFORE`].
//!
//! Serde alone would still accept those fields. The `Query` and `Body` extractors reject every field that is not in the
//! schema, so a wrapper must be parsed only through them. The omitted fields then keep their defaults.
//!
//! A type's name is also the name of its schema in the OpenAPI document, unless the type overrides `ToSchema::name`.

use std::borrow::Cow;

use serde::Deserialize;
use utoipa::openapi::path::{Parameter, ParameterIn};
use utoipa::openapi::{RefOr, Schema};
use utoipa::{IntoParams, PartialSchema, ToSchema};

use super::filtered::{ChangeFields, ListScheduledEvents};
use crate::admin::{self, AdminError, Filter};

/// The fields that select events by their last error. They apply only to events that have failed.
const ERROR_FIELDS: [&str; 3] = ["kind", "error", "error_pattern"];

/// The field that applies only to events that are published again.
const NEW_ID: &str = "new_id";

/// The fields that apply only to scheduled events.
const DUE_BEFORE: &str = "due_before";
const CREATED_BEFORE: &str = "created_before";

/// The field that scheduled events lack, because it could mean either of those.
const BEFORE: &str = "before";

/// Redrives dead letters, which moves them back into the outbox.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct Redrive {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for Redrive {
    fn schema() -> RefOr<Schema> {
        without(ChangeFields::schema(), &[DUE_BEFORE, CREATED_BEFORE])
    }
}

impl ToSchema for Redrive {}

/// Retries or skips failed events.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct RetryOrSkip {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for RetryOrSkip {
    fn schema() -> RefOr<Schema> {
        without(ChangeFields::schema(), &[NEW_ID, DUE_BEFORE, CREATED_BEFORE])
    }
}

impl ToSchema for RetryOrSkip {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("Change")
    }
}

/// Discards dead letters.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct DiscardDeadLetters {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for DiscardDeadLetters {
    fn schema() -> RefOr<Schema> {
        without(ChangeFields::schema(), &[NEW_ID, DUE_BEFORE, CREATED_BEFORE])
    }
}

impl ToSchema for DiscardDeadLetters {
    fn name() -> Cow<'static, str> {
        Cow::Borrowed("Discard")
    }
}

/// Replays events from the history.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct Replay {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for Replay {
    fn schema() -> RefOr<Schema> {
        without(Redrive::schema(), &ERROR_FIELDS)
    }
}

impl ToSchema for Replay {}

/// Discards undelivered events.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct DiscardEvents {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for DiscardEvents {
    fn schema() -> RefOr<Schema> {
        without(DiscardDeadLetters::schema(), &ERROR_FIELDS)
    }
}

impl ToSchema for DiscardEvents {}

/// Cancels scheduled events.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct Cancel {
    pub(super) fields: ChangeFields,
}

impl PartialSchema for Cancel {
    fn schema() -> RefOr<Schema> {
        let schema = without(ChangeFields::schema(), &ERROR_FIELDS);
        without(schema, &[NEW_ID, BEFORE])
    }
}

impl ToSchema for Cancel {}

/// Lists scheduled events. They have not failed, so it leaves out the [`ERROR_FIELDS`], and also [`BEFORE`].
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub(super) struct ListScheduled {
    pub(super) fields: ListScheduledEvents,
}

impl PartialSchema for ListScheduled {
    fn schema() -> RefOr<Schema> {
        let schema = without(ListScheduledEvents::schema(), &ERROR_FIELDS);
        without(schema, &[BEFORE])
    }
}

impl IntoParams for ListScheduled {
    fn into_params(location: impl Fn() -> Option<ParameterIn>) -> Vec<Parameter> {
        let mut parameters = ListScheduledEvents::into_params(location);
        parameters.retain(|parameter| parameter.name != BEFORE && !ERROR_FIELDS.contains(&parameter.name.as_str()));
        parameters
    }
}

// The types below derive their schemas, so their doc comments appear in the OpenAPI document.
// `deny_unknown_fields` only documents in a body's schema what the extractors enforce for every type.

#[derive(Debug, Deserialize, ToSchema, IntoParams)]
#[into_params(parameter_in = Query)]
pub(super) struct ShowEvent {
    // Not a time, but an opaque hint at the event's table and row. It is out of date once the event's state changes.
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
    pub(super) fn into_change(self, paused: bool) -> Result<admin::RouteChange, AdminError> {
        let change = admin::RouteChange { route: self.route, paused, reason: self.reason, actor: self.actor };
        change.validate()?;
        Ok(change)
    }
}

// The query string of an endpoint that takes no parameters. Extracting it rejects any that a request has.
#[derive(Debug, Deserialize, ToSchema)]
pub(super) struct NoFields {}

#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct Purge {
    // Optional only for serde, so that `Change::validate` can reject its absence with advice.
    /// Select events published before this time: a date, a timestamp, or an age such as `30d` by the database clock.
    #[schema(required, nullable = false)]
    before: Option<String>,
    // A cursor, and not a time.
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

/// Removes optional fields from the schema of a struct.
fn without(mut schema: RefOr<Schema>, fields: &[&str]) -> RefOr<Schema> {
    if let RefOr::T(Schema::Object(object)) = &mut schema {
        object.properties.retain(|name, _| !fields.contains(&name.as_str()));
    }
    schema
}
