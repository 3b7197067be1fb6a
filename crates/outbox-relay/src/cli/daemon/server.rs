//! Serves the admin router on `admin.listen`.

use std::io;
use std::net::SocketAddr;

use tokio::net::TcpListener;

use super::listener::BoundedListener;
use crate::admin::failure::CommandError;
use crate::cli::settings::{Outbox, Settings, for_admin};
use crate::http::{AdminRouter, Auth, Deadline};

/// The admin server's listener. It is bound early, so that startup fails if the port is already in use.
pub(super) struct Server {
    listener: TcpListener,
    pub(super) address: SocketAddr,
}

impl Server {
    /// If binding fails, the error ends with `remedy`.
    pub(super) async fn bind(address: SocketAddr, remedy: &str) -> Result<Self, CommandError> {
        Self::listen(address).await.map_err(|error| {
            CommandError::Failed(format!("admin.listen: cannot listen on {address}: {error}; {remedy}"))
        })
    }

    async fn listen(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind(address).await?;
        Ok(Self { address: listener.local_addr()?, listener })
    }

    /// The console's address, for a browser on this machine.
    pub(super) fn console_url(&self) -> String {
        if self.address.ip().is_unspecified() {
            format!("http://localhost:{}/ui/", self.address.port())
        } else {
            format!("http://{}/ui/", self.address)
        }
    }

    pub(super) fn auth(settings: &Settings) -> Auth {
        Auth::of_listener(settings.admin.token.clone(), settings.admin.read_token.clone())
    }

    /// Returns a future that serves until the process exits.
    pub(super) fn serve(
        self,
        router: AdminRouter,
        settings: &Settings,
        outboxes: &[Outbox],
    ) -> impl Future<Output = io::Result<()>> + use<> {
        let first = &outboxes[0];
        let local_configs = outboxes.iter().map(|outbox| (outbox.name.clone(), for_admin::local_config(outbox)));

        let mut router = router
            .with_public_probes()
            .with_local_config(for_admin::local_config(first))
            .with_local_configs(local_configs.collect());
        if let Some(database) = &settings.admin.pg {
            router = router.with_database(database.clone().with_schema(first.schema().clone()));
        }

        let service = router.build::<()>().into_make_service_with_connect_info::<Deadline>();
        axum::serve(BoundedListener::new(self.listener), service).into_future()
    }
}
