//! A TCP proxy that injects network faults between a client and its server.
//!
//! ```no_run
//! # async fn example() -> std::io::Result<()> {
//! use outbox_testkit::proxy::{FaultProxy, Mode};
//!
//! let proxy = FaultProxy::start("127.0.0.1:5672").await?;
//! // … connect the client to `proxy.addr()` …
//! proxy.set_mode(Mode::CutReplies); // requests reach the server, but responses are dropped
//! proxy.set_mode(Mode::Pass);
//! proxy.cut(); // resets all open connections
//! # Ok(()) }
//! ```

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

/// The read buffer size: large enough for throughput, and small enough that mode changes take effect promptly.
const CHUNK: usize = 16 * 1024;

/// The listen backlog, the same as for Tokio's own listeners.
const BACKLOG: u32 = 1024;

/// How the proxy treats connections. A change also applies to open connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Mode {
    /// Forwards all traffic.
    #[default]
    Pass,
    /// Resets open connections, and new ones immediately after accepting them.
    Refuse,
    /// Resets open connections and closes the port, so connecting fails. Use this for client-first protocols, where a
    /// reset after connecting leaves delivery ambiguous. See [`FaultProxy::apply`].
    Closed,
    /// Forwards this many request bytes per connection, then resets it. Counting starts at the mode change or when the
    /// connection opens.
    ResetAfter(usize),
    /// Keeps connections open but forwards nothing in either direction. Client data is buffered and delivered if the
    /// mode changes back.
    Blackhole,
    /// Forwards requests and drops responses, so the client cannot know the outcome. A connection that lost a response
    /// is unusable; cut it before forwarding again.
    CutReplies,
    /// Delays each chunk by this much in each direction.
    Latency(Duration),
}

/// A proxy on a free loopback port. Dropping it closes all connections.
#[derive(Debug)]
pub struct FaultProxy {
    addr: SocketAddr,
    upstream: watch::Sender<String>,
    mode: watch::Sender<Mode>,
    cuts: watch::Sender<u64>,
    replies_held: watch::Sender<bool>,
    accepted: watch::Receiver<u64>,
    /// Whether the port is accepting connections.
    open: watch::Receiver<bool>,
    tasks: JoinSet<()>,
    /// A bound socket that never listens. It reserves the port while the listener is closed.
    _port: TcpSocket,
}

impl FaultProxy {
    /// Listens on a free loopback port and forwards each client to `upstream` (`host:port`), in [`Mode::Pass`]. Clients
    /// are reset while the upstream is unavailable.
    ///
    /// # Errors
    /// Fails if no port can be bound.
    #[allow(clippy::unused_async, reason = "it spawns a task, and `async` ensures that a runtime is running")]
    pub async fn start(upstream: impl Into<String>) -> io::Result<Self> {
        let upstream = watch::Sender::new(upstream.into());
        let port = bind(SocketAddr::from(([127, 0, 0, 1], 0)))?;
        let addr = port.local_addr()?;
        let listener = listen(addr)?;
        let mode = watch::Sender::new(Mode::Pass);
        let cuts = watch::Sender::new(0);
        let replies_held = watch::Sender::new(false);
        let (count, accepted) = watch::channel(0);
        let (opened, open) = watch::channel(true);
        let mut tasks = JoinSet::new();
        let acceptor = Acceptor { addr, listener: Some(listener), opened };
        // Subscribe before spawning, so that the task also sees changes made before it first runs.
        tasks.spawn(accept(
            acceptor,
            upstream.subscribe(),
            mode.subscribe(),
            cuts.clone(),
            replies_held.subscribe(),
            count,
        ));
        Ok(Self { addr, upstream, mode, cuts, replies_held, accepted, open, tasks, _port: port })
    }

