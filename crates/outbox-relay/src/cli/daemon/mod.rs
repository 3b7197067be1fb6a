//! The `run` command: builds the relay from the settings, and runs it beside the admin server until a signal arrives.
//!
//! The admin server serves the probes, the metrics, the API and the console. If it fails, the relay is shut down too.
//!
//! A configuration has one outbox, a fixed list of them, or tenants. [`AnyRelay`] hides which of the library's relays
//! serves them.

pub(crate) mod console;
mod drain;
mod interruption;
mod listener;
mod outboxes;
mod server;
mod signals;
mod traces;
pub(crate) mod until_idle;

use std::io;

use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

use self::server::Server;
use self::traces::Tracer;
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::brokers::{self, Transforms};
use crate::cli::settings::{InvalidInput, Outbox, OutboxKind, Settings, TenantDiscovery, WakeupMode, for_admin};
use crate::http::{AdminRouter, Auth};
use crate::outboxes::PgOutboxes;
use crate::pg_relay::target::Target;
use crate::{ConfigError, Errors, PgRelay, PgRelayBuilder, Service};

/// Runs until a signal. The database and brokers may be unavailable at startup.
pub(crate) async fn run(settings: &Settings, transforms: &Transforms) -> Result<(), CommandError> {
    let shutdown = signals::shutdown_token()?;
    let server = match settings.admin.listen {
        Some(address) => Some(Server::bind(address, "choose another port, or \"off\" for no probes").await?),
        None => None,
    };

    let tracer = Tracer::start(settings.traces.as_ref())?;
    let relay = AnyRelay::build(settings, &tracer, transforms)?;

    log_start(settings, server.as_ref());

    let admin_server = server.map(|server| {
        let router = relay.admin_router(Server::auth(settings), settings);
        // The console shows all outboxes.
        server.serve(router, settings, &settings.outboxes)
    });
    let mut relay_task = tokio::spawn(relay.run(shutdown.clone()));

    let joined = tokio::select! {
        joined = &mut relay_task => joined,
        cause = serve_until_failure(admin_server) => {
            return Err(stop_after_server_failure(&cause, &shutdown, relay_task).await);
        }
    };
    tracer.finish().await;

    let relay_result = joined.map_err(|panicked| CommandError::Failed(format!("the relay panicked: {panicked}")))?;
    relay_result.map_err(CommandError::Failed)?;
    tracing::info!("the relay has stopped");
    Ok(())
}

/// Shuts the relay down, and returns the admin server's failure as the command's. That takes precedence over an error
/// or a panic of the relay. The command then exits without waiting for spans to be exported.
async fn stop_after_server_failure(
    cause: &str,
    shutdown: &CancellationToken,
    relay_task: JoinHandle<Result<(), String>>,
) -> CommandError {
    tracing::error!(error = cause, "admin server failed; shutting down");
    shutdown.cancel();

    if let Ok(Err(error)) = relay_task.await {
        tracing::error!(error, "route failed during shutdown");
    }
    CommandError::Failed(format!("admin server failed: {cause}"))
}

fn log_start(settings: &Settings, server: Option<&Server>) {
    let routes: Vec<&str> = settings
        .outboxes_except_queues()
        .flat_map(|outbox| &outbox.routes)
        .map(|route| route.config.name.as_str())
        .collect();
    let admin = match server {
        Some(server) => server.address.to_string(),
        None => "off".to_owned(),
    };
    tracing::info!(
        routes = routes.join(", "),
        relay = settings.relay_name,
        version = env!("CARGO_PKG_VERSION"),
        admin,
        console = server.map(Server::console_url),
        "starting the relay"
    );

    for warning in crate::cli::settings::warnings::all(settings) {
        tracing::warn!("{warning}");
    }
}

/// Runs the admin server in a task of its own, and returns why it stopped. Without a server, it never returns.
async fn serve_until_failure(serving: Option<impl Future<Output = io::Result<()>> + Send + 'static>) -> String {
    let Some(serving) = serving else { return std::future::pending().await };

    match tokio::spawn(serving).await {
        Ok(Ok(())) => "it ended".to_owned(),
        Ok(Err(error)) => with_causes(&error),
        Err(panicked) => with_causes(&panicked),
    }
}

/// The kind of relay that the configuration asks for.
enum AnyRelay {
    /// A single outbox.
    One(Box<PgRelay>),
    /// Several outboxes of one service: its own, its consumers and their queues.
    Service(Service),
    /// The tenants of `[outboxes]`.
    Tenants(Box<PgOutboxes>),
}

