//! Connects to one server: DNS, the address check, TCP and TLS.
//!
//! A hop is the target or the proxy. A direct connection is [`Hop::open`] on the target. With a proxy, the connector
//! opens the proxy's hop instead, and reaches the target with [`Hop::open_over`] a tunnel.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use outbox_tls::Files;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ProtocolVersion;
use tokio_rustls::rustls::pki_types::ServerName;

use super::address_policy::AddressPolicy;
use super::error::ConnectError;
use super::socket::Socket;
use crate::tls::{Tls, TlsLoader};
use crate::topic::Endpoint;

/// The delay before the next address is tried in parallel with a pending attempt, as recommended by RFC 8305, section
/// 5.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The maximum number of resolved addresses to try.
const MAX_ADDRESSES: usize = 8;
/// How long to wait for the server to reject a client certificate. In TLS 1.3, the rejection arrives only after the
/// client has finished its handshake. Most servers signal acceptance by sending session tickets; with a server that
/// sends none, each new connection is delayed by this long.
const CLIENT_CERT_TIMEOUT: Duration = Duration::from_millis(500);

/// A server on the path of a connection: the target or the proxy.
pub(super) struct Hop {
    pub(super) host: String,
    pub(super) port: u16,
    /// Loads the TLS configuration. `None` for `http://`.
    pub(super) tls_loader: Option<TlsLoader>,
    /// The addresses that `host` is allowed to resolve to.
    pub(super) policy: AddressPolicy,
    pub(super) lookup: Lookup,
}

