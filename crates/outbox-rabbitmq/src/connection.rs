//! One connection at a time, opened on demand, and its channels in confirm mode.

mod nodes;
mod socket;

use std::collections::VecDeque;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex as StdMutex, PoisonError};

use lapin::options::{ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::uri::AMQPUri;
use lapin::{Channel, Connection, ExchangeKind};
use outbox_core::{ErrorKind, PublishError};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use self::nodes::Nodes;
use self::socket::SocketGuard;
use crate::config::RabbitMqConfig;
use crate::error::{ACCESS_REFUSED, Fault, Stage, classify};

/// AMQP's reply code for a normal end.
const REPLY_SUCCESS: u16 = 200;

const NO_CHANNEL: &str = "a channel could not be opened";

const TOO_FEW_CHANNELS: &str =
    "`channels` exceeds the connection's channel limit: lower it, or raise the broker's channel_max";

/// A live connection.
pub(crate) struct Session {
    connection: Connection,
    /// Absent for a connection that the user opened.
    socket: StdMutex<Option<SocketGuard>>,
    /// Channels without a publish in flight; at most as many as the config's `channels`.
    idle: StdMutex<VecDeque<Channel>>,
    /// It did not answer in time, or opens no channel any more. The library may still call it connected, for as long as its
    /// heartbeat lasts or, when the runtime that opened it has ended, for ever.
    abandoned: AtomicBool,
    /// Messages that the socket has not taken yet. The library sends everything in the order in which it was asked.
    unsent: AtomicUsize,
    /// Confirms that have come, in all.
    confirms: AtomicUsize,
}

/// A message that the socket has not taken yet, counted by the session and by its group.
pub(crate) struct UnsentGuard<'a>([&'a AtomicUsize; 2]);

