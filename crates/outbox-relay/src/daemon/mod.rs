//! The `run` command: wires the store, publishers, engine and HTTP server, and supervises them.

mod signals;
mod traces;

use std::sync::Arc;
use std::time::Duration;

use outbox_pg::{Doorbell, PgConfig, PgStore, Retention, Sampler};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use self::traces::Tracer;
use crate::brokers;
use crate::failure::{Failure, with_causes};
use crate::http::{self, Probes};
use crate::settings::{Problem, Settings, Wakeup};
use crate::{Relay, RouteError};

/// Time allowed for closing database connections, which hold no uncommitted work.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until a signal. The database and brokers may be unavailable at startup.
pub(crate) async fn run(settings: Settings) -> Result<(), Failure> {
    let shutdown = CancellationToken::new();
    signals::watch(shutdown.clone())
        .map_err(|error| Failure::Failed(format!("cannot install signal handlers: {}", with_causes(&error))))?;
    let settings = Arc::new(settings);
    let listener = match settings.admin.listen {
        Some(address) => Some(http::bind(address).await?),
        None => None,
    };
    let missing = |key: &str| Failure::Config(vec![Problem::new(key, "is missing")]);
    let pg = settings.database.pg.as_ref().ok_or_else(|| missing("database.url"))?;
    let store = PgStore::new(pg, settings.name.as_str()).map_err(|error| Failure::failed(&error))?;
    let store = settings
        .routes
        .iter()
        .fold(store, |store, route| store.with_destination(&route.config.name, &route.broker.destination()));
    let store = Arc::new(if settings.history.is_some() { store.with_history() } else { store });
    let retention = retention(&settings, pg)?;
    let doorbell = match settings.wakeup {
        Wakeup::Doorbell { fallback } => Some(Doorbell::new(pg, fallback).map_err(|error| Failure::failed(&error))?),
        Wakeup::Poll => None,
    };
    let mut relay = Relay::builder(Arc::<PgStore>::clone(&store));
    let interval = match settings.wakeup {
        Wakeup::Doorbell { fallback } => Some(fallback),
        Wakeup::Poll => settings.routes.first().map(|route| route.config.poll_interval),
    };
    if let Some(interval) = interval {
        relay = relay.promoting_every(interval);
    }
    let traces = Tracer::start(settings.traces.as_ref())?;
    for (route, publisher) in settings.routes.iter().zip(brokers::connect(&settings.routes)?) {
        let publisher = traces.wrap(publisher, route);
        relay = match &doorbell {
            Some(doorbell) => relay.route_with_wakeup(route.config.clone(), publisher, doorbell.wakeup()),
            None => relay.route(route.config.clone(), publisher),
        };
    }
    let wrong = |error: RouteError| {
        let key =
            error.route.map_or_else(|| "route".to_owned(), |route| format!("route[{route}].{}", error.error.field));
        Problem::new(key, error.error.problem)
    };
    let relay = relay.build().map_err(|errors| Failure::Config(errors.into_iter().map(wrong).collect()))?;
    let sampler = Sampler::new(pg).map_err(|error| Failure::failed(&error))?;
    let probes = Probes {
        relay: relay.health(),
        shutdown: shutdown.clone(),
        doorbell: doorbell.as_ref().map(Doorbell::health),
        figures: sampler.latest(),
        retention: retention.as_ref().map(Retention::health),
    };
    let (name, version) = (&settings.name, env!("CARGO_PKG_VERSION"));
    let listen = listener.as_ref().and_then(|listener| listener.local_addr().ok());
    let listen = listen.map_or_else(|| "off".to_owned(), |address| address.to_string());
    let names: Vec<&str> = settings.routes.iter().map(|route| route.config.name.as_str()).collect();
    tracing::info!(routes = names.join(", "), relay = name, version, admin = listen, "starting the relay");
    for warning in crate::settings::warnings::of_routes(&settings.routes) {
        tracing::warn!("{warning}");
    }

    // Dropping the set ends these tasks and closes their connections.
    let mut background = JoinSet::new();
    if let Some(doorbell) = doorbell {
        background.spawn(supervised(doorbell.run(), "the doorbell panicked; idle routes poll until a restart"));
    }
    if listener.is_some() {
        background
            .spawn(supervised(sampler.run(), "the sampler panicked; database gauges are missing until a restart"));
    }
    if let Some(retention) = retention {
        background
            .spawn(supervised(retention.run(), "retention panicked; nothing is purged or partitioned until a restart"));
    }
    let mut running = tokio::spawn(relay.run(shutdown.clone().cancelled_owned()));
    let server = async {
        match listener {
            Some(listener) => tokio::spawn(http::serve(listener, probes, Arc::clone(&settings))).await,
            None => std::future::pending().await,
        }
    };
    let ended = tokio::select! {
        ended = &mut running => ended,
        probes = server => {
            let why = match probes {
                Ok(Ok(())) => "it ended".to_owned(),
                Ok(Err(error)) => with_causes(&error),
                Err(panicked) => with_causes(&panicked),
            };
            tracing::error!(error = why, "admin server failed; shutting down");
            shutdown.cancel();
            if let Ok(Err(error)) = running.await {
                tracing::error!(error = %error, "route failed during shutdown");
            }
            return Err(Failure::Failed(format!("admin server failed: {why}")));
        }
    };
    let (closed, ()) = tokio::join!(tokio::time::timeout(CLOSE_TIMEOUT, store.close()), traces.finish());
    if closed.is_err() {
        tracing::warn!("database connections did not close within {CLOSE_TIMEOUT:?}");
    }
    match ended {
        Ok(Ok(())) => {
            tracing::info!("the relay has stopped");
            Ok(())
        }
        Ok(Err(error)) => Err(Failure::failed(&error)),
        Err(panicked) => Err(Failure::Failed(format!("the relay panicked: {panicked}"))),
    }
}

/// Runs a task that delivery can do without. A panic is logged with its consequence and affects no other task.
async fn supervised(task: impl Future<Output: Send + 'static> + Send + 'static, consequence: &'static str) {
    if let Err(panic) = AbortOnDropHandle::new(tokio::spawn(task)).await {
        tracing::error!(error = with_causes(&panic), "{consequence}");
    }
}

/// The retention job, or `None` if nothing expires.
fn retention(settings: &Settings, pg: &PgConfig) -> Result<Option<Retention>, Failure> {
    if settings.history.is_none() && settings.dead_letters.is_none() {
        return Ok(None);
    }
    let mut retention = Retention::new(pg).map_err(|error| Failure::failed(&error))?;
    if let Some(history) = settings.history {
        retention = retention.with_history(history.keep, history.partition);
    }
    if let Some(keep) = settings.dead_letters {
        retention = retention.with_dead_letters(keep);
    }
    Ok(Some(retention))
}

#[cfg(test)]
mod tests {
    #[tokio::test]
    async fn every_background_panic_is_logged() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let _guard =
            tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(log.reopen().unwrap()).finish());
        let tasks = ["first", "second"].map(|name| super::supervised(async { panic!("a defect") }, name));
        tokio::task::JoinSet::from_iter(tasks).join_all().await;
        let log = std::fs::read_to_string(log).unwrap();
        assert!(log.contains("first") && log.contains("second"), "{log}");
    }
}