    /// Returns the address that clients connect to.
    #[must_use]
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }

    /// Returns `url` with its host and port replaced by the proxy's.
    ///
    /// # Panics
    /// If `url` has no `scheme://authority`.
    #[must_use]
    pub fn url_for(&self, url: &str) -> String {
        let Some((scheme, rest)) = url.split_once("://") else { panic!("not a URL: no `://`") };
        let end = rest.find(['/', '?']).unwrap_or(rest.len());
        let (authority, path) = rest.split_at(end);
        let user = authority.rsplit_once('@').map_or(String::new(), |(user, _)| format!("{user}@"));
        format!("{scheme}://{user}{}{path}", self.addr)
    }

    /// Sends new connections to another server (`host:port`), simulating a failover. Open connections are unaffected;
    /// see [`FaultProxy::cut`].
    pub fn set_upstream(&self, upstream: impl Into<String>) {
        self.upstream.send_replace(upstream.into());
    }

    /// Changes the mode for live and new connections.
    pub fn set_mode(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Changes the mode and waits until the port is closed or open, as the mode requires.
    pub async fn apply(&self, mode: Mode) {
        self.set_mode(mode);
        let mut open = self.open.clone();
        // The accept loop owns the sender and runs until `self` is dropped, so an error is not expected.
        if open.wait_for(|open| *open == (mode != Mode::Closed)).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Buffers responses until [`FaultProxy::release_replies`], in any mode. Requests are unaffected, so a test can act
    /// while acknowledgements are in flight without racing a delay.
    pub fn hold_replies(&self) {
        self.replies_held.send_replace(true);
    }

    /// Forwards the buffered responses and stops buffering.
    pub fn release_replies(&self) {
        self.replies_held.send_replace(false);
    }

    /// Resets all open connections without changing the mode.
    pub fn cut(&self) {
        self.cuts.send_modify(|cuts| *cuts += 1);
    }

    /// How many connections have been accepted so far.
    #[must_use]
    pub fn accepted(&self) -> u64 {
        *self.accepted.borrow()
    }

    /// Waits until at least `count` connections in total have been accepted, for example to detect a reconnect.
    pub async fn wait_accepted(&self, count: u64) {
        let mut accepted = self.accepted.clone();
        // The accept loop owns the sender and runs until `self` is dropped, so an error is not expected.
        if accepted.wait_for(|seen| *seen >= count).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Stops listening and resets all connections.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

/// The listening socket, which can be closed and reopened on the same address.
struct Acceptor {
    addr: SocketAddr,
    /// Absent while the port is closed.
    listener: Option<TcpListener>,
    opened: watch::Sender<bool>,
}

impl Acceptor {
    /// Closes the listener in [`Mode::Closed`] and reopens it in any other mode.
    fn apply_mode(&mut self, mode: Mode) {
        if mode == Mode::Closed {
            self.listener = None;
        } else if self.listener.is_none() {
            let opened = listen(self.addr);
            self.listener = Some(opened.unwrap_or_else(|error| panic!("cannot listen on {}: {error}", self.addr)));
        }
        self.opened.send_replace(self.listener.is_some());
    }

    async fn accept(&self) -> io::Result<TcpStream> {
        match &self.listener {
            Some(listener) => listener.accept().await.map(|(client, _)| client),
            None => std::future::pending().await,
        }
    }
}

/// Binds with `SO_REUSEPORT`, so that the listener and the socket that reserves the port can share an address.
fn bind(addr: SocketAddr) -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseport(true)?;
    socket.bind(addr)?;
    Ok(socket)
}

fn listen(addr: SocketAddr) -> io::Result<TcpListener> {
    bind(addr)?.listen(BACKLOG)
}

async fn accept(
    mut acceptor: Acceptor,
    upstream: watch::Receiver<String>,
    mut modes: watch::Receiver<Mode>,
    cuts: watch::Sender<u64>,
    replies_held: watch::Receiver<bool>,
    count: watch::Sender<u64>,
) {
    let mut connections = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            biased;
            // `changed` fails only once the proxy is dropped, which also aborts this task.
            _ = modes.changed() => {
                acceptor.apply_mode(*modes.borrow_and_update());
                continue;
            }
            accepted = acceptor.accept() => accepted,
            Some(_) = connections.join_next() => continue,
        };
        // An accept error affects only one connection, which was reset while it was queued.
        let Ok(client) = accepted else { continue };
        count.send_modify(|seen| *seen += 1);
        if matches!(*modes.borrow(), Mode::Refuse | Mode::Closed) {
            reset(&client);
            continue;
        }
        let upstream = upstream.borrow().clone();
        connections.spawn(serve(client, upstream, modes.clone(), cuts.subscribe(), replies_held.clone()));
    }
}

