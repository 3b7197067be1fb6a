//! The TCP and TLS side of a connection: which address, within which time, and closed for certain when nobody needs it any
//! more.

use std::cell::RefCell;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::os::fd::AsFd;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use lapin::tcp::AMQPUriTcpExt;
use lapin::uri::{AMQPScheme, AMQPUri};
use lapin::{AsyncTcpStream, Connection, ConnectionProperties};

use crate::config::RabbitMqConfig;

/// The name that the broker's management interface shows.
const CONNECTION_NAME: &str = "outbox";

/// A second handle on a connection's socket that shuts it down when dropped.
///
/// The client library reads from its socket on a thread of its own, without a time-out during the handshake. A
/// hung broker would cost one thread and one socket for each attempt to connect.
#[derive(Debug)]
pub(crate) struct SocketGuard(TcpStream);

impl Drop for SocketGuard {
    fn drop(&mut self) {
        // It fails only when the peer or the library was faster: then it is closed, which is all that is wanted.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Why no connection came to be.
#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) error: lapin::Error,
    /// TLS stood, and then the connection broke without a word of AMQP. With TLS 1.3 a client learns that its
    /// certificate was refused only then, and may see a bare reset instead of the broker's alert.
    pub(crate) after_tls: bool,
}

impl<E: Into<lapin::Error>> From<E> for Failure {
    fn from(error: E) -> Self {
        Self { error: error.into(), after_tls: false }
    }
}

/// Opens a connection. Dropping the future, as its caller's time-out does, closes what it had opened.
///
/// All but the AMQP handshake is done before the client library starts a thread and tasks for the connection: an outage
/// costs none of them.
pub(crate) async fn connect(
    uri: &AMQPUri,
    config: &RabbitMqConfig,
    history: &mut AddressHistory,
) -> Result<(Connection, SocketGuard), Failure> {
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
    let secured = false; // the config refuses `amqps://`

    let stream = Mutex::new(Some(stream));
    let supply_stream = async move |_, _| {
        mute_this_thread();
        let stream = stream.lock().unwrap_or_else(PoisonError::into_inner).take();
        // The library asks again only when it is told to.
        stream.ok_or_else(|| io::Error::from(io::ErrorKind::NotConnected).into())
    };
    let properties = ConnectionProperties::default().with_connection_name(CONNECTION_NAME.into());
    match Connection::connector(uri.clone(), runtime, supply_stream, properties).await {
        Ok(connection) => {
            history.record_success();
            Ok((connection, guard))
        }
        Err(error) => Err(Failure { after_tls: secured && !error.is_amqp_error(), error }),
    }
}

/// The addresses at which no connection came to be since the last that did, the latest at the end.
///
/// A name may stand for several nodes. One that takes connections and does not serve them, since it hangs or its
/// certificate has expired, must not keep us from the others.
#[derive(Debug, Default)]
pub(crate) struct AddressHistory {
    addresses: Vec<SocketAddr>,
    /// Where the last attempt has led.
    reached: Option<SocketAddr>,
}

impl AddressHistory {
    /// Connects to the first address that answers: those that were not tried come first, then the one that was tried
    /// longest ago. One that is gone must not take the time of the others.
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
                // Before those that took the time of this attempt: it may serve where it has all of the next one.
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

/// Keeps the client library's own log lines out of the process's log.
///
/// Its I/O thread, on which this runs, logs each returned message, and every lost connection as an error. What matters is in
/// the errors that this crate returns.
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
    async fn an_address_that_is_silent_leaves_time_for_the_next() {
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

    /// In whatever order the name server tells them: many turn them round with each answer.
    #[tokio::test(start_paused = true)]
    async fn an_address_that_can_be_reached_and_does_not_serve_gives_way_to_the_next() {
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
        assert_eq!(next(&[first, second], false).await, first, "it served before");
        assert_eq!(next(&[second, first], false).await, second);
        assert_eq!(next(&[second, first], false).await, first, "all were tried: again from the first on");
        assert_eq!(next(&[first, second, third], true).await, third, "one that is new");
        assert_eq!(next(&[first, second, third], true).await, third, "it stays where it is served");
        assert_eq!(next(&[first, second], false).await, second);
        assert_eq!(next(&[first], false).await, first, "there is no other");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_node_has_all_of_the_next_attempt() {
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
