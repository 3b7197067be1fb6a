//! Divides a store's connection pool among its routes, each of which reserves some connections and shares the rest.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use outbox_core::Routes;
use parking_lot::Mutex;
use uuid::Uuid;

use crate::db::config::{PgConfig, default_connections, min_connections};
use crate::db::session::{Pool, Sessions};

/// The sources of database sessions for all routes of one store.
#[derive(Debug)]
pub(super) struct RouteSessions {
    pool: Arc<Pool>,
    by_route: Mutex<HashMap<String, RouteResources>>,
    /// Opens the sessions that read the events that match no route.
    unrouted: Arc<Sessions>,
    has_added_shared_connections: AtomicBool,
}

impl RouteSessions {
    pub(super) fn new(pool: &Arc<Pool>) -> Self {
        Self {
            pool: Arc::clone(pool),
            by_route: Mutex::default(),
            unrouted: Sessions::of_reader(pool),
            has_added_shared_connections: AtomicBool::new(false),
        }
    }

    /// Returns a route's resources, creating them on first use.
    pub(super) fn get_or_create(&self, route: &str) -> RouteResources {
        let mut routes = self.by_route.lock();
        if let Some(known) = routes.get(route) {
            return known.clone();
        }

        let new = RouteResources { sessions: Sessions::of_route(&self.pool), standby_id: Uuid::new_v4() };
        routes.insert(route.to_owned(), new.clone());
        new
    }

    pub(super) fn unrouted(&self) -> Arc<Sessions> {
        Arc::clone(&self.unrouted)
    }

    /// Lets all routes share the connections that none of them reserves. The constructor cannot do this, because it
    /// does not know the routes.
    pub(super) fn share_spare_connections_once(&self, config: &PgConfig, routes: &Routes) {
        let was_done = self.has_added_shared_connections.swap(true, Ordering::Relaxed);
        if was_done {
            return;
        }

        let total = config.max_connections.unwrap_or_else(|| default_connections(routes));
        let reserved = min_connections(routes);
        self.pool.add_shared_connections(total.saturating_sub(reserved));
    }
}

/// What the store keeps for one route.
#[derive(Debug, Clone)]
pub(super) struct RouteResources {
    /// Opens the route's sessions, on the connections that it may use.
    pub(super) sessions: Arc<Sessions>,
    /// The ID of this relay's row in `relays` while it is on standby, waiting for relays with different routes to stop.
    pub(super) standby_id: Uuid,
}
