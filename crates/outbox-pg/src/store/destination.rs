//! Keeps a relay from sharing a route with relays that send it to another address. Each address would get only some of
//! the events.
//!
//! A relay stores its address with its lease. Every acquisition compares it with those of the relays that own the
//! route's buckets, under the lock of `config_in_force`. On a difference, the relay stands by until they have stopped,
//! as it does for other routes. A relay that states no address shares the route with any other that does
//! not print.
//!
//! The store cannot tell a deliberate change from a stray relay, so either takes over when the owners stop. The
//! exception is standard output. A relay that prints a route which others deliver is most likely somebody's trial, and
//! would take every event as soon as those relays restart. It is therefore *barred* from that route.

use outbox_core::unstable::{LeaseState, STDOUT_ADDRESS, address_difference};
use sqlx::{AssertSqlSafe, PgConnection};

use crate::db::statement;
use crate::store::ownership::{OwnershipSql, ThisRelay};

const BARRED: &str = "a relay that prints events does not take over until it is restarted";

/// Returns why this relay must not take buckets of `route`. The transaction must have locked `config_in_force`.
pub(super) async fn find_conflict(
    connection: &mut PgConnection,
    sql: &OwnershipSql,
    relay: ThisRelay<'_>,
    route: &str,
) -> sqlx::Result<Option<String>> {
    let Some(own) = relay.reports.address(route) else { return Ok(None) };
    if let Some(conflict) = relay.barred_routes.reason(route) {
        return Ok(Some(conflict));
    }

    let states: Vec<String> =
        statement::query_scalar(AssertSqlSafe(&*sql.owner_states)).bind(route).fetch_all(connection).await?;
    let description = relay.reports.description(route);
    let mut others = states.iter().filter_map(|state| other_destination(&own, &description, state));
    let Some(active) = others.next() else { return Ok(None) };

    let difference = address_difference(route, &own, &active);
    if own != STDOUT_ADDRESS {
        return Ok(Some(difference));
    }

    let conflict = format!("{difference}; {BARRED}");
    relay.barred_routes.add(route, &conflict);
    Ok(Some(conflict))
}

/// Returns where the owner with this stored `state` sends the route, if that differs from this relay's `address`.
fn other_destination(address: &str, description: &str, state: &str) -> Option<String> {
    let LeaseState { address: stated, report, .. } = LeaseState::from_json(state);
    if let Some(stated) = stated {
        return (stated != address).then_some(stated);
    }

    // Descriptions of one broker can differ, but that of standard output cannot.
    let described = report?.destination;
    let is_other = address == STDOUT_ADDRESS && !described.is_empty() && described != description;
    is_other.then_some(described)
}
