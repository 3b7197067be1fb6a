//! Opens the TCP or TLS socket of a connection: selects an address, applies timeouts and guarantees that the socket is
//! closed when it is no longer needed.

use std::cell::RefCell;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lapin::tcp::AMQPUriTcpExt;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};

use super::stream::{RepairingStream, repairing};
use crate::config::RabbitMqConfig;

/// The connection name shown in the broker's management interface.
const CONNECTION_NAME: &str = "outbox";

/// A duplicate handle to a connection's socket. Dropping it shuts the socket down.
///
/// lapin reads the socket on a dedicated thread and has no handshake timeout. Without this guard, each attempt to
/// connect to a hung broker would leak a thread and a socket.
#[derive(Debug)]
pub(crate) struct SocketGuard(TcpStream);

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
    pub(crate) after_tls: bool,
}

impl<E: Into<lapin::Error>> From<E> for ConnectError {
    fn from(error: E) -> Self {
        Self { error: error.into(), after_tls: false }
    }
}

/// Opens a connection. Dropping the future, for example on the caller's timeout, closes the socket.
///
/// DNS, TCP and TLS complete before lapin starts the connection's thread and tasks, so attempts that fail in those
/// steps create neither.
pub(crate) async fn connect(
    uri: &AMQPUri,
    config: &RabbitMqConfig,
    history: &mut AddressHistory,
) -> Result<(Connection, SocketGuard), ConnectError> {
    #[cfg(feature = "tls")]
    let tls = match uri.scheme {
        AMQPScheme::AMQP => None,
        AMQPScheme::AMQPS => Some(crate::tls::connector(config).await?),
    };
    let runtime = lapin::runtime::default_runtime()?;
    let (host, timeout) = (&*uri.authority.host, config.connect_timeout);
    let found = with_timeout(timeout, tokio::net::lookup_host((host, uri.authority.port))).await?;
    let stream = history.connect_first(found.collect(), timeout, |address| {
        let mut plain = AMQPUri { scheme: AMQPScheme::AMQP, ..uri.clone() };
        plain.authority.host = address.ip().to_string();
        let runtime = &runtime;
        async move { plain.connect_async(runtime).await }
    });
    let stream = stream.await?;
    let AsyncTcpStream::Plain(tcp) = &stream else { return Err(io::Error::from(io::ErrorKind::Unsupported).into()) };
    let guard = SocketGuard(tcp.get_ref().as_fd().try_clone_to_owned()?.into());
    #[cfg(feature = "tls")]
    let (stream, secured) = match &tls {
        Some(tls) => {
            (with_timeout(timeout, stream.into_rustls(tls, host)).await.map_err(crate::tls::explain_handshake)?, true)
        }
        None => (stream, false),
    };
    #[cfg(not(feature = "tls"))]
    let secured = false; // validation rejects `amqps://` without the `tls` feature

    let stream = Mutex::new(Some(AsyncTcpStream::Plain(RepairingStream::new(stream))));
    let supply_stream = async move |_, _| {
        mute_this_thread();
        let stream = stream.lock().unwrap_or_else(PoisonError::into_inner).take();
        // lapin calls this a second time only if retries are configured, which they are not.
        stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected).into())
    };
    let properties = ConnectionProperties::default().with_connection_name(CONNECTION_NAME.into());
    match Connection::connector(uri.clone(), repairing(runtime), supply_stream, properties).await {
        Ok(connection) => {
            history.record_success();
            Ok((connection, guard))
        }
        Err(error) => Err(ConnectError { after_tls: secured && !error.is_amqp_error(), error }),
    }
}

/// Tracks the addresses that were tried without completing a handshake, least recently tried first.
///
/// A hostname may resolve to several nodes. A node that accepts TCP connections but fails the handshake, because it
/// hangs or its certificate has expired, must not prevent failover to the others.
#[derive(Debug, Default)]
pub(crate) struct AddressHistory {
    addresses: Vec<SocketAddr>,
    /// The address that most recently accepted a TCP connection.
    reached: Option<SocketAddr>,
}

