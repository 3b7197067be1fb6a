//! Decides which list of routes is active. Only relays with that list may own buckets, and so deliver events.
//!
//! An event's route depends on the whole ordered list of routes, so relays with different lists could publish the same
//! event. The one row of `config_in_force` therefore stores the active list and its fingerprint, a hash. The
//! fingerprint also covers the queues of the routes' destinations, if they have any.
//!
//! Every acquisition of buckets calls [`lock`], which locks that row. [`activate`] replaces the list only if no
//! relay with a different list owns a bucket. A standby relay also has a row in `relays` so that operators can see it.
//! It owns no buckets and has no share of them.

use outbox_core::{Routes, StoreError, StoreErrorKind};
use sqlx::postgres::PgConnection;
use sqlx::{AssertSqlSafe, Executor as _, FromRow};

use crate::db::session::CallError;
use crate::db::statement;
use crate::queues::Queues;
use crate::store::ownership::OwnershipSql;
use crate::store::pause_transfer::{self, StoredPauses};

/// Activates `routes`, for which `config` was locked, unless a relay with different routes owns a bucket.
pub(super) async fn activate(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    routes: &Routes,
    config: LockedConfig,
) -> Result<ActiveConfig, CallError> {
    // Check for other owners even if this relay's routes are already the active ones: `config_in_force` may have been
    // changed while relays with different routes still own buckets.
    let has_other_owners: bool = statement::query_scalar(AssertSqlSafe(&*sql.other_config_active))
        .bind(&config.our_fingerprint)
        .fetch_one(&mut *connection)
        .await?;
    if has_other_owners {
        if let Some(queues) = queues {
            queues.stand_by(connection).await?;
        }
        return Ok(ActiveConfig::Others(config.into_conflict()));
    }

    // While the routes must still fill or wait for a queue of an earlier configuration, the stored fingerprint gets a
    // suffix. An older relay with the same routes has the same fingerprint, and must not find it active meanwhile.
    let to_store = match queues {
        Some(queues) => queues.activate(connection, &config.our_fingerprint).await?,
        None => config.our_fingerprint.clone(),
    };

    if config.active_fingerprint.as_ref() != Some(&to_store) {
        let routes_json = serde_json::to_string(routes).map_err(serialization_failed)?;
        let pauses = config.pauses_after_change(routes).map_err(serialization_failed)?;
        let query =
            statement::query(AssertSqlSafe(&*sql.activate_config)).bind(&to_store).bind(&routes_json).bind(pauses);
        connection.execute(query).await?;
    }

    let paused_routes = config.paused_routes();
    Ok(ActiveConfig::Ours { fingerprint: config.our_fingerprint, paused_routes })
}

/// The result of trying to activate this relay's route configuration.
pub(super) enum ActiveConfig {
    /// This relay's routes are active. They stay active until the transaction ends, and afterwards as long as a relay
    /// with these routes owns a bucket.
    Ours { fingerprint: String, paused_routes: StoredPauses },
    /// Relays with different routes still own buckets.
    Others(Conflict),
}

/// What a relay knows while it waits for relays with different routes.
pub(super) struct Conflict {
    /// The active routes, or `None` if they cannot be parsed.
    pub(super) active_routes: Option<Routes>,
    /// The fingerprint of this relay's routes.
    pub(super) our_fingerprint: String,
    pub(super) paused_routes: StoredPauses,
}

/// Locks and reads the row of `config_in_force`, and creates it if the table has been emptied. The same statement
/// computes the fingerprint of this relay's routes and queues.
pub(super) async fn lock(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    queues: Option<&Queues>,
    routes: &Routes,
) -> Result<LockedConfig, CallError> {
    let routes_json = serde_json::to_string(routes).map_err(serialization_failed)?;
    let queues_text = queues.map(Queues::fingerprint_input).unwrap_or_default();
    let ours = format!("{routes_json}{queues_text}");

    let config: Option<LockedConfig> =
        statement::query_as(AssertSqlSafe(&*sql.lock_config)).bind(&ours).fetch_optional(&mut *connection).await?;
    if let Some(config) = config {
        return Ok(config);
    }

    connection.execute(statement::query(AssertSqlSafe(&*sql.create_config))).await?;
    Ok(statement::query_as(AssertSqlSafe(&*sql.lock_config)).bind(&ours).fetch_one(connection).await?)
}

/// The row of `lock_config.sql`.
#[derive(FromRow)]
pub(super) struct LockedConfig {
    active_fingerprint: Option<String>,
    active_routes_json: Option<String>,
    pub(super) our_fingerprint: String,
    pauses_json: String,
}

impl LockedConfig {
    /// Returns `None` if no routes are active, or they cannot be parsed.
    fn active_routes(&self) -> Option<Routes> {
        serde_json::from_str(self.active_routes_json.as_deref()?).ok()
    }

    pub(super) fn paused_routes(&self) -> StoredPauses {
        serde_json::from_str(&self.pauses_json).unwrap_or_default()
    }

    fn into_conflict(self) -> Conflict {
        Conflict {
            active_routes: self.active_routes(),
            paused_routes: self.paused_routes(),
            our_fingerprint: self.our_fingerprint,
        }
    }

    /// Returns the JSON of the pauses after a change to the `new` routes. A new route that takes events of a paused one
    /// is paused too. Returns `None` if the old routes are unknown, and the stored pauses then stay as they are.
    fn pauses_after_change(&self, new: &Routes) -> Result<Option<String>, serde_json::Error> {
        let Some(old) = self.active_routes() else { return Ok(None) };

        let mut pauses: StoredPauses = serde_json::from_str(&self.pauses_json)?;
        for route in pause_transfer::transfer(&mut pauses, &old, new) {
            tracing::warn!(
                route,
                "the route takes events of a paused route, so it is paused until an operator resumes it"
            );
        }

        serde_json::to_string(&pauses).map(Some)
    }
}

fn serialization_failed(error: serde_json::Error) -> StoreError {
    StoreError::new(StoreErrorKind::Failed, error.to_string())
}
