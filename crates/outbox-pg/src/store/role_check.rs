//! Checks, before a relay joins a route, that its database role can deliver events.

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::{AssertSqlSafe, PgConnection, Row as _};

use crate::db::session::CallError;
use crate::db::statement;
use crate::store::lane_check::HIDDEN_ROWS_ERROR;
use crate::store::ownership::OwnershipSql;

const MISSING_PRIVILEGES_ERROR: &str = "permission denied: the relay's role must read the tables events and retries, \
    and delete from events; `outbox-relay check --connect` has the GRANT";

/// Fails if the database role could hold a lease but not deliver events. In a rolling deploy, a relay with such a role
/// would seem ready until it had replaced the working ones.
pub(super) async fn check_role(connection: &mut PgConnection, sql: &OwnershipSql) -> Result<(), CallError> {
    let row = statement::query(AssertSqlSafe(&*sql.may_deliver)).fetch_one(connection).await?;
    let has_privileges: bool = row.try_get(0)?;
    let has_row_level_security: bool = row.try_get(1)?;

    if !has_privileges {
        return Err(StoreError::new(StoreErrorKind::Unprepared, MISSING_PRIVILEGES_ERROR).into());
    }
    // Row-level security could hide events from the role.
    if has_row_level_security {
        return Err(StoreError::new(StoreErrorKind::Unprepared, HIDDEN_ROWS_ERROR).into());
    }
    Ok(())
}