/// Proxies one connection until both sides close it gracefully or it is reset.
async fn serve(
    mut client: TcpStream,
    upstream: String,
    modes: watch::Receiver<Mode>,
    mut cuts: watch::Receiver<u64>,
    replies_held: watch::Receiver<bool>,
) {
    let Ok(mut server) = TcpStream::connect(upstream).await else { return reset(&client) };
    // Disable Nagle's algorithm; otherwise a small write can wait up to 40 ms for a delayed ACK.
    if client.set_nodelay(true).and(server.set_nodelay(true)).is_err() {
        return reset(&client);
    }
    let (mut refused, requests, replies) = (modes.clone(), modes.clone(), modes);
    let closed_gracefully = {
        let ((client_reads, client_writes), (server_reads, server_writes)) = (client.split(), server.split());
        let requests = pump(client_reads, server_writes, Direction::Request, requests, replies_held.clone());
        let replies = pump(server_reads, client_writes, Direction::Reply, replies, replies_held);
        tokio::select! {
            biased;
            _ = cuts.changed() => false,
            _ = refused.wait_for(|mode| matches!(mode, Mode::Refuse | Mode::Closed)) => false,
            ended = async { tokio::try_join!(requests, replies) } => ended.is_ok(),
        }
    };
    if !closed_gracefully {
        reset(&client);
        reset(&server);
    }
}

/// Makes the socket send RST instead of FIN when it is dropped.
fn reset(socket: &TcpStream) {
    // This fails only if the connection is already closed, so the error can be ignored.
    let _ = socket.set_zero_linger();
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Direction {
    Request,
    Reply,
}

/// Forwards one direction according to the mode. Returns `Ok` at EOF, or an error if the connection must be reset.
async fn pump(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    direction: Direction,
    mut modes: watch::Receiver<Mode>,
    mut replies_held: watch::Receiver<bool>,
) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK];
    let mut pending = 0..0;
    let mut passed = 0;
    loop {
        if direction == Direction::Reply {
            replies_held.wait_for(|held| !held).await.map_err(io::Error::other)?;
        }
        if modes.has_changed().map_err(io::Error::other)? {
            passed = 0;
        }
        let mode = *modes.borrow_and_update();
        match (mode, direction) {
            (Mode::Blackhole | Mode::Refuse | Mode::Closed, _) => {
                modes.changed().await.map_err(io::Error::other)?;
                passed = 0;
                continue;
            }
            (Mode::ResetAfter(limit), Direction::Request) => {
                let allowed = pending.len().min(limit.saturating_sub(passed));
                to.write_all(&buffer[pending.start..pending.start + allowed]).await?;
                passed += allowed;
                if passed >= limit {
                    return Err(io::ErrorKind::ConnectionReset.into());
                }
            }
            (Mode::CutReplies, Direction::Reply) => {}
            (Mode::Latency(delay), _) if !pending.is_empty() => {
                tokio::time::sleep(delay).await;
                to.write_all(&buffer[pending.clone()]).await?;
            }
            _ => to.write_all(&buffer[pending.clone()]).await?,
        }
        pending = 0..0;
        tokio::select! {
            read = from.read(&mut buffer) => match read? {
                0 => return to.shutdown().await,
                read => pending = 0..read,
            },
            changed = modes.changed() => {
                changed.map_err(io::Error::other)?;
                passed = 0;
            }
        }
    }
}