/// Resolves a host and port to addresses. Tests replace the system's resolver.
pub(super) type Lookup = Arc<dyn Fn(String, u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> + Send + Sync>;

impl Hop {
    pub(super) fn new(endpoint: &Endpoint, policy: AddressPolicy, files: Files) -> Self {
        Self {
            host: endpoint.host().to_owned(),
            port: endpoint.port(),
            tls_loader: endpoint.is_https().then(|| TlsLoader::new(files)),
            policy,
            lookup: Arc::new(system_lookup),
        }
    }

    /// Formats `host:port`, with an IPv6 address in brackets.
    pub(super) fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    /// Connects directly to this hop.
    pub(super) async fn open(&self) -> Result<Socket, ConnectError> {
        self.open_over(self.open_tcp()).await
    }

    /// Awaits a connection that leads to this hop, and starts TLS on it if the hop's URL is `https://`.
    pub(super) async fn open_over(
        &self,
        transport: impl Future<Output = Result<Socket, ConnectError>>,
    ) -> Result<Socket, ConnectError> {
        let Some(tls_loader) = &self.tls_loader else { return transport.await };

        // Load the TLS files before connecting, so that an unreadable file does not waste a connection.
        let tls = tls_loader.get().await.map_err(|source| ConnectError::Setup { source })?;
        let socket = transport.await?;

        self.handshake(socket, tls).await.map_err(|source| ConnectError::Tls { host: self.host.clone(), source })
    }

    async fn open_tcp(&self) -> Result<Socket, ConnectError> {
        let found = (self.lookup)(self.host.clone(), self.port)
            .await
            .map_err(|source| ConnectError::Lookup { host: self.host.clone(), source })?;
        let allowed = self.allowed_addresses(found)?;

        let tcp = connect_first(&self.host, allowed).await?;
        // Disable Nagle's algorithm, which would delay the later writes of a request until the first is acknowledged.
        tcp.set_nodelay(true).map_err(|source| ConnectError::Setup { source })?;
        Ok(Box::new(tcp))
    }

    /// Filters resolved addresses by the address policy. Fails if none is allowed.
    pub(super) fn allowed_addresses(&self, found: Vec<SocketAddr>) -> Result<Vec<SocketAddr>, ConnectError> {
        let mut refused = None;
        let mut allowed = Vec::new();
        for address in found {
            match self.policy.rejection_reason(address.ip()) {
                None => allowed.push(address),
                Some(description) => refused = Some((address, description)),
            }
        }

        if !allowed.is_empty() {
            allowed.truncate(MAX_ADDRESSES);
            return Ok(allowed);
        }

        // The host has no address, or all were refused. The error then names the last one and the setting at fault.
        let host = self.host.clone();
        let Some((address, description)) = refused else { return Err(ConnectError::NoAddress { host }) };
        Err(ConnectError::Forbidden { host, address, description, option: self.policy.setting() })
    }

    async fn handshake(&self, socket: Socket, tls: Tls) -> io::Result<Socket> {
        let name = ServerName::try_from(self.host.clone()).map_err(io::Error::other)?;
        let mut stream = TlsConnector::from(tls.config).connect(name, socket).await?;

        // Under TLS 1.3 the server may still reject the client certificate. Wait for that here, so that the rejection
        // is a connection error. Otherwise it would fail a request, which might then count as sent.
        //
        // rustls sets the flag when a server asks for a certificate. All connections with this configuration share it,
        // so it says that this server asks, in this handshake or an earlier one.
        let (_, session) = stream.get_ref();
        let is_tls13 = session.protocol_version() == Some(ProtocolVersion::TLSv1_3);
        if is_tls13 && tls.client_cert_requested.load(Ordering::Relaxed) {
            await_client_cert_result(&mut stream).await?;
        }

        Ok(Box::new(stream))
    }
}

fn system_lookup(host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    Box::pin(async move { Ok(tokio::net::lookup_host((host, port)).await?.collect()) })
}

/// Connects to the first address that accepts. The next attempt starts when one fails or after [`ATTEMPT_DELAY`], and
/// the earlier attempts continue in parallel.
async fn connect_first(host: &str, addresses: Vec<SocketAddr>) -> Result<TcpStream, ConnectError> {
    let mut untried = addresses.into_iter();
    let mut attempts = FuturesUnordered::new();
    let mut last_error = None;

    loop {
        if let Some(address) = untried.next() {
            attempts.push(connect_address(address));
        }
        if attempts.is_empty() {
            break;
        }

        tokio::select! {
            Some(ended) = attempts.next() => match ended {
                Ok(stream) => return Ok(stream),
                Err(error) => last_error = Some(error),
            },
            () = sleep(ATTEMPT_DELAY), if untried.len() > 0 => {}
        }
    }

    Err(last_error.unwrap_or_else(|| ConnectError::NoAddress { host: host.to_owned() }))
}

async fn connect_address(address: SocketAddr) -> Result<TcpStream, ConnectError> {
    TcpStream::connect(address).await.map_err(|source| ConnectError::Tcp { address, source })
}

/// Waits for a server that requested a client certificate to accept or reject it.
async fn await_client_cert_result(stream: &mut TlsStream<Socket>) -> io::Result<()> {
    let result = poll_fn(|context| poll_client_cert_result(stream, context));
    // If the server sends nothing before the timeout, assume that it accepted the certificate.
    timeout(CLIENT_CERT_TIMEOUT, result).await.unwrap_or(Ok(()))
}

/// Reads from the stream so that it processes the server's TLS messages, which accept or reject the certificate.
fn poll_client_cert_result(stream: &mut TlsStream<Socket>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
    let mut byte = [0];
    let mut buffer = ReadBuf::new(&mut byte);

    match Pin::new(&mut *stream).poll_read(context, &mut buffer) {
        // The server has sent an alert, or the connection has failed.
        Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
        // No request has been sent yet, so neither data nor the end of the stream is expected.
        Poll::Ready(Ok(())) => {
            let description = if buffer.filled().is_empty() { "closed" } else { "sent unsolicited data" };
            Poll::Ready(Err(io::Error::other(format!("{description} after the certificates were exchanged"))))
        }
        // A session ticket means acceptance. It is not data, so the read that processes it stays pending.
        Poll::Pending => {
            let (_, session) = stream.get_ref();
            if session.tls13_tickets_received() > 0 { Poll::Ready(Ok(())) } else { Poll::Pending }
        }
    }
}
