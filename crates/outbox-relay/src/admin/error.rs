//! Errors of admin operations.

use std::error::Error;
use std::fmt;

use outbox_pg::layout::Layout;
use outbox_pg::migrate::MigrateError;
use outbox_pg::{Role, SchemaName};
use serde::Serialize;
use utoipa::ToSchema;

use crate::admin::failure::{CommandError, with_causes};

pub(super) type Result<T> = std::result::Result<T, AdminError>;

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

    /// Classifies a database error by SQLSTATE, and suggests a fix unless a wrapping error does.
    pub(super) fn database(error: &(dyn Error + 'static), schema: &SchemaName) -> Self {
        let mut causes = outbox_core::unstable::causes(error);
        let state = causes.find_map(|cause| cause.downcast_ref::<sqlx::Error>()?.as_database_error()?.code());
        let is_migration = error.is::<MigrateError>();
        let role = if is_migration { Role::Migrator } else { Role::Operator }.of(schema);
        let login = if is_migration { "this role" } else { "an operator's login, and use that as admin.database_url" };
        let grant =
            format!("; GRANT {role} to {login} (`outbox-relay migrate roles` prints it; reapply it after an upgrade)");
        let (code, fix) = match state.as_deref() {
            Some("42501") => (ErrorCode::Denied, grant.as_str()),
            Some("42P01" | "42703" | "42883" | "3F000") => (ErrorCode::Unavailable, "; run `outbox-relay migrate up`"),
            Some("55P03") => (ErrorCode::Busy, "; another session holds a lock: try again"),
            Some("57014") => {
                (ErrorCode::Busy, "; another session holds a lock, or the server is overloaded: try again")
            }
            _ => (ErrorCode::Unavailable, ""),
        };
        let needs_fix = error.is::<sqlx::Error>() || (is_migration && code == ErrorCode::Denied);
        Self::new(code, with_causes(error) + if needs_fix { fix } else { "" })
    }

    /// Names an unsupported product first, because its own errors do not say why a statement failed.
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
            (ErrorCode::Invalid, Some(_)) => Self::Usage(format!("--{error}")),
            (ErrorCode::Invalid, None) => Self::Usage(error.message),
            _ => Self::Failed(error.message),
        }
    }
}