impl Drop for UnsentGuard<'_> {
    fn drop(&mut self) {
        for count in self.0 {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// What may excuse a connection that does not answer in time: on a slow link a request waits behind messages, and whether
/// they are confirmed will tell.
#[derive(Clone, Copy)]
struct TrafficSnapshot {
    /// Messages of others had not been sent when it was asked.
    has_backlog: bool,
    /// Confirms that had come until then.
    confirms: usize,
}

impl Session {
    fn new(connection: Connection, socket: Option<SocketGuard>) -> Self {
        let (idle, abandoned, unsent, confirms) = Default::default();
        Self { connection, socket: StdMutex::new(socket), idle, abandoned, unsent, confirms }
    }

    pub(crate) fn blocked(&self) -> bool {
        self.connection.status().blocked()
    }

    fn alive(&self) -> bool {
        self.connection.status().connected() && !self.abandoned.load(Ordering::Relaxed)
    }

    /// Counts a message of a group as unsent until what this returns is dropped.
    pub(crate) fn unsent<'a>(&'a self, group_unsent: &'a AtomicUsize) -> UnsentGuard<'a> {
        let counts = [&self.unsent, group_unsent];
        for count in counts {
            count.fetch_add(1, Ordering::Relaxed);
        }
        UnsentGuard(counts)
    }

    /// `own` messages are unsent of whoever asks: they excuse nothing.
    fn traffic(&self, own_unsent: usize) -> TrafficSnapshot {
        let has_backlog = self.unsent.load(Ordering::Relaxed) > own_unsent;
        TrafficSnapshot { has_backlog, confirms: self.confirms.load(Ordering::Relaxed) }
    }

    /// A confirm has come: the connection lives.
    pub(crate) fn record_confirm(&self) {
        self.confirms.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn frame_max(&self) -> usize {
        usize::try_from(self.connection.configuration().frame_max()).unwrap_or(usize::MAX)
    }

    /// Takes an idle channel or opens one. Whoever takes it uses it alone.
    pub(crate) async fn channel(&self, config: &RabbitMqConfig) -> Result<Channel, PublishError> {
        match self.idle_channel() {
            Some(channel) => Ok(channel),
            None => self.open_channel(deadline(config), self.traffic(0), config).await,
        }
    }

    fn idle_channel(&self) -> Option<Channel> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::from_fn(|| idle.pop_front()).find(|channel| channel.status().connected())
    }

    async fn open_channel(
        &self,
        until: Instant,
        traffic: TrafficSnapshot,
        config: &RabbitMqConfig,
    ) -> Result<Channel, PublishError> {
        let open = async {
            let channel =
                self.connection.create_channel().await.inspect_err(|error| self.on_channel_open_error(error))?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(channel)
        };
        self.with_deadline(open, config, until, traffic, Stage::Opening, NO_CHANNEL).await
    }

    /// The library numbers channels, from 1 again after `channel_max`, and refuses each number whose channel the broker has
    /// once closed, over a missing exchange say. What comes next gets a new connection; what is under way may end on this one.
    fn on_channel_open_error(&self, error: &lapin::Error) {
        let is_owned = self.socket.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if is_owned && !is_channel_limit(error) {
            self.abandoned.store(true, Ordering::Relaxed);
        }
    }

    /// Gives a channel back. Only one whose every publish was answered may come back.
    pub(crate) fn release_channel(&self, channel: Channel) {
        if channel.status().connected() {
            self.idle.lock().unwrap_or_else(PoisonError::into_inner).push_back(channel);
        }
    }

    /// Asks for the exchange on a channel that nobody else uses: a missing exchange closes it. `own` messages of whoever asks
    /// have not been sent.
    pub(crate) async fn check_exchange(&self, config: &RabbitMqConfig, own_unsent: usize) -> Result<(), PublishError> {
        let (until, traffic) = (deadline(config), self.traffic(own_unsent));
        let (channel, was_idle) = match self.idle_channel() {
            Some(channel) => (channel, true),
            None => (self.open_channel(until, traffic, config).await?, false),
        };
        if !config.exchange.is_empty() {
            let name = ShortString::try_new(config.exchange.as_str())
                .map_err(|error| PublishError::new(ErrorKind::Misconfigured, error.to_string()))?;
            let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
            let declare = async {
                match channel.exchange_declare(name, ExchangeKind::Topic, options, FieldTable::default()).await {
                    // Some versions require more than write permission for a passive declare. A refusal proves that the broker is up.
                    Err(error) if matches!(Fault::of(&error), Fault::Closed(ACCESS_REFUSED, _)) => Ok(()),
                    result => result,
                }
            };
            let context = format!("the exchange `{}` can't be used", config.exchange);
            self.with_deadline(declare, config, until, traffic, Stage::Checking, &context).await?;
        }
        // On a slow link a single idle channel would be taken and filled before the next one can be opened behind it.
        if was_idle {
            self.release_channel(channel);
        }
        Ok(())
    }

    /// Bounds a request. One that a connection does not answer in time condemns the connection, unless it is blocked or
    /// has an excuse.
    async fn with_deadline<T>(
        &self,
        request: impl Future<Output = lapin::Result<T>>,
        config: &RabbitMqConfig,
        until: Instant,
        traffic: TrafficSnapshot,
        stage: Stage,
        context: &str,
    ) -> Result<T, PublishError> {
        match timeout_at(until, request).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) if is_channel_limit(&error) => {
                Err(PublishError::new(ErrorKind::Throttled, TOO_FEW_CHANNELS))
            }
            Ok(Err(error)) => {
                // The library may call a connection alive whose runtime has ended.
                if error.is_io_error() {
                    self.abandon();
                }
                let kind = classify(Fault::of(&error), stage, None).kind;
                Err(PublishError::new(kind, context).with_source(error))
            }
            Err(_) if self.blocked() => Err(blocked()),
            Err(_) if traffic.has_backlog || self.confirms.load(Ordering::Relaxed) != traffic.confirms => {
                let detail = format!("{context}: the connection is still busy with earlier messages");
                Err(PublishError::new(ErrorKind::Throttled, detail))
            }
            Err(_) => {
                self.abandon();
                let kind = classify(Fault::TimedOut, stage, None).kind;
                let waited = config.connect_timeout;
                Err(PublishError::new(kind, format!("{context} within connect_timeout ({waited:?})")))
            }
        }
    }

    /// A connection that the user opened is judged by the library alone: it may recover, and can't be opened again here.
    fn abandon(&self) {
        if self.socket.lock().unwrap_or_else(PoisonError::into_inner).take().is_some() {
            self.abandoned.store(true, Ordering::Relaxed);
        }
    }

    async fn close(&self, config: &RabbitMqConfig) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).clear();
        // A failure or a time-out here means that the broker ends the connection by itself; all was flushed before.
        let _ = timeout(config.connect_timeout, self.connection.close(REPLY_SUCCESS, "OK".into())).await;
        self.abandon();
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("connected", &self.alive()).finish_non_exhaustive()
    }
}