impl AnyRelay {
    fn build(settings: &Settings, tracer: &Tracer, transforms: &Transforms) -> Result<Self, CommandError> {
        if let Some(tenants) = &settings.tenant_discovery {
            let relay = tenants_relay(settings, tenants, tracer, transforms)?;
            return Ok(Self::Tenants(Box::new(relay)));
        }

        if let [outbox] = &settings.outboxes[..] {
            let relay = relay_builder(settings, outbox, tracer, transforms)?.build().map_err(invalid_config)?;
            return Ok(Self::One(Box::new(relay)));
        }

        // The service adds a relay for each queue itself.
        let mut service = Service::builder();
        for outbox in settings.outboxes_except_queues() {
            service = service.relay(relay_builder(settings, outbox, tracer, transforms)?);
        }
        Ok(Self::Service(service.build().map_err(invalid_config)?))
    }

    /// Returns the router of the admin server. For a single outbox, `Server::serve` gives it the login of
    /// `admin.database_url`. With several, the router needs a function that picks the login for each.
    fn admin_router(&self, auth: Auth, settings: &Settings) -> AdminRouter {
        match self {
            Self::One(relay) => AdminRouter::new(relay, auth),
            Self::Service(service) => outboxes::with_login(AdminRouter::for_service(service, auth), settings),
            Self::Tenants(relay) => outboxes::with_login(AdminRouter::for_outboxes(relay, auth), settings),
        }
    }

    async fn run(self, shutdown: CancellationToken) -> Result<(), String> {
        match self {
            Self::One(relay) => relay.run(shutdown.cancelled()).await.map_err(|error| with_causes(&error)),
            Self::Service(service) => {
                // `Box::pin` keeps this large future off the stack.
                Box::pin(service.run(shutdown.cancelled())).await.map_err(|error| with_causes(&error))
            }
            Self::Tenants(relay) => {
                relay.run(shutdown.cancelled()).await;
                Ok(())
            }
        }
    }
}

/// Builds the relay for `[outboxes]`. All tenants share the routes of one template.
fn tenants_relay(
    settings: &Settings,
    tenants: &TenantDiscovery,
    tracer: &Tracer,
    transforms: &Transforms,
) -> Result<PgOutboxes, CommandError> {
    let template = settings.tenant_template();
    let mut builder = outboxes::builder(settings, tenants);

    for (route, publishers) in template.routes.iter().zip(route_publishers(template, tracer, transforms)?) {
        // Tenants cannot have destinations with `queue = true`.
        let publisher =
            publishers.into_direct_publisher(&route.config).map_err(|error| CommandError::failed(&error))?;
        builder = builder.publish(route.config.clone(), publisher);
    }
    builder.build().map_err(invalid_config)
}

/// Maps the settings of one outbox onto the library's builder.
fn relay_builder(
    settings: &Settings,
    outbox: &Outbox,
    tracer: &Tracer,
    transforms: &Transforms,
) -> Result<PgRelayBuilder, CommandError> {
    let publishers_by_route = route_publishers(outbox, tracer, transforms)?;
    let database = outbox.pg()?;

    // The subject is how problem reports and suggested commands name the outbox.
    let mut builder = PgRelay::builder(database.clone())
        .with_name(&settings.relay_name)
        .with_subject(for_admin::subject(outbox))
        .with_crash_detection(settings.crash_detection)
        .with_database_metrics(settings.admin.listen.is_some());

    // The doorbell is the `NOTIFY` with which a commit wakes an idle relay.
    builder = match settings.wakeup {
        WakeupMode::Doorbell { fallback } => builder.with_doorbell(fallback),
        WakeupMode::Poll => builder.without_doorbell(),
    };

    if let Some(history) = outbox.history {
        builder = builder.with_history(history.keep, history.partition);
    }
    if let Some(keep) = settings.dead_letter_retention {
        builder = builder.with_dead_letter_retention(keep);
    }

    if let Some(consumer) = outbox.consumer() {
        builder = builder.with_source(super::source::build(consumer, &outbox.routes, database)?);
    }
    if let Some(capture) = &settings.capture
        && matches!(outbox.kind, OutboxKind::Main)
    {
        builder = builder.with_capture(capture.clone());
    }

    for (route, publishers) in outbox.routes.iter().zip(publishers_by_route) {
        builder = builder.route_to(route.config.clone(), publishers);
    }
    Ok(builder)
}

/// Builds the publishers of each route, in the order of `outbox.routes`. They connect only when they are first used.
fn route_publishers(outbox: &Outbox, tracer: &Tracer, transforms: &Transforms) -> Result<Vec<Target>, CommandError> {
    brokers::build_routes(outbox, transforms, |publisher, destination| tracer.wrap(publisher, destination))
}

fn invalid_config(errors: Errors<ConfigError>) -> CommandError {
    CommandError::Config(
        errors.into_iter().map(|error| InvalidInput::new(error.field.into_owned(), error.problem)).collect(),
    )
}
