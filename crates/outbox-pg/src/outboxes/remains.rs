//! Counts what an outbox leaves behind when it is removed or moved.

use std::time::Duration;

use outbox_core::StoreError;
use sqlx::{AssertSqlSafe, Connection as _, FromRow, PgConnection};

use super::budget::Budget;
use super::database::with_timeout;
use crate::PgConfig;
use crate::db::error::store_error;
use crate::db::primary::{self, ServerId};
use crate::db::{session, statement};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The rows in an outbox's former place, each count capped at 10,000.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromRow)]
pub struct Remains {
    /// Events that are committed and not yet acknowledged.
    #[sqlx(try_from = "i64")]
    pub pending: u64,
    /// Events that have a due time.
    #[sqlx(try_from = "i64")]
    pub scheduled: u64,
    /// Dead letters.
    #[sqlx(try_from = "i64")]
    pub dead_letters: u64,
}

impl Remains {
    /// Reads the `former` place. Nothing remains if the outbox's `current` settings lead there too, as after a change
    /// of password. The connections are closed at once, so that the former database can be dropped.
    ///
    /// # Errors
    /// The kind is `Unprepared` if the former place no longer exists or is closed to this role.
    pub async fn read(budget: &Budget, former: &PgConfig, current: Option<&PgConfig>) -> Result<Self, StoreError> {
        let _connection = budget.reserve().await;

        let count = async |connection: &mut PgConnection| {
            let query = statement::query(AssertSqlSafe(former.schema.sql(include_str!("sql/remains.sql"))));
            let remains: Self = session::fetch_one(connection, query).await?;
            let server = primary::identify(connection).await?.id;
            Ok((remains, server))
        };
        let (remains, former_server) = visit(former, count).await?;

        if let Some(current) = current
            && current.schema == former.schema
            && leads_to(current, former_server).await
        {
            return Ok(Self::default());
        }
        Ok(remains)
    }
}

/// Whether a connection with these settings succeeds, and reaches `server`.
async fn leads_to(config: &PgConfig, server: ServerId) -> bool {
    visit(config, primary::identify).await.is_ok_and(|peer| peer.id == server)
}

/// Runs `call` on a new connection, and closes it.
async fn visit<T>(
    config: &PgConfig,
    call: impl AsyncFnOnce(&mut PgConnection) -> sqlx::Result<T>,
) -> Result<T, StoreError> {
    let visit = async {
        let mut connection = config.connect().await?;
        let result = call(&mut connection).await;
        let _ = connection.close().await; // the result does not depend on a clean close
        result.map_err(|error| store_error("reading the outbox", error))
    };
    with_timeout(TIMEOUT, Box::pin(visit)).await
}
