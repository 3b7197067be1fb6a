//! The admin server's listener. It limits the number and lifetime of connections, so that idle clients cannot starve
//! the health probes.
//!
//! A connection is closed in three cases:
//!
//! - It gets no response within [`REQUEST_TIMEOUT`], normally because it has sent no complete request.
//! - It reaches its [`LIFETIME`].
//! - A new connection evicts it, because [`MAX_CONNECTIONS`] are open and it is the least recently served.
//!
//! A slow handler can postpone both time limits through the connection's `Deadline`. The HTTP server owns the
//! connections, so a [`Connection`] makes the server close it: its reads return EOF and its writes fail.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::extract::connect_info::Connected;
use axum::serve::{IncomingStream, Listener};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, Sleep};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::http::Deadline;

/// At this limit, a new connection evicts the least recently served one.
const MAX_CONNECTIONS: usize = 64;

/// How long a new connection may go without a response, which normally is its time for sending the first request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum lifetime of a connection, idle or not.
const LIFETIME: Duration = Duration::from_secs(30);

/// A listener that keeps at most [`MAX_CONNECTIONS`] connections open, evicting one to accept another.
#[derive(Debug)]
pub(crate) struct BoundedListener {
    listener: TcpListener,
    open: Arc<OpenConnections>,
    limits: Limits,
}

impl BoundedListener {
    pub(crate) fn new(listener: TcpListener) -> Self {
        let limits = Limits { connections: MAX_CONNECTIONS, request_timeout: REQUEST_TIMEOUT, lifetime: LIFETIME };
        Self { listener, open: Arc::default(), limits }
    }
}

impl Listener for BoundedListener {
    type Io = Connection;
    type Addr = SocketAddr;

    async fn accept(&mut self) -> (Connection, SocketAddr) {
        let (stream, address) = Listener::accept(&mut self.listener).await;

        let evicted = CancellationToken::new();
        let rank = self.open.admit(evicted.clone(), self.limits.connections);

        let connection = Connection {
            stream,
            timer: Box::pin(tokio::time::sleep(self.limits.request_timeout)),
            end_of_life: Instant::now() + self.limits.lifetime,
            handler_deadline: Deadline::default(),
            evicted: Box::pin(evicted.cancelled_owned()),
            rank,
            open: Arc::clone(&self.open),
        };
        (connection, address)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.listener.local_addr()
    }
}

#[derive(Debug, Clone, Copy)]
struct Limits {
    connections: usize,
    request_timeout: Duration,
    lifetime: Duration,
}

/// Open connections, least recently served first.
#[derive(Debug, Default)]
struct OpenConnections {
    lru: Mutex<Lru>,
}

impl OpenConnections {
    /// Registers a connection by the token that evicts it, and evicts others if `limit` is reached. Returns the
    /// connection's rank, which is its key in the LRU order.
    fn admit(&self, evict: CancellationToken, limit: usize) -> u64 {
        let mut lru = self.lru.lock();
        while lru.connections.len() >= limit.max(1) {
            if let Some((_, evict_oldest)) = lru.connections.pop_first() {
                evict_oldest.cancel();
            }
        }
        lru.push(evict)
    }

    /// Marks a connection as the most recently served, and returns its new rank. An evicted one keeps its rank.
    fn mark_served(&self, rank: u64) -> u64 {
        let mut lru = self.lru.lock();
        match lru.connections.remove(&rank) {
            Some(evict) => lru.push(evict),
            None => rank,
        }
    }
}

#[derive(Debug, Default)]
struct Lru {
    next_rank: u64,
    /// The token that evicts each connection, by rank. A higher rank was served more recently.
    connections: BTreeMap<u64, CancellationToken>,
}

impl Lru {
    fn push(&mut self, evict: CancellationToken) -> u64 {
        let rank = self.next_rank;
        self.next_rank += 1;
        self.connections.insert(rank, evict);
        rank
    }
}

/// Gives each handler the `Deadline` of its connection.
impl Connected<IncomingStream<'_, BoundedListener>> for Deadline {
    fn connect_info(stream: IncomingStream<'_, BoundedListener>) -> Self {
        stream.io().handler_deadline.clone()
    }
}

/// A connection that reads EOF once it expires or is evicted.
#[derive(Debug)]
pub(crate) struct Connection {
    stream: TcpStream,
    /// Fires at the request timeout, or at `end_of_life` once a response has been written.
    timer: Pin<Box<Sleep>>,
    end_of_life: Instant,
    /// Set by a handler that needs more time for its response.
    handler_deadline: Deadline,
    evicted: Pin<Box<WaitForCancellationFutureOwned>>,
    /// The connection's key in `open`.
    rank: u64,
    open: Arc<OpenConnections>,
}

impl Connection {
    /// Is ready once the connection has been evicted or has run out of time.
    fn poll_expiry(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.evicted.as_mut().poll(cx).is_ready() {
            return Poll::Ready(());
        }

        // When the timer fires, a handler may have asked for more time. The timer is then reset, and the loop polls it
        // again so that it wakes the task at the new time.
        while self.timer.as_mut().poll(cx).is_ready() {
            let fired_at = self.timer.deadline();
            let extension = self.handler_deadline.lock().take();
            match extension {
                Some(later) if later > fired_at => {
                    self.end_of_life = self.end_of_life.max(later);
                    self.timer.as_mut().reset(later);
                }
                _ => return Poll::Ready(()),
            }
        }
        Poll::Pending
    }

