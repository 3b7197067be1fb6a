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
    given_up: AtomicBool,
    /// Messages that the socket has not taken yet. The library sends everything in the order in which it was asked.
    unsent: AtomicUsize,
    /// Confirms that have come, in all.
    confirms: AtomicUsize,
}

/// A message that the socket has not taken yet, counted by the session and by its group.
pub(crate) struct Unsent<'a>([&'a AtomicUsize; 2]);

impl Drop for Unsent<'_> {
    fn drop(&mut self) {
        for count in self.0 {
            count.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

/// What may excuse a connection that does not answer in time: on a slow link a request waits behind messages, and whether
/// they are confirmed will tell.
#[derive(Clone, Copy)]
struct Excuse {
    /// Messages of others had not been sent when it was asked.
    is_behind: bool,
    /// Confirms that had come until then.
    confirms: usize,
}

impl Session {
    fn new(connection: Connection, socket: Option<SocketGuard>) -> Self {
        let (idle, given_up, unsent, confirms) = Default::default();
        Self { connection, socket: StdMutex::new(socket), idle, given_up, unsent, confirms }
    }

    pub(crate) fn blocked(&self) -> bool {
        self.connection.status().blocked()
    }

    fn alive(&self) -> bool {
        self.connection.status().connected() && !self.given_up.load(Ordering::Relaxed)
    }

    /// Counts a message of a group as unsent until what this returns is dropped.
    pub(crate) fn unsent<'a>(&'a self, of_group: &'a AtomicUsize) -> Unsent<'a> {
        let counts = [&self.unsent, of_group];
        for count in counts {
            count.fetch_add(1, Ordering::Relaxed);
        }
        Unsent(counts)
    }

    /// `own` messages are unsent of whoever asks: they excuse nothing.
    fn excuse(&self, own: usize) -> Excuse {
        let is_behind = self.unsent.load(Ordering::Relaxed) > own;
        Excuse { is_behind, confirms: self.confirms.load(Ordering::Relaxed) }
    }

    /// A confirm has come: the connection lives.
    pub(crate) fn note_confirm(&self) {
        self.confirms.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn frame_max(&self) -> usize {
        usize::try_from(self.connection.configuration().frame_max()).unwrap_or(usize::MAX)
    }

    /// Takes an idle channel or opens one. Whoever takes it uses it alone.
    pub(crate) async fn channel(&self, config: &RabbitMqConfig) -> Result<Channel, PublishError> {
        match self.idle_channel() {
            Some(channel) => Ok(channel),
            None => self.open_channel(deadline(config), self.excuse(0), config).await,
        }
    }

    fn idle_channel(&self) -> Option<Channel> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        std::iter::from_fn(|| idle.pop_front()).find(|channel| channel.status().connected())
    }

    async fn open_channel(
        &self,
        until: Instant,
        excuse: Excuse,
        config: &RabbitMqConfig,
    ) -> Result<Channel, PublishError> {
        let open = async {
            let channel = self.connection.create_channel().await.inspect_err(|error| self.opens_no_channel(error))?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(channel)
        };
        self.bounded(open, config, until, excuse, Stage::Opening, NO_CHANNEL).await
    }

    /// The library numbers channels, from 1 again after `channel_max`, and refuses each number whose channel the broker has
    /// once closed, over a missing exchange say. What comes next gets a new connection; what is under way may end on this one.
    fn opens_no_channel(&self, error: &lapin::Error) {
        let is_own = self.socket.lock().unwrap_or_else(PoisonError::into_inner).is_some();
        if is_own && !is_limit(error) {
            self.given_up.store(true, Ordering::Relaxed);
        }
    }

    /// Gives a channel back. Only one whose every publish was answered may come back.
    pub(crate) fn give_back(&self, channel: Channel) {
        if channel.status().connected() {
            self.idle.lock().unwrap_or_else(PoisonError::into_inner).push_back(channel);
        }
    }

    /// Asks for the exchange on a channel that nobody else uses: a missing exchange closes it. `own` messages of whoever asks
    /// have not been sent.
    pub(crate) async fn check_exchange(&self, config: &RabbitMqConfig, own: usize) -> Result<(), PublishError> {
        let (until, excuse) = (deadline(config), self.excuse(own));
        let (channel, was_idle) = match self.idle_channel() {
            Some(channel) => (channel, true),
            None => (self.open_channel(until, excuse, config).await?, false),
        };
        if !config.exchange.is_empty() {
            let name = ShortString::try_new(config.exchange.as_str())
                .map_err(|error| PublishError::new(ErrorKind::Misconfigured, error.to_string()))?;
            let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };
            let asked = async {
                match channel.exchange_declare(name, ExchangeKind::Topic, options, FieldTable::default()).await {
                    // Some versions require more than write permission for a passive declare. A refusal proves that the broker is up.
                    Err(error) if matches!(Fault::of(&error), Fault::Closed(ACCESS_REFUSED, _)) => Ok(()),
                    result => result,
                }
            };
            let what = format!("the exchange `{}` can't be used", config.exchange);
            self.bounded(asked, config, until, excuse, Stage::Checking, &what).await?;
        }
        // On a slow link a single idle channel would be taken and filled before the next one can be opened behind it.
        if was_idle {
            self.give_back(channel);
        }
        Ok(())
    }

    /// Bounds a request. One that a connection does not answer in time condemns the connection, unless it is blocked or
    /// has an excuse.
    async fn bounded<T>(
        &self,
        request: impl Future<Output = lapin::Result<T>>,
        config: &RabbitMqConfig,
        until: Instant,
        excuse: Excuse,
        stage: Stage,
        what: &str,
    ) -> Result<T, PublishError> {
        match timeout_at(until, request).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) if is_limit(&error) => Err(PublishError::new(ErrorKind::Throttled, TOO_FEW_CHANNELS)),
            Ok(Err(error)) => {
                // The library may call a connection alive whose runtime has ended.
                if error.is_io_error() {
                    self.give_up();
                }
                let kind = classify(Fault::of(&error), stage, None).kind;
                Err(PublishError::new(kind, what).with_source(error))
            }
            Err(_) if self.blocked() => Err(blocked()),
            Err(_) if excuse.is_behind || self.confirms.load(Ordering::Relaxed) != excuse.confirms => {
                let detail = format!("{what}: the connection is still busy with earlier messages");
                Err(PublishError::new(ErrorKind::Throttled, detail))
            }
            Err(_) => {
                self.give_up();
                let kind = classify(Fault::TimedOut, stage, None).kind;
                let waited = config.connect_timeout;
                Err(PublishError::new(kind, format!("{what} within connect_timeout ({waited:?})")))
            }
        }
    }

    /// A connection that the user opened is judged by the library alone: it may recover, and can't be opened again here.
    fn give_up(&self) {
        if self.socket.lock().unwrap_or_else(PoisonError::into_inner).take().is_some() {
            self.given_up.store(true, Ordering::Relaxed);
        }
    }

    async fn close(&self, config: &RabbitMqConfig) {
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).clear();
        // A failure or a time-out here means that the broker ends the connection by itself; all was flushed before.
        let _ = timeout(config.connect_timeout, self.connection.close(REPLY_SUCCESS, "OK".into())).await;
        self.give_up();
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("connected", &self.alive()).finish_non_exhaustive()
    }
}

