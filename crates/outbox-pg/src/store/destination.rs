//! Keeps a relay from sharing a route with relays that send it to another address. Each address would get only some of
//! the events.
//!
//! A relay stores its address with its lease. Every acquisition compares it with those of the relays that own the
//! route's buckets, under the lock of `config_in_force`. On a difference, the relay stands by until they have stopped,
//! as it does for other routes. A relay that states no address shares the route with any other that does not print.
//!
//! The store cannot tell a deliberate change from a stray relay, so either takes over when the owners stop. The
//! exception is a relay that prints, to `stdout:` or into a `memory:` channel, which is most likely a trial:
//!
//! - A route counts as delivered once a relay without `stdout:` has joined it. When the routes change, so does each
//!   route that may receive its events. A relay with `stdout:` never takes a delivered route.
//! - `memory:` delivers a route too, so it is barred by a second entry, which only relays that do not print record.
//! - Any other relay ends the leases of printing relays instead of standing by for them.
//!
//! A route with a `destination_id` has that as its address, and so does not count as printing.

use std::collections::BTreeSet;

use outbox_core::unstable::{LeaseState, STDOUT_ADDRESS, address_difference, is_in_process};
use outbox_core::{Routes, Selection};
use sqlx::postgres::PgRow;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection, Row as _};
use uuid::Uuid;

use crate::SchemaName;
use crate::db::statement;
use crate::store::ownership::OwnershipSql;
use crate::store::route_overlap::{ListedRoute, may_share_events};

/// Follows a route's name in a second entry of `delivered_routes` once its events have left a relay's process.
const EXTERNAL: &str = " (external)";

/// Where an outbox's routes go, and have gone.
#[derive(Debug, Default)]
pub struct Destinations {
    /// `None` if no routes are active, or they cannot be parsed.
    active_routes: Option<Routes>,
    /// The column `delivered_routes`.
    delivered: BTreeSet<String>,
    owners: Vec<Owner>,
}