    fn record_response(&mut self) {
        // A response implies that the request was complete, so replace the request timeout with the lifetime limit.
        if self.timer.deadline() != self.end_of_life {
            self.timer.as_mut().reset(self.end_of_life);
        }

        self.rank = self.open.mark_served(self.rank);
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.open.lru.lock().connections.remove(&self.rank);
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.poll_expiry(cx).is_ready() {
            // A successful read of no bytes is EOF, which makes the server close the connection.
            return Poll::Ready(Ok(()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if self.poll_expiry(cx).is_ready() {
            // The connection expired or was evicted. Fail the write, or a client that never reads would keep it open.
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }

        let written = Pin::new(&mut self.stream).poll_write(cx, bytes);
        if matches!(written, Poll::Ready(Ok(_))) {
            self.record_response();
        }
        written
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use axum::extract::ConnectInfo;
    use outbox_fixtures::wait::guarded;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const LIMITS: Limits = Limits { connections: 9, request_timeout: REQUEST_TIMEOUT, lifetime: LIFETIME };

    /// Keeps the paused clock from jumping ahead while the test waits for a socket, until the result is dropped. Tokio
    /// does not advance the clock by itself while a blocking task runs.
    fn hold_clock() -> std::sync::mpsc::Sender<()> {
        let (sender, receiver) = std::sync::mpsc::channel();
        tokio::task::spawn_blocking(move || receiver.recv());
        sender
    }

    /// Advances the paused clock and waits until the timers that became due have fired.
    async fn advance(time: Duration) {
        let timer = tokio::time::sleep(time); // tidy: the clock is paused
        tokio::join!(timer, tokio::time::advance(time));
    }

    async fn serve(limits: Limits) -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let app = axum::Router::new().route("/", axum::routing::get(async || "well"));
        // This handler responds well after the request timeout.
        let slow = async move |ConnectInfo(deadline): ConnectInfo<Deadline>| {
            deadline.extend(Instant::now() + limits.lifetime);
            advance(limits.request_timeout * 2).await;
            "well"
        };
        let app = app.route("/slow", axum::routing::get(slow)).into_make_service_with_connect_info::<Deadline>();
        let bounded = BoundedListener { limits, ..BoundedListener::new(listener) };
        tokio::spawn(async move { axum::serve(bounded, app).await });
        address
    }

    async fn request(stream: &mut TcpStream) -> bool {
        request_path("/", stream).await
    }

    async fn request_path(path: &str, stream: &mut TcpStream) -> bool {
        stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: h\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = Vec::new();
        while stream.read_buf(&mut response).await.unwrap() > 0 && !response.ends_with(b"well") {}
        response.starts_with(b"HTTP/1.1 200") && response.ends_with(b"well")
    }

    /// Waits until the server closes or resets the connection.
    async fn wait_until_closed(stream: &mut TcpStream) {
        let closed = async { while stream.read_buf(&mut Vec::new()).await.is_ok_and(|bytes| bytes > 0) {} };
        guarded("the server closes the connection", closed).await;
    }

    #[tokio::test]
    async fn connection_limit_evicts_the_least_recently_served_connection() {
        let long = Duration::from_secs(600);
        let address = serve(Limits { connections: 3, request_timeout: long, lifetime: long }).await;
        let mut busy = TcpStream::connect(address).await.unwrap();
        let mut idle = TcpStream::connect(address).await.unwrap();
        let mut partial = TcpStream::connect(address).await.unwrap();
        partial.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nX-Slow: ").await.unwrap();
        assert!(request(&mut busy).await, "a request makes this the most recently served connection");
        let mut others = Vec::new();
        for evicted_connection in [&mut idle, &mut partial] {
            let mut next = TcpStream::connect(address).await.unwrap();
            wait_until_closed(evicted_connection).await;
            assert!(request(&mut busy).await);
            assert!(request(&mut next).await);
            others.push(next);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn handler_that_extends_its_deadline_may_respond_after_the_request_timeout() {
        let _held = hold_clock();
        let mut stream = TcpStream::connect(serve(LIMITS).await).await.unwrap();
        assert!(request_path("/slow", &mut stream).await);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_times_out_and_used_connection_closes_at_its_maximum_lifetime() {
        const SECOND: Duration = Duration::from_secs(1);
        let _held = hold_clock();
        let address = serve(LIMITS).await;
        let mut idle = TcpStream::connect(address).await.unwrap();
        let mut partial = TcpStream::connect(address).await.unwrap();
        partial.write_all(b"GET / HTTP/1.1\r\nHost: h\r\nX-Slow: ").await.unwrap();
        // Connections are accepted in order, so this response shows that the timeouts of the other two have started.
        let mut active = TcpStream::connect(address).await.unwrap();
        assert!(request(&mut active).await);

        advance(REQUEST_TIMEOUT).await;
        wait_until_closed(&mut idle).await;
        wait_until_closed(&mut partial).await;

        advance(LIFETIME - REQUEST_TIMEOUT - SECOND).await;
        assert!(request(&mut active).await);
        advance(SECOND).await;
        wait_until_closed(&mut active).await;
    }
}