/// The way to the broker: the live session, or how to get one.
pub(crate) struct Link {
    state: Mutex<LinkState>,
}

#[derive(Default)]
struct LinkState {
    session: Option<Arc<Session>>,
    /// When the last attempt failed, and how: for those who waited for it meanwhile.
    failed: Option<(Instant, PublishError)>,
    /// Empty if the application supplied the connection.
    nodes: Nodes,
}

impl Link {
    pub(crate) fn to(uris: Vec<AMQPUri>) -> Self {
        Self { state: Mutex::new(LinkState { nodes: Nodes::new(uris), ..LinkState::default() }) }
    }

    pub(crate) fn over(connection: Connection) -> Self {
        let session = Session::new(connection, None);
        Self { state: Mutex::new(LinkState { session: Some(Arc::new(session)), ..LinkState::default() }) }
    }

    /// The live session, connecting if need be. One attempt at a time; the others share its outcome.
    pub(crate) async fn session(&self, config: &RabbitMqConfig) -> Result<Arc<Session>, PublishError> {
        let asked = Instant::now();
        let Ok(mut state) = timeout(config.connect_timeout, self.state.lock()).await else {
            return Err(unavailable("another attempt to connect to rabbitmq is still in progress"));
        };
        if let Some(session) = state.session.as_ref().filter(|session| session.alive()) {
            return Ok(Arc::clone(session));
        }
        if state.nodes.is_empty() {
            return Err(unavailable("the supplied connection is closed and cannot be reopened by the publisher"));
        }
        if let Some((_, error)) = state.failed.as_ref().filter(|(at, _)| *at >= asked) {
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

impl fmt::Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Link").finish_non_exhaustive()
    }
}

/// As many channels are open as the broker allows.
fn is_limit(error: &lapin::Error) -> bool {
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
