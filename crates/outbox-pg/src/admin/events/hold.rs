//! Makes the running relays forget the events that a transaction deletes.
//!
//! A relay keeps the events that it has read in memory, however long their destination is down. It drops them when a
//! pause of its route ends. This module holds the relays in such a pause until the transaction ends.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use outbox_core::{Pattern, Routes};
use sqlx::{AssertSqlSafe, Executor as _, FromRow, PgConnection};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

use crate::SchemaName;
use crate::admin::operator::{RouteScope, Selector};
use crate::admin::routes;
use crate::db::statement;

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A relay that may keep deleted events in memory, and send them.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, FromRow)]
#[non_exhaustive]
pub struct UnawareRelay {
    /// The relay's name.
    pub name: String,
    /// The route that it publishes.
    pub route: String,
}

/// What is known about deleted events. Only the routes that could have read one are held.
#[derive(Debug)]
pub(super) struct Deleted<'a> {
    /// Pairs of an aggregate type and an event type. `None` stands for any type.
    types: BTreeSet<(Option<&'a str>, Option<&'a str>)>,
    scope: Option<&'a RouteScope>,
}

impl<'a> Deleted<'a> {
    pub(super) fn of_types(types: impl Iterator<Item = (Option<&'a str>, &'a str)>) -> Self {
        Self { types: types.map(|(aggregate, event)| (aggregate, Some(event))).collect(), scope: None }
    }

    /// Any events that the selector matches.
    pub(super) fn matching(selector: &'a Selector) -> Self {
        let mut types = BTreeSet::new();
        for aggregate in or_any(&selector.aggregate_types) {
            for event in or_any(&selector.event_types) {
                types.insert((aggregate, event));
            }
        }
        Self { types, scope: selector.route.as_ref() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.types.is_empty()
    }

    /// The names of the routes that could take one of the events.
    fn routes<'r>(&self, routes: &'r Routes) -> BTreeSet<&'r str> {
        // Whether a list of patterns matches a type, or `None` if that depends on the unknown type.
        let matches = |patterns: &[Pattern], name: Option<&str>| match patterns {
            [] => Some(true),
            _ => name.map(|name| patterns.iter().any(|pattern| pattern.matches(name))),
        };

        let mut names = BTreeSet::new();
        for &(aggregate, event) in &self.types {
            for (name, filter) in routes.iter() {
                let parts = [matches(&filter.aggregate_type, aggregate), matches(&filter.event_type, event)];
                if !parts.contains(&Some(false)) {
                    names.insert(name);
                }
                if parts == [Some(true); 2] {
                    break;
                }
            }
        }

        // A scope says nothing once the routes have changed.
        match self.scope {
            Some(RouteScope::Route(route)) if route.routes() == routes => names.retain(|name| *name == route.name()),
            Some(RouteScope::Unrouted(known)) if known == routes => names.clear(),
            _ => {}
        }
        names
    }
}

/// Returns the types of a selector's condition. `None` stands for any type.
pub(super) fn or_any(names: &[String]) -> Vec<Option<&str>> {
    if names.is_empty() { vec![None] } else { names.iter().map(|name| Some(name.as_str())).collect() }
}

/// Holds the relays that could have read a deleted event, and waits until each has noticed. Returns those that have
/// not, after `max_wait`.
///
/// A hold is an advisory lock per relay, which the relay looks for whenever it renews its lease. It has therefore
/// noticed once it has renewed after its lock was first taken. `tx` must be in a `READ COMMITTED` transaction, so that
/// it sees those renewals.
pub(super) async fn hold_relays(
    tx: &mut PgConnection,
    schema: &SchemaName,
    deleted: &Deleted<'_>,
    max_wait: Duration,
) -> sqlx::Result<Vec<UnawareRelay>> {
    let sql = schema.sql(include_str!("sql/hold_relays.sql"));
    let deadline = Instant::now() + max_wait;
    let mut held_since = HashMap::new();

    // A relay that joins meanwhile still reads the events, so each round holds the new ones too.
    loop {
        let active = routes::active_routes(tx, schema).await?;
        let names = active.as_ref().map(|routes| Vec::from_iter(deleted.routes(routes)));
        let rows = tx.fetch_all(statement::query(AssertSqlSafe(&*sql)).bind(names)).await?;

        let mut unaware = Vec::new();
        for row in &rows {
            let held = HeldRelay::from_row(row)?;
            let since = *held_since.entry(held.id).or_insert(held.held_at);
            let has_noticed = held.renewed_at.is_some_and(|renewed_at| renewed_at > since);
            if !has_noticed {
                unaware.push(held.relay);
            }
        }

        if unaware.is_empty() || Instant::now() >= deadline {
            return Ok(unaware);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A row of `hold_relays.sql`.
#[derive(FromRow)]
struct HeldRelay {
    id: Uuid,
    #[sqlx(flatten)]
    relay: UnawareRelay,
    renewed_at: Option<i64>,
    held_at: i64,
}

#[cfg(test)]
mod tests {
    use outbox_core::Filter;

    use super::*;

    #[test]
    fn only_routes_that_could_take_a_deleted_event_are_held() {
        let routes = Routes::new([
            ("orders", Filter::default().aggregate_types(["order"]).unwrap()),
            ("alerts", Filter::default().event_types(["*.failed"]).unwrap()),
            ("rest", Filter::default().aggregate_types(["user", "order"]).unwrap()),
        ]);
        let routes = routes.unwrap();
        let held = |selector: Selector| Vec::from_iter(Deleted::matching(&selector).routes(&routes));
        let within = |scope| Selector { route: Some(scope), ..Selector::default() };

        assert_eq!(held(Selector::default()), ["alerts", "orders", "rest"]);
        assert_eq!(held(Selector::default().with_aggregate_type("order")), ["orders"]);
        assert_eq!(held(Selector::default().with_aggregate_type("user")), ["alerts", "rest"]);
        assert_eq!(held(Selector::default().with_event_type("job.failed")), ["alerts", "orders"]);
        assert_eq!(held(within(RouteScope::Route(routes.selection("rest").unwrap()))), ["rest"]);
        assert!(held(within(RouteScope::Unrouted(routes.clone()))).is_empty());
        assert_eq!(held(within(RouteScope::Unrouted(Routes::everything("earlier")))).len(), 3);
    }
}
