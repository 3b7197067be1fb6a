//! Several routes over one store: which event goes where, one task for each, one end for all.

use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Errors, Publisher, Routes, Store, Wakeup};
use tokio::sync::{Semaphore, watch};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;

use super::promoter::{self, Promoter};
use super::rest::{self, Rest};
use super::tasks::{Turns, panic_text};
use super::unrouted::Watcher;
use super::{Route, RunError};
use crate::health::Unrouted;
use crate::observer::{self, Observer};
use crate::{ConfigError, RouteConfig, RouteHealth};

/// Several routes over one store, ready to run. An event goes to the first route whose filter matches it, and to no
/// other; what no route takes stays in the outbox and is told of.
///
/// Each route has a reader, a window, a breaker and an ownership of its own, so that a destination that is away, slow
/// or misconfigured costs the other routes nothing.
///
/// ```
/// use std::sync::Arc;
///
/// use outbox_relay::{Filter, Relay, RouteConfig};
/// # use outbox_testkit::memory::{MemoryPublisher, MemoryStore};
/// # #[derive(Debug, Clone, Copy)]
/// # struct Event(&'static str);
/// # tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build()?.block_on(async {
/// # let (store, orders, rest) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()), Arc::new(MemoryPublisher::new()));
/// # let event = |kind: &str| outbox_core::NewEvent::new(kind, "1", "changed", outbox_core::Payload::raw_json("{}"));
/// # store.insert(&event("order"));
/// # store.insert(&event("cart"));
/// # let (to_orders, to_rest) = (Arc::clone(&orders), Arc::clone(&rest));
/// # let watched = store.clone();
/// # let shutdown = async move {
/// #     watched.wait_until(|view| view.pending() == 0).await;
/// # };
/// // `store` is an Arc<PgStore>; `to_orders` and `to_rest` are publishers, and `shutdown` is any future.
/// # let store = Arc::new(store);
/// let only_orders = Filter::default().aggregate_types(["order"])?;
/// let relay = Relay::builder(store)
///     .route(RouteConfig::new("orders").with_filter(only_orders), to_orders)
///     .route(RouteConfig::new("rest"), to_rest)
///     .build()?;
/// relay.run(shutdown).await?;
/// # let kinds = |publisher: &MemoryPublisher| publisher.view(|view| view.delivered()[0].aggregate_type.clone());
/// # assert_eq!((kinds(&orders), kinds(&rest)), ("order".to_owned(), "cart".to_owned()));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// # })?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Debug)]
pub struct Relay {
    routes: Vec<Route>,
    health: RelayHealth,
    /// `None` where no event is left over.
    watcher: Option<Watcher>,
    promoter: Promoter,
}

/// What is wrong with one of the routes, or with all of them together.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteError {
    /// The route in the order in which they were added, counted from 0; `None` when it is their list.
    pub route: Option<usize>,
    /// What is wrong.
    pub error: ConfigError,
}

impl fmt::Display for RouteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.route {
            Some(route) => write!(f, "route[{route}].{}", self.error),
            None => write!(f, "route: {}", self.error.problem),
        }
    }
}

impl std::error::Error for RouteError {}

/// The routes of a relay, one after another.
#[derive(Debug)]
pub struct RelayBuilder {
    store: Arc<dyn Store>,
    routes: Vec<Added>,
    promoted_every: Duration,
}

#[derive(Debug)]
struct Added {
    config: RouteConfig,
    publisher: Arc<dyn Publisher>,
    wakeup: Option<Box<dyn Wakeup>>,
}

impl RelayBuilder {
    /// Adds a route behind those that are there.
    #[must_use]
    pub fn route(mut self, config: RouteConfig, publisher: Arc<dyn Publisher>) -> Self {
        self.routes.push(Added { config, publisher, wakeup: None });
        self
    }

    /// The same with another wake-up than polling.
    #[must_use]
    pub fn route_with_wakeup(
        mut self,
        config: RouteConfig,
        publisher: Arc<dyn Publisher>,
        wakeup: Box<dyn Wakeup>,
    ) -> Self {
        self.routes.push(Added { config, publisher, wakeup: Some(wakeup) });
        self
    }

