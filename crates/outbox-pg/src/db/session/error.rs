//! The error inside a store call, before it is classified.

use outbox_core::StoreError;

use crate::db::error::store_error;

/// An error inside a store call. `Sessions::within` converts it to a [`StoreError`].
#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error(transparent)]
    Sql(#[from] sqlx::Error),
    #[error(transparent)]
    Store(#[from] StoreError),
}

impl CallError {
    /// `operation` names the call in the message of a driver's error.
    pub(super) fn into_store_error(self, operation: &str) -> StoreError {
        match self {
            Self::Sql(error) => store_error(operation, error),
            Self::Store(error) => error,
        }
    }
}
