//! The `console` command: the console and the API, without a relay.
//!
//! Its `/readyz` reports whether the outbox can be read. It serves `/metrics` only with many outboxes.

use outbox_pg::PgConfig;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::server::Server;
use super::{outboxes, signals};
use crate::admin::failure::{CommandError, with_causes};
use crate::cli::settings::{InvalidInput, Outbox, OutboxKind, Settings};
use crate::http::{self, AdminRouter, Auth};

/// Runs until a signal. The database may be unavailable at startup.
pub(crate) async fn run(settings: &Settings, selected: &[Outbox]) -> Result<(), CommandError> {
    let shutdown = signals::shutdown_token()?;

    let Some(address) = settings.admin.listen else {
        let remedy = "the console needs an address, such as 127.0.0.1:9464";
        return Err(invalid(InvalidInput::new("admin.listen", "is off").remedy(remedy)));
    };
    let server = Server::bind(address, "choose another port with --set admin.listen=127.0.0.1:9465").await?;

    match &settings.tenant_discovery {
        Some(tenants) => {
            let observer = outboxes::builder(settings, tenants)
                .build_observer()
                .map_err(|error| invalid(InvalidInput::new(error.field.into_owned(), error.problem)))?;
            let router = outboxes::with_login(AdminRouter::for_outboxes(&observer, Server::auth(settings)), settings);

            let _observing = AbortOnDropHandle::new(tokio::spawn(observer.run(std::future::pending::<()>())));
            serve(server, router, settings, selected, &shutdown).await
        }
        None => {
            let router = router_for(selected, Server::auth(settings), settings)?;
            serve(server, router, settings, selected, &shutdown).await
        }
    }
}

async fn serve(
    server: Server,
    router: AdminRouter,
    settings: &Settings,
    selected: &[Outbox],
    shutdown: &CancellationToken,
) -> Result<(), CommandError> {
    tracing::info!(
        version = env!("CARGO_PKG_VERSION"),
        admin = server.address.to_string(),
        console = server.console_url(),
        "serving the console; nothing is published"
    );

    if settings.admin.token.is_none() && settings.admin.read_token.is_none() {
        tracing::warn!("every request is refused until admin.token is set; the console's page says how");
    }

    match shutdown.run_until_cancelled(server.serve(router, settings, selected)).await {
        Some(Err(error)) => Err(CommandError::Failed(format!("admin server failed: {}", with_causes(&error)))),
        _ => Ok(()),
    }
}

/// Returns a router for a fixed list of outboxes.
fn router_for(selected: &[Outbox], auth: Auth, settings: &Settings) -> Result<AdminRouter, CommandError> {
    let Some(login) = &settings.admin.pg else {
        return Err(invalid(InvalidInput::new("database.url", "is missing")));
    };

    let served = selected.iter().map(|outbox| for_router(outbox, login)).collect();
    AdminRouter::without_relays(served, auth)
        .map_err(|error| invalid(InvalidInput::new(format!("database.{}", error.field), error.problem)))
}

fn for_router(outbox: &Outbox, login: &PgConfig) -> http::Outbox {
    let kind = match &outbox.kind {
        OutboxKind::Queue(queue) => http::OutboxKind::Queue(queue.clone()),
        OutboxKind::Consumer(_) => http::OutboxKind::Consumer,
        _ => http::OutboxKind::Main,
    };
    http::Outbox { name: outbox.name.clone(), kind, database: login.clone().with_schema(outbox.schema().clone()) }
}

fn invalid(problem: InvalidInput) -> CommandError {
    CommandError::Config(vec![problem])
}