    /// Chooses how often it is looked for scheduled events that are due, whatever the number of routes. Default 2 s.
    #[must_use]
    pub const fn promoting_every(mut self, interval: Duration) -> Self {
        self.promoted_every = interval;
        self
    }

    /// Puts the relay together. Nothing is connected yet.
    ///
    /// # Errors
    /// Everything that is wrong with the routes, each by itself and all together.
    pub fn build(self) -> Result<Relay, Errors<RouteError>> {
        let configs: Vec<&RouteConfig> = self.routes.iter().map(|added| &added.config).collect();
        let routes = check(&configs)?;
        let turns: Turns = Arc::new(Semaphore::new(1));
        let (mut ready, mut names) = (Vec::new(), routes.iter());
        for Added { config, publisher, wakeup } in self.routes {
            let Some(selection) = names.next().and_then(|(name, _)| routes.selection(name)) else { break };
            let route = Route::selected(config, selection, Arc::clone(&self.store), publisher).with_turns(&turns);
            ready.push(match wakeup {
                Some(wakeup) => route.with_wakeup(wakeup),
                None => route,
            });
        }
        let owners = || ready.iter().map(|route| route.reporter.subscribe()).collect();
        let first = routes.iter().next().map_or("", |(name, _)| name);
        let promoter = Promoter::new(Arc::clone(&self.store), self.promoted_every, first, owners());
        let watcher = (!routes.match_all()).then(|| Watcher::new(self.store, routes.clone(), owners()));
        let unrouted = watcher.as_ref().map(Watcher::subscribe);
        let health = RelayHealth { routes: ready.iter().map(Route::health).collect(), unrouted };
        Ok(Relay { routes: ready, health, watcher, promoter })
    }
}

/// The routes of these configs in their order, and everything that is wrong with them.
pub(crate) fn check(configs: &[&RouteConfig]) -> Result<Routes, Vec<RouteError>> {
    let mut errors = Vec::new();
    for (place, config) in configs.iter().enumerate() {
        let wrong = |error| RouteError { route: Some(place), error };
        errors.extend(config.validate().err().into_iter().flatten().map(wrong));
    }
    let routes = Routes::new(configs.iter().map(|config| (&config.name, config.filter.clone())));
    for error in routes.as_ref().err().into_iter().flatten() {
        let field = if matches!(error, outbox_core::InvalidRoutes::Name { .. }) { "name" } else { "match" };
        errors.push(RouteError { route: error.route(), error: ConfigError::new(field, error.to_string()) });
    }
    match routes {
        Ok(routes) if errors.is_empty() => Ok(routes),
        _ => Err(errors),
    }
}

impl Relay {
    /// Begins with a store and no route.
    #[must_use]
    pub fn builder(store: Arc<dyn Store>) -> RelayBuilder {
        RelayBuilder { store, routes: Vec::new(), promoted_every: promoter::INTERVAL }
    }

    /// A handle on the status of all routes.
    #[must_use]
    pub fn health(&self) -> RelayHealth {
        self.health.clone()
    }

    /// Begins to tell what becomes of each event, of all routes. Each call makes another observer, which hears all.
    #[must_use]
    pub fn observe(&mut self) -> Observer {
        let (told, observer) = observer::observer();
        for route in &mut self.routes {
            route.reporter.observers.add(told.clone());
        }
        observer
    }