impl Destinations {
    /// Reads the destinations of the relays that are running.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn read(connection: &mut PgConnection, schema: &SchemaName) -> sqlx::Result<Self> {
        let includes_expired = false;
        Self::fetch(connection, &schema.sql(include_str!("sql/destinations.sql")), includes_expired).await
    }

    /// Reads them for an acquisition, which must have locked `config_in_force`.
    pub(super) async fn read_locked(connection: &mut PgConnection, sql: &OwnershipSql) -> sqlx::Result<Self> {
        // An expired lease can be renewed until it is deleted.
        let includes_expired = true;
        Self::fetch(connection, &sql.destinations, includes_expired).await
    }

    async fn fetch(connection: &mut PgConnection, sql: &str, includes_expired: bool) -> sqlx::Result<Self> {
        let rows = statement::query(AssertSqlSafe(sql)).bind(includes_expired).fetch_all(connection).await?;
        let Some(config) = rows.first() else { return Ok(Self::default()) };
        let routes: Option<&str> = config.try_get("routes")?;
        let delivered: Vec<String> = config.try_get("delivered_routes")?;

        let mut owners = Vec::new();
        for row in &rows {
            owners.extend(Owner::decode(row)?);
        }

        let active_routes = routes.and_then(|json| serde_json::from_str(json).ok());
        Ok(Self { active_routes, delivered: delivered.into_iter().collect(), owners })
    }

    /// Returns why a relay with this `address` must not take the route, however long it waits.
    #[must_use]
    pub fn why_barred(&self, selection: &Selection, address: Option<&str>) -> Option<String> {
        let route = selection.name();
        let own = address?;
        let entry = if own == STDOUT_ADDRESS { route.to_owned() } else { format!("{route}{EXTERNAL}") };
        if !is_in_process(own) || !self.delivered_with(selection.routes()).contains(&entry) {
            return None;
        }

        Some(format!(
            "`{route}` goes to `{}`, but its events have had another destination; to send them there and delete \
             them, give the route a `destination_id`",
            own.trim_end()
        ))
    }

    /// Returns how `address` differs from that of the route's owners, for which the relay must then wait.
    #[must_use]
    pub fn difference(&self, route: &str, address: Option<&str>) -> Option<String> {
        let own = address?;
        let owners = self.owners.iter().filter(|owner| owner.route == route && (is_in_process(own) || !owner.prints()));
        let active = owners.filter_map(|owner| owner.address.as_deref()).find(|active| *active != own)?;
        Some(address_difference(route, own, active))
    }

    /// Ends the leases that keep a relay from taking `route`, if all of them print and that relay does not.
    /// `fingerprint` is that of its routes.
    pub(super) async fn evict_printers(
        &self,
        connection: &mut PgConnection,
        sql: &OwnershipSql,
        route: &str,
        address: Option<&str>,
        fingerprint: &str,
    ) -> sqlx::Result<()> {
        let rivals: Vec<&Owner> =
            self.owners.iter().filter(|owner| owner.route == route || owner.fingerprint != fingerprint).collect();
        if prints(address) || !rivals.iter().all(|owner| owner.prints()) {
            return Ok(());
        }

        for owner in rivals {
            tracing::warn!(route = owner.route, "ending the lease of a relay that prints events");
            let release = statement::query(AssertSqlSafe(&*sql.release_route)).bind(&owner.route).bind(owner.id);
            connection.execute(release).await?;
        }
        Ok(())
    }

    /// Stores the delivered routes after an acquisition that lets a relay with this `address` take the route.
    pub(super) async fn record_admission(
        &self,
        connection: &mut PgConnection,
        sql: &OwnershipSql,
        selection: &Selection,
        address: Option<&str>,
    ) -> sqlx::Result<()> {
        let mut delivered = self.delivered_with(selection.routes());
        if address != Some(STDOUT_ADDRESS) {
            delivered.insert(selection.name().to_owned());
        }
        if !prints(address) {
            delivered.insert(format!("{}{EXTERNAL}", selection.name()));
        }

        if delivered != self.delivered {
            let query = statement::query(AssertSqlSafe(&*sql.set_delivered)).bind(Vec::from_iter(delivered));
            connection.execute(query).await?;
        }
        Ok(())
    }

    /// Returns the routes that are delivered once the `new` ones are active.
    fn delivered_with(&self, new: &Routes) -> BTreeSet<String> {
        let Some(old) = self.active_routes.as_ref().filter(|old| *old != new) else { return self.delivered.clone() };

        let mut after = self.delivered.clone();
        for entry in &self.delivered {
            let (route, suffix) = entry.strip_suffix(EXTERNAL).map_or((entry.as_str(), ""), |route| (route, EXTERNAL));
            for (name, _) in new.iter() {
                if may_share_events(ListedRoute { list: old, name: route }, ListedRoute { list: new, name }, None) {
                    after.insert(format!("{name}{suffix}"));
                }
            }
        }
        after
    }
}

/// A relay that owns buckets of one route.
#[derive(Debug)]
struct Owner {
    id: Uuid,
    route: String,
    fingerprint: String,
    address: Option<String>,
}

impl Owner {
    /// Decodes a row of `destinations.sql`, which may have no owner.
    fn decode(row: &PgRow) -> sqlx::Result<Option<Self>> {
        let Some(id) = row.try_get::<Option<Uuid>, _>("id")? else { return Ok(None) };
        let state: Option<&str> = row.try_get("state")?;
        let address = LeaseState::from_json(state.unwrap_or_default()).address;

        let route = row.try_get("route")?;
        let fingerprint = row.try_get("config_fingerprint")?;
        Ok(Some(Self { id, route, fingerprint, address }))
    }

    fn prints(&self) -> bool {
        prints(self.address.as_deref())
    }
}

fn prints(address: Option<&str>) -> bool {
    address.is_some_and(is_in_process)
}