/// The way to the broker: the live session, or how to get one.
pub(crate) struct ConnectionManager {
    state: Mutex<ManagerState>,
}

#[derive(Default)]
struct ManagerState {
    session: Option<Arc<Session>>,
    /// When the last attempt failed, and how: for those who waited for it meanwhile.
    failed: Option<(Instant, PublishError)>,
    /// Empty if the application supplied the connection.
    nodes: Nodes,
}

impl ConnectionManager {
    pub(crate) fn new(uris: Vec<AMQPUri>) -> Self {
        Self { state: Mutex::new(ManagerState { nodes: Nodes::new(uris), ..ManagerState::default() }) }
    }

    pub(crate) fn from_connection(connection: Connection) -> Self {
        let session = Session::new(connection, None);
        Self { state: Mutex::new(ManagerState { session: Some(Arc::new(session)), ..ManagerState::default() }) }
    }

    /// The live session, connecting if need be. One attempt at a time; the others share its outcome.
    pub(crate) async fn session(&self, config: &RabbitMqConfig) -> Result<Arc<Session>, PublishError> {
        let requested_at = Instant::now();
        let Ok(mut state) = timeout(config.connect_timeout, self.state.lock()).await else {
            return Err(unavailable("another attempt to connect to rabbitmq is still in progress"));
        };
        if let Some(session) = state.session.as_ref().filter(|session| session.alive()) {
            return Ok(Arc::clone(session));
        }
        if state.nodes.is_empty() {
            return Err(unavailable("the supplied connection is closed and cannot be reopened by the publisher"));
        }
        if let Some((_, error)) = state.failed.as_ref().filter(|(at, _)| *at >= requested_at) {
            return Err(error.clone());
        }
        state.session = None;
        match state.nodes.connect(config).await {
            Ok((connection, socket)) => {
                let session = Arc::new(Session::new(connection, Some(socket)));
                (state.session, state.failed) = (Some(Arc::clone(&session)), None);
                Ok(session)
            }
            Err(error) => {
                state.failed = Some((Instant::now(), error.clone()));
                Err(error)
            }
        }
    }

    /// Closes the live session, if any.
    pub(crate) async fn close(&self, config: &RabbitMqConfig) {
        let session = match timeout(config.connect_timeout, self.state.lock()).await {
            Ok(mut state) => state.session.take(),
            Err(_) => None, // still connecting: dropped with its caller, and the publisher is closed
        };
        if let Some(session) = session {
            session.close(config).await;
        }
    }
}

impl fmt::Debug for ConnectionManager {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConnectionManager").finish_non_exhaustive()
    }
}

/// As many channels are open as the broker allows.
fn is_channel_limit(error: &lapin::Error) -> bool {
    matches!(error.kind(), lapin::ErrorKind::ChannelsLimitReached)
}

/// When a request that is made now must have its answer.
fn deadline(config: &RabbitMqConfig) -> Instant {
    Instant::now() + config.connect_timeout
}

pub(crate) fn unavailable(detail: &str) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, detail)
}

pub(crate) fn blocked() -> PublishError {
    let kind = classify(Fault::Blocked, Stage::Opening, None).kind;
    PublishError::new(kind, "rabbitmq is blocking publishers (memory or disk alarm)")
}