impl AddressHistory {
    /// Connects to the first address that accepts. Untried addresses come first, then the least recently tried. Each
    /// gets an equal share of `timeout`, so an unreachable address cannot use up the time of the others.
    async fn connect_first<T, F: Future<Output = io::Result<T>>>(
        &mut self,
        mut addresses: Vec<SocketAddr>,
        timeout: Duration,
        connect: impl Fn(SocketAddr) -> F,
    ) -> io::Result<T> {
        self.addresses.retain(|known| addresses.contains(known));
        addresses.sort_by_key(|address| self.addresses.iter().position(|known| known == address));
        let share = timeout / u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
        let mut reached = Err(io::Error::new(io::ErrorKind::NotFound, "the hostname resolved to no addresses"));
        for (failed, address) in addresses.into_iter().enumerate() {
            self.addresses.retain(|known| *known != address);
            reached = with_timeout(share, connect(address)).await;
            if reached.is_ok() {
                // If the handshake fails, the next attempt retries this address before those that just refused or timed
                // out. Those used up part of this attempt's timeout, so the handshake may succeed when it has the whole
                // timeout.
                self.addresses.insert(self.addresses.len().saturating_sub(failed), address);
                self.reached = Some(address);
                break;
            }
            self.addresses.push(address);
        }
        reached
    }

    fn record_success(&mut self) {
        let working = self.reached.take();
        self.addresses.retain(|known| Some(*known) != working);
    }
}

async fn with_timeout<T>(timeout: Duration, step: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    tokio::time::timeout(timeout, step).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
}

thread_local! {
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

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    fn addresses() -> Vec<SocketAddr> {
        ["192.0.2.1:5672", "192.0.2.2:5672", "192.0.2.3:5672"].map(|a| a.parse().unwrap()).into()
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_address_does_not_use_up_the_whole_connect_timeout() {
        let addresses = addresses();
        let connect = |address: SocketAddr| async move {
            if address.ip().to_string().ends_with('3') { Ok(address) } else { std::future::pending().await }
        };
        let mut history = AddressHistory::default();
        let reached = tokio::time::timeout(LIMIT, history.connect_first(addresses.clone(), LIMIT, connect)).await;
        assert_eq!(reached.unwrap().unwrap(), addresses[2]);
        assert!(history.connect_first(addresses[..2].into(), LIMIT, connect).await.is_err());
        assert!(history.connect_first(vec![], LIMIT, connect).await.is_err());
    }

    /// Rotation must not depend on the order of the DNS records, which many resolvers rotate in each response.
    #[tokio::test(start_paused = true)]
    async fn failed_handshake_rotates_to_the_next_address() {
        let [first, second, third] = addresses().try_into().unwrap();
        let mut history = AddressHistory::default();
        let mut next = async |resolved: &[SocketAddr], handshake_succeeds: bool| {
            let reached =
                history.connect_first(resolved.into(), LIMIT, |address| async move { Ok(address) }).await.unwrap();
            if handshake_succeeds {
                history.record_success();
            }
            reached
        };
        assert_eq!(next(&[first, second], true).await, first);
        assert_eq!(next(&[first, second], false).await, first, "the last working address is preferred");
        assert_eq!(next(&[second, first], false).await, second);
        assert_eq!(next(&[second, first], false).await, first, "rotation restarts after all were tried");
        assert_eq!(next(&[first, second, third], true).await, third, "an untried address is preferred");
        assert_eq!(next(&[first, second, third], true).await, third, "a working address is kept");
        assert_eq!(next(&[first, second], false).await, second);
        assert_eq!(next(&[first], false).await, first, "the only address is retried");
    }

    #[tokio::test(start_paused = true)]
    async fn address_that_connected_after_another_timed_out_is_tried_first_next_time() {
        let [unreachable, slow, _] = addresses().try_into().unwrap();
        let mut history = AddressHistory::default();
        for first in [unreachable, slow, unreachable] {
            let attempted = RefCell::new(Vec::new());
            let reached = history.connect_first(vec![unreachable, slow], LIMIT, |address| {
                attempted.borrow_mut().push(address);
                async move { if address == slow { Ok(()) } else { std::future::pending().await } }
            });
            reached.await.unwrap();
            assert_eq!(attempted.borrow()[0], first);
        }
    }
}
