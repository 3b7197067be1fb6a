//! Opens a connection to one RabbitMQ node, in four steps: DNS, TCP, TLS and the AMQP handshake.
//!
//! Only the last step is left to lapin, the AMQP client. Doing the others here lets this module choose among a host's
//! addresses (`AddressHistory`), time out each step, and close the socket of an attempt that hangs ([`SocketGuard`]).

use std::cell::RefCell;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
#[cfg(unix)]
use std::os::fd::AsFd as _;
#[cfg(windows)]
use std::os::windows::io::AsSocket as _;
use std::time::Duration;

use async_rs::TokioRuntime;
use lapin::tcp::AMQPUriTcpExt;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};
use parking_lot::Mutex;

use super::address_history::AddressHistory;
use super::stream::{RepairingStream, Socket, repairing};
use crate::config::RabbitMqConfig;

/// The connection name shown in the broker's management interface.
const CONNECTION_NAME: &str = "outbox";

/// Opens a connection. Dropping the future, for example on the caller's timeout, closes the socket.
///
/// DNS, TCP and TLS complete before lapin starts the connection's thread and tasks, so attempts that fail in those
/// steps create neither.
pub(super) async fn connect(
    uri: &AMQPUri,
    config: &RabbitMqConfig,
    history: &mut AddressHistory,
) -> Result<(Connection, SocketGuard), ConnectError> {
    // Load the TLS files before connecting. Without the `tls` feature, validation has rejected `amqps://`, so this step
    // and the TLS handshake below are left out.
    #[cfg(feature = "tls")]
    let tls = match uri.scheme {
        AMQPScheme::AMQP => None,
        AMQPScheme::AMQPS => Some(crate::tls::connector(config).await?),
    };
    let runtime = lapin::runtime::default_runtime()?;

    let (stream, address) = open_tcp(uri, config.connect_timeout, history, &runtime).await?;
    let guard = SocketGuard::new(&stream)?;

    #[cfg(feature = "tls")]
    let stream = match &tls {
        Some(tls) => {
            let handshake = stream.into_rustls(tls, &uri.authority.host);
            with_timeout(config.connect_timeout, handshake).await.map_err(crate::tls::explain_handshake)?
        }
        None => stream,
    };

    match amqp_handshake(uri, runtime, stream).await {
        Ok(connection) => {
            history.record_handshake(address);
            Ok((connection, guard))
        }
        Err(error) => {
            let may_be_certificate_rejection = uri.scheme == AMQPScheme::AMQPS && !error.is_amqp_error();
            Err(ConnectError { error, may_be_certificate_rejection })
        }
    }
}

/// Resolves the host, and connects to one of its addresses without TLS.
async fn open_tcp(
    uri: &AMQPUri,
    timeout: Duration,
    history: &mut AddressHistory,
    runtime: &TokioRuntime,
) -> io::Result<(Socket, SocketAddr)> {
    let lookup = tokio::net::lookup_host((uri.authority.host.as_str(), uri.authority.port));
    let addresses = with_timeout(timeout, lookup).await?.collect();

    history
        .connect_first(addresses, timeout, |address| {
            // Give lapin's TCP helper a URI with just this address and no TLS. `connect` adds TLS afterwards.
            let mut plain = AMQPUri { scheme: AMQPScheme::AMQP, ..uri.clone() };
            plain.authority.host = address.ip().to_string();
            async move { plain.connect_async(runtime).await.map(|stream| (stream, address)) }
        })
        .await
}

/// Passes the open stream to lapin, which starts the connection's thread and logs in.
async fn amqp_handshake(uri: &AMQPUri, runtime: TokioRuntime, stream: Socket) -> lapin::Result<Connection> {
    // lapin ends the connection at a header name that is not UTF-8, so the wrapper repairs such frames before lapin
    // reads them. Any TLS is inside the wrapper, which is therefore a plain stream to lapin.
    let stream = AsyncTcpStream::Plain(RepairingStream::new(stream));

    // lapin asks for its stream through a callback that it could call repeatedly, so the callback cannot simply move
    // the stream out. It takes it from this slot instead.
    let stream = Mutex::new(Some(stream));
    let supply_stream = async move |_, _| {
        // This callback runs on lapin's I/O thread, so it is the place to silence that thread's logging.
        mute_this_thread();
        let stream = stream.lock().take();
        // lapin calls this a second time only if retries are configured, which they are not.
        stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected).into())
    };

    let properties = ConnectionProperties::default().with_connection_name(CONNECTION_NAME.into());
    Connection::connector(uri.clone(), repairing(runtime), supply_stream, properties).await
}

/// A duplicate handle to a connection's socket. Dropping it shuts the socket down.
///
/// lapin reads the socket on a dedicated thread and has no handshake timeout. Without this guard, each attempt to
/// connect to a hung broker would leak a thread and a socket.
#[derive(Debug)]
pub(crate) struct SocketGuard(TcpStream);

impl SocketGuard {
    /// Duplicates the handle of a stream that does not use TLS yet.
    fn new(stream: &Socket) -> io::Result<Self> {
        let AsyncTcpStream::Plain(tcp) = stream else { return Err(io::ErrorKind::Unsupported.into()) };
        #[cfg(unix)]
        let handle = tcp.get_ref().as_fd().try_clone_to_owned()?;
        #[cfg(windows)]
        let handle = tcp.get_ref().as_socket().try_clone_to_owned()?;
        Ok(Self(handle.into()))
    }
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        // Shutdown fails only if the peer or lapin has already closed the socket.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// The error from a failed connection attempt.
#[derive(Debug)]
pub(crate) struct ConnectError {
    pub(crate) error: lapin::Error,
    /// The TLS handshake succeeded, but the connection then failed without an AMQP error. With TLS 1.3, the client
    /// learns only at this point that its certificate was rejected, and may see a reset instead of the broker's alert.
    pub(crate) may_be_certificate_rejection: bool,
}

impl<E: Into<lapin::Error>> From<E> for ConnectError {
    fn from(error: E) -> Self {
        Self { error: error.into(), may_be_certificate_rejection: false }
    }
}

async fn with_timeout<T>(timeout: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, step).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

thread_local! {
    /// Holds the guard that mutes the thread, so that it stays muted until it exits.
    static MUTED: RefCell<Option<tracing::subscriber::DefaultGuard>> = const { RefCell::new(None) };
}

/// Suppresses lapin's log output on the current thread.
///
/// This runs on lapin's I/O thread, which logs every returned message and logs every lost connection as an error. The
/// errors that this crate returns already carry that information.
fn mute_this_thread() {
    MUTED.with_borrow_mut(|guard| {
        guard.get_or_insert_with(|| tracing::subscriber::set_default(tracing::subscriber::NoSubscriber::default()));
    });
}
