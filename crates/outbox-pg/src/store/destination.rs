//! Keeps a relay from sharing a route with relays that send it to another address. Each address would get only some of
//! the events.
//!
//! A relay stores its address with its lease. Every acquisition compares it with those of the relays that own the
//! route's buckets, under the lock of `config_in_force`. On a difference, the relay stands by until they have stopped,
//! as it does for other routes. A relay that states no address shares the route with any other.
//!
//! The store cannot tell a deliberate change from a stray relay, so either takes over when the owners stop. The
//! exception is standard output. A relay that prints a route which others deliver is most likely somebody's trial, and
//! would take every event as soon as those relays restart. It is therefore *barred* from that route.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use outbox_core::unstable::{LeaseState, STDOUT_ADDRESS, address_difference};
use sqlx::{AssertSqlSafe, PgConnection};

use crate::db::statement;
use crate::store::ownership::{OwnershipSql, ThisRelay};

const BARRED: &str = "a relay that prints events does not take over until it is restarted";

/// Why a relay must leave a route to others.
#[derive(Debug, Clone)]
pub(super) struct OtherDestination {
    /// Names both addresses.
    pub(super) difference: String,
    /// The relay keeps standing by after the others have stopped.
    pub(super) is_barred: bool,
}

/// Returns why this relay must not take buckets of `route`. The transaction must have locked `config_in_force`.
pub(super) async fn find_conflict(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    route: &str,
) -> sqlx::Result<Option<OtherDestination>> {
    let Some(own) = relay.reports.address(route) else { return Ok(None) };
    if let Some(conflict) = relay.barred_routes.lock().get(route).cloned() {
        return Ok(Some(conflict));
    }

    let states: Vec<String> =
        statement::query_scalar(AssertSqlSafe(&*sql.owner_states)).bind(route).fetch_all(connection).await?;
    let mut addresses = states.iter().filter_map(|state| LeaseState::from_json(state).address);
    let Some(active) = addresses.find(|address| *address != own) else { return Ok(None) };

    let difference = address_difference(route, &own, &active);
    if own != STDOUT_ADDRESS {
        return Ok(Some(OtherDestination { difference, is_barred: false }));
    }

    let conflict = OtherDestination { difference: format!("{difference}; {BARRED}"), is_barred: true };
    relay.barred_routes.lock().insert(route.to_owned(), conflict.clone());
    Ok(Some(conflict))
}

/// The routes that a relay would print, and has seen other relays deliver. Clones share them.
#[doc(hidden)]
#[derive(Debug, Clone, Default)]
pub struct BarredRoutes(Arc<Mutex<HashMap<String, OtherDestination>>>);

impl BarredRoutes {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, OtherDestination>> {
        // Each update is one insertion, so poisoning can be ignored.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
