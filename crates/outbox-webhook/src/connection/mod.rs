//! Opens connections: DNS, the address check, TCP, an optional proxy tunnel and TLS. Errors name the failed step.

pub(crate) mod address_policy;
mod error;
mod hop;
pub(crate) mod proxy;
mod socket;

use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use hyper::Uri;
use hyper_util::rt::TokioIo;
use outbox_tls::Files;
use tokio::time::timeout;

use self::address_policy::AddressPolicy;
pub(crate) use self::error::ConnectError;
use self::hop::Hop;
use self::proxy::Proxy;
pub(crate) use self::socket::{Socket, Used};
use crate::topic::Endpoint;

/// Opens connections to one endpoint's host.
#[derive(Clone)]
pub(crate) struct Connector(Arc<Setup>);

impl Connector {
    /// Creates a connector. `policy` applies only to direct connections; validation rejects a proxy combined with an
    /// address restriction.
    pub(crate) fn new(endpoint: &Endpoint, policy: AddressPolicy, network: &Network) -> Self {
        let proxy = network.proxy.clone().map(|proxy| ProxyHop::new(proxy, &network.files));
        let target = Hop::new(endpoint, policy, network.files.clone());
        Self(Arc::new(Setup { target, proxy, timeout: network.timeout }))
    }

    /// Opens a connection within the connect timeout.
    pub(crate) async fn connect(&self) -> Result<Socket, ConnectError> {
        let after = self.0.timeout;
        timeout(after, Box::pin(self.0.open()))
            .await
            .map_err(|_| ConnectError::TimedOut { host: self.peer(), after })?
    }

    /// Describes the host and the proxy, if any, for error messages.
    pub(crate) fn peer(&self) -> String {
        let host = &self.0.target.host;
        match &self.0.proxy {
            Some(proxy) => format!("{host} through the proxy {}", proxy.origin()),
            None => host.clone(),
        }
    }
}

impl tower_service::Service<Uri> for Connector {
    type Response = TokioIo<Socket>;
    type Error = ConnectError;
    type Future = BoxFuture<'static, Result<Self::Response, ConnectError>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), ConnectError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let connector = self.clone();
        Box::pin(async move { connector.connect().await.map(TokioIo::new) })
    }
}

/// The connection settings that the endpoint and the token endpoint share.
pub(crate) struct Network {
    pub(crate) files: Files,
    pub(crate) proxy: Option<Proxy>,
    pub(crate) timeout: Duration,
}

/// The state that the clones of a [`Connector`] share.
struct Setup {
    target: Hop,
    proxy: Option<ProxyHop>,
    timeout: Duration,
}

impl Setup {
    async fn open(&self) -> Result<Socket, ConnectError> {
        match &self.proxy {
            Some(proxy) => self.target.open_over(proxy.open_tunnel(&self.target)).await,
            None => self.target.open().await,
        }
    }
}

/// The proxy, and the means to connect to it.
struct ProxyHop {
    proxy: Proxy,
    hop: Hop,
}

impl ProxyHop {
    fn new(proxy: Proxy, files: &Files) -> Self {
        // Present the client certificate only to the target, never to the proxy.
        let files = Files { ca: files.ca.clone(), identity: None };
        let hop = Hop::new(&proxy.endpoint, AddressPolicy::Anywhere, files);
        Self { proxy, hop }
    }

    fn origin(&self) -> String {
        self.proxy.endpoint.origin()
    }

    /// Connects to the proxy and asks it for a tunnel to `target`.
    async fn open_tunnel(&self, target: &Hop) -> Result<Socket, ConnectError> {
        let socket = match self.hop.open().await {
            Ok(socket) => socket,
            Err(error) => return Err(ConnectError::Proxy { proxy: self.origin(), source: Box::new(error) }),
        };

        let target = target.authority();
        let tunnel = self.proxy.tunnel(socket, &target).await;
        tunnel.map_err(|source| ConnectError::Tunnel { proxy: self.origin(), target, source })
    }
}

#[cfg(test)]
mod tests;
