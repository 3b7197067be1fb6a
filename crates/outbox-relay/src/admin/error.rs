//! Errors of admin operations.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

use outbox_pg::layout::Layout;
use outbox_pg::migrate::MigrateError;
use outbox_pg::{QueryError, Role, SchemaName};
use serde::Serialize;
use utoipa::ToSchema;

use crate::admin::failure::{CommandError, with_causes};

// The SQLSTATEs that have an error code or a fix of their own.
pub(super) const INSUFFICIENT_PRIVILEGE: &str = "42501";
const UNDEFINED_TABLE: &str = "42P01";
const UNDEFINED_COLUMN: &str = "42703";
const UNDEFINED_FUNCTION: &str = "42883";
const INVALID_SCHEMA_NAME: &str = "3F000";
const LOCK_NOT_AVAILABLE: &str = "55P03";
const QUERY_CANCELED: &str = "57014";

pub(super) type Result<T> = std::result::Result<T, AdminError>;

#[derive(Debug, Clone)]
pub(crate) struct AdminError {
    pub(crate) code: ErrorCode,
    /// The request field at fault. The CLI shows it as a flag.
    field: Option<&'static str>,
    pub(crate) message: String,
}

impl AdminError {
    pub(crate) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, field: None, message: message.into() }
    }

    pub(super) fn invalid(field: &'static str, message: impl Into<String>) -> Self {
        Self { field: Some(field), ..Self::new(ErrorCode::Invalid, message) }
    }

    /// Classifies a database error by its SQLSTATE, and appends advice on how to fix it.
    pub(super) fn database(error: &(dyn Error + 'static), schema: &SchemaName) -> Self {
        let error: &(dyn Error + 'static) = match error.downcast_ref::<QueryError>() {
            Some(query) => query.driver_error(),
            None => error,
        };

        let sqlstate = sqlstate(error);
        let code = match sqlstate.as_deref() {
            Some(INSUFFICIENT_PRIVILEGE) => ErrorCode::Denied,
            Some(LOCK_NOT_AVAILABLE | QUERY_CANCELED) => ErrorCode::Busy,
            _ => ErrorCode::Unavailable,
        };

        // Only a bare `sqlx::Error` lacks advice. The errors that wrap one give their own, except for a migration that
        // is denied in an existing schema.
        let is_migration_in_schema = error
            .downcast_ref::<MigrateError>()
            .is_some_and(|error| !matches!(error, MigrateError::CreateSchema { .. }));
        let fix = if error.is::<sqlx::Error>() {
            fix_for_query(sqlstate.as_deref(), schema)
        } else if is_migration_in_schema && code == ErrorCode::Denied {
            // The roles script is no remedy here, because it needs a migrated schema.
            let migrator = Role::Migrator.hint(schema);
            // tidy: this text is printed, not executed
            let grantee = "the role that `SELECT current_user` shows";
            Some(format!("run this as the schema's owner, or grant {migrator} to {grantee}"))
        } else {
            None
        };

        match fix {
            Some(fix) => Self::new(code, format!("{}; {fix}", with_causes(error))),
            None => Self::new(code, with_causes(error)),
        }
    }

    /// If the database is an unsupported product, puts that fact before the message. Such a product's own errors do not
    /// say why a statement failed.
    pub(super) fn explained_by(self, layout: &Layout) -> Self {
        match layout.unsupported() {
            Some(reason) => Self { message: format!("{reason} ({})", self.message), ..self },
            None => self,
        }
    }
}

impl fmt::Display for AdminError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.field {
            Some(field) => write!(f, "{field}: {}", self.message),
            None => f.write_str(&self.message),
        }
    }
}

impl From<AdminError> for CommandError {
    fn from(error: AdminError) -> Self {
        match (error.code, error.field) {
            // The error's text starts with the field's name, which the dashes turn into the name of a flag.
            (ErrorCode::Invalid, Some(field)) => {
                Self::Usage(format!("--{error}").replacen(field, &field.replace('_', "-"), 1))
            }
            (ErrorCode::Invalid, None) => Self::Usage(error.message),
            _ => Self::Failed(error.message),
        }
    }
}

/// Machine-readable error class.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ErrorCode {
    Invalid,
    TooLarge,
    NotFound,
    Denied,
    Busy,
    Unavailable,
}

/// Whether the database refused a statement because the role lacks a privilege.
pub(crate) fn is_denied(error: &(dyn Error + 'static)) -> bool {
    let query = outbox_core::unstable::causes(error).find_map(|cause| cause.downcast_ref::<QueryError>());
    let state = query.map_or_else(|| sqlstate(error), |query| sqlstate(query.driver_error()));
    state.as_deref() == Some(INSUFFICIENT_PRIVILEGE)
}

/// Returns the SQLSTATE of the first server error among the causes.
fn sqlstate<'e>(error: &'e (dyn Error + 'static)) -> Option<Cow<'e, str>> {
    outbox_core::unstable::causes(error)
        .find_map(|cause| cause.downcast_ref::<sqlx::Error>()?.as_database_error()?.code())
}

fn fix_for_query(sqlstate: Option<&str>, schema: &SchemaName) -> Option<String> {
    let fix = match sqlstate? {
        INSUFFICIENT_PRIVILEGE => format!(
            "grant {} to an operator's login, and use that as admin.database_url (the SQL from \
             `outbox-relay migrate roles` creates it; reapply it after an upgrade)",
            Role::Operator.hint(schema)
        ),
        UNDEFINED_TABLE | UNDEFINED_COLUMN | UNDEFINED_FUNCTION | INVALID_SCHEMA_NAME => {
            "run `outbox-relay migrate up`".to_owned()
        }
        LOCK_NOT_AVAILABLE => "another session holds a lock: try again".to_owned(),
        QUERY_CANCELED => "another session holds a lock, or the server is overloaded: try again".to_owned(),
        _ => return None,
    };
    Some(fix)
}

/// Rejects `field` with `message` unless the condition holds.
pub(super) fn ensure(condition: bool, field: &'static str, message: &str) -> Result<()> {
    if condition { Ok(()) } else { Err(AdminError::invalid(field, message)) }
}