    /// Runs all routes, each in a task of its own, until `shutdown` comes to its end and then each route to its own, as
    /// [`Route::run`] says. When one of them dies the others are asked to stop, and it is reported when they have.
    ///
    /// `shutdown` is any future: a signal, `cancelled_owned()` of a `CancellationToken`, or
    /// [`pending`](std::future::pending) for a relay that is never asked to stop.
    ///
    /// # Errors
    /// [`RunError`] of the first route that died.
    ///
    /// # Cancel safety
    /// As [`Route::run`]: dropping the future stops all routes at once.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<(), RunError> {
        super::until(shutdown, |stop| self.run_until(stop)).await
    }

    /// Publishes everything that is committed now, and ends: for tests, and for relays that a timer starts.
    ///
    /// What was committed before the call is published when it returns [`Rest::Idle`], scheduled events that were due
    /// then among it, and so is what was enqueued while an event of this run was handled. It leaves behind:
    /// - events that wait for their time: retries after a failure, and scheduled ones;
    /// - events that wait for a person: dead letters, blocked aggregates, what no route takes;
    /// - later events of an aggregate whose first one waits.
    ///
    /// A destination that is away, or a topic that is paused, does not end the run: it waits as [`Relay::run`] does, and so it
    /// does for the database. While new events keep coming it is not idle, and goes on with them. Bound it by `shutdown`; it
    /// then answers [`Rest::Stopped`].
    ///
    /// Beside other relays of the same routes it publishes its share, and answers [`Rest::Shared`]. It first waits for one and a
    /// half times [`RouteConfig::lease`], since a relay that was killed looks the same until its lease ends.
    ///
    /// # Errors
    /// As [`Relay::run`].
    ///
    /// # Cancel safety
    /// As [`Relay::run`].
    pub async fn run_until_idle(self, shutdown: impl Future<Output = ()>) -> Result<Rest, RunError> {
        super::until(shutdown, |stop| self.idle_until(stop)).await
    }

    async fn idle_until(mut self, shutdown: CancellationToken) -> Result<Rest, RunError> {
        self.promoter.promote_due(&shutdown).await;
        let (parts, watch) = rest::parts(self.routes.len());
        for (route, part) in self.routes.iter_mut().zip(parts) {
            route.rest = Some(part);
        }
        let stop = shutdown.child_token();
        let mut running = Box::pin(self.run_until(stop.clone()));
        let rest = tokio::select! {
            ended = &mut running => return ended.map(|()| Rest::Stopped),
            rest = watch.idle() => rest,
        };
        stop.cancel();
        running.await?;
        Ok(rest)
    }

    /// Cancels `stop` when a route has died, and, for what runs beside the routes, when all have ended.
    async fn run_until(self, stop: CancellationToken) -> Result<(), RunError> {
        let (mut running, mut names) = (JoinSet::new(), HashMap::<Id, String>::new());
        for route in self.routes {
            let name = route.config.name.clone();
            names.insert(running.spawn(route.run_until(stop.clone())).id(), name);
        }
        let mut beside = JoinSet::new();
        names.insert(beside.spawn(self.promoter.run(stop.clone())).id(), "(scheduled)".to_owned());
        if let Some(watcher) = self.watcher {
            names.insert(beside.spawn(watcher.run(stop.clone())).id(), "(unrouted)".to_owned());
        }
        let mut died = None;
        loop {
            let problem = tokio::select! {
                ended = running.join_next_with_id() => match ended {
                    None => break,
                    Some(Ok((_, Ok(())))) => None,
                    Some(Ok((_, Err(error)))) => Some(error),
                    Some(Err(error)) => Some(ended_by(names.get(&error.id()).cloned(), error)),
                },
                Some(ended) = beside.join_next() => {
                    ended.err().map(|error| ended_by(names.get(&error.id()).cloned(), error))
                }
            };
            if let Some(error) = problem {
                tracing::error!(error = %error, "a core task failed; shutting down");
                died.get_or_insert(error);
                stop.cancel();
            }
        }
        stop.cancel();
        while beside.join_next().await.is_some() {}
        died.map_or(Ok(()), Err)
    }
}

fn ended_by(route: Option<String>, error: JoinError) -> RunError {
    let reason = match error.try_into_panic() {
        Ok(panic) => format!("it panicked: {}", panic_text(&*panic)),
        Err(error) => format!("it was cancelled from outside: {error}"),
    };
    RunError { route: route.unwrap_or_default(), reason }
}

/// A handle on the status of all routes; cheap to clone and to ask, never touches the database.
#[derive(Debug, Clone)]
pub struct RelayHealth {
    routes: Vec<RouteHealth>,
    unrouted: Option<watch::Receiver<Option<Unrouted>>>,
}

impl RelayHealth {
    /// The routes, in their order.
    #[must_use]
    pub fn routes(&self) -> &[RouteHealth] {
        &self.routes
    }

    /// The first event that was found and that no route takes. It is looked for as long as this relay owns one of its
    /// routes, and may be a few seconds old.
    #[must_use]
    pub fn unrouted(&self) -> Option<Unrouted> {
        self.unrouted.as_ref()?.borrow().clone()
    }
}
