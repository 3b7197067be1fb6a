//! A publisher's open connection, its pool of channels in confirm mode, and the requests that it makes on them.
//!
//! Workers take a channel from the pool for each group of messages, and give it back afterwards. The connection manager
//! replaces the whole session once [`Session::is_alive`] is false.
//!
//! Besides publishes, a session makes two requests: it opens channels, and it checks that the exchange exists. If one
//! of them times out, the connection may be dead, or the request may only be waiting behind published messages. The
//! counters in `Traffic` tell the two apart.
//!
//! There are two ways to give up a connection, and both set `needs_replacement`:
//! - One that could not open a channel keeps its socket open, so requests in flight may finish.
//! - A dead one is abandoned. Its socket is also shut down at once, which `Ownership::Abandoned` records.
//!
//! Neither happens to a connection that the application supplied, which the publisher cannot reopen.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lapin::options::{BasicQosOptions, ConfirmSelectOptions, ExchangeDeclareOptions};
use lapin::types::{FieldTable, ShortString};
use lapin::{Channel, Connection, ExchangeKind};
use outbox_core::{ErrorKind, PublishError};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout, timeout_at};

use super::blocked;
use super::socket::SocketGuard;
use super::traffic::{Traffic, TrafficSnapshot};
use crate::config::RabbitMqConfig;
use crate::error::{ACCESS_REFUSED, Fault, REPLY_SUCCESS, Stage, classify_request};

const TOO_FEW_CHANNELS: &str =
    "`channels` exceeds the connection's channel limit: lower it, or raise the broker's channel_max";

/// An open connection and its idle channels.
pub(crate) struct Session {
    connection: Connection,
    ownership: Mutex<Ownership>,
    /// The pool: channels with no publish in flight, at most `RabbitMqConfig::channels` of them.
    idle: Mutex<VecDeque<Channel>>,
    /// Set when the connection was given up in either way. lapin's own status is not enough: it may report the
    /// connection as open until the heartbeat expires, or indefinitely if the runtime that opened it has shut down.
    needs_replacement: AtomicBool,
    traffic: Traffic,
}

impl Session {
    pub(super) fn new(connection: Connection, ownership: Ownership) -> Self {
        Self {
            connection,
            ownership: Mutex::new(ownership),
            idle: Mutex::default(),
            needs_replacement: AtomicBool::new(false),
            traffic: Traffic::default(),
        }
    }

    pub(crate) const fn connection(&self) -> &Connection {
        &self.connection
    }

    pub(crate) const fn traffic(&self) -> &Traffic {
        &self.traffic
    }

    /// Whether the broker is blocking publishers because of a memory or disk alarm.
    pub(crate) fn is_blocked(&self) -> bool {
        self.connection.status().blocked()
    }

    pub(crate) fn is_alive(&self) -> bool {
        self.connection.status().connected() && !self.needs_replacement.load(Ordering::Relaxed)
    }

    pub(crate) fn frame_max(&self) -> usize {
        usize::try_from(self.connection.configuration().frame_max()).unwrap_or(usize::MAX)
    }

    /// Takes an idle channel or opens a new one, for the caller's exclusive use.
    pub(crate) async fn acquire_channel(&self, config: &RabbitMqConfig) -> Result<Channel, PublishError> {
        if let Some(channel) = self.take_idle_channel() {
            return Ok(channel);
        }

        self.open_channel(self.start_timing(config, CallerUnsentMessages::NONE)).await
    }

    /// Takes the first idle channel that is still open, and discards the closed ones before it.
    fn take_idle_channel(&self) -> Option<Channel> {
        let mut idle = self.idle.lock();
        while let Some(channel) = idle.pop_front() {
            if channel.status().connected() {
                return Some(channel);
            }
        }
        None
    }

    async fn open_channel(&self, timing: RequestTiming) -> Result<Channel, PublishError> {
        let open = async {
            let channel = self.create_channel().await?;
            channel.confirm_select(ConfirmSelectOptions::default()).await?;
            Ok(channel)
        };

        self.await_request(open, timing, Request::OpenChannel).await
    }

    /// Opens a channel that is not in confirm mode, and must stay out of the pool. The caller sets the timeout.
    pub(crate) async fn create_channel(&self) -> lapin::Result<Channel> {
        self.connection.create_channel().await.inspect_err(|error| self.retire_after_channel_error(error))
    }

    /// Retires the connection after a channel could not be opened, because further attempts could fail too. Reaching
    /// the channel limit does not count, because a new connection would have the same limit.
    fn retire_after_channel_error(&self, error: &lapin::Error) {
        let is_owned = matches!(*self.ownership.lock(), Ownership::Owned { .. });
        if is_owned && !is_channel_limit(error) {
            self.needs_replacement.store(true, Ordering::Relaxed);
        }
    }

    /// Returns a channel to the pool. Every publish on it must have been acked or nacked.
    pub(crate) fn release_channel(&self, channel: Channel) {
        if channel.status().connected() {
            self.idle.lock().push_back(channel);
        }
    }

    /// Checks that the exchange exists. Uses a channel exclusively, because the broker closes the channel if the
    /// exchange is missing.
    pub(crate) async fn check_exchange(
        &self,
        config: &RabbitMqConfig,
        caller_unsent: CallerUnsentMessages,
    ) -> Result<(), PublishError> {
        let timing = self.start_timing(config, caller_unsent);

        if let Some(channel) = self.take_idle_channel() {
            self.look_up_exchange(&channel, config, timing).await?;
            self.release_channel(channel);
            return Ok(());
        }

        // A first publish should open all its channels before it sends. Otherwise, on a slow link, opening them can
        // time out behind its messages. So drop this channel, which closes it, instead of putting it into the pool.
        let channel = self.open_channel(timing).await?;
        self.look_up_exchange(&channel, config, timing).await
    }

    async fn look_up_exchange(
        &self,
        channel: &Channel,
        config: &RabbitMqConfig,
        timing: RequestTiming,
    ) -> Result<(), PublishError> {
        if config.uses_default_exchange() {
            // That exchange always exists and cannot be declared, but callers also need to know that the broker
            // responds. This request needs no permission, and has no effect on a channel that only publishes.
            let round_trip = channel.basic_qos(0, BasicQosOptions::default());
            return self.await_request(round_trip, timing, Request::CheckExchange("amq.default")).await;
        }

        let exchange = config.exchange.as_str();
        let name = ShortString::try_new(exchange)
            .map_err(|error| PublishError::new(ErrorKind::Misconfigured, error.to_string()))?;
        // A passive declare only looks the exchange up, and ignores the kind that it is given.
        let options = ExchangeDeclareOptions { passive: true, ..ExchangeDeclareOptions::default() };

        let declare = async {
            match channel.exchange_declare(name, ExchangeKind::Topic, options, FieldTable::default()).await {
                // Some RabbitMQ versions require more than write permission for a passive declare. A refusal still
                // proves that the broker is up.
                Err(error) if matches!(Fault::of(&error), Fault::Closed(ACCESS_REFUSED, _)) => Ok(()),
                result => result,
            }
        };

        self.await_request(declare, timing, Request::CheckExchange(exchange)).await
    }

    fn start_timing(&self, config: &RabbitMqConfig, caller_unsent: CallerUnsentMessages) -> RequestTiming {
        RequestTiming {
            deadline: Instant::now() + config.connect_timeout,
            connect_timeout: config.connect_timeout,
            traffic_at_start: self.traffic.snapshot(caller_unsent.count),
        }
    }

    /// Awaits a request until its deadline.
    async fn await_request<T>(
        &self,
        response: impl Future<Output = lapin::Result<T>>,
        timing: RequestTiming,
        request: Request<'_>,
    ) -> Result<T, PublishError> {
        match timeout_at(timing.deadline, response).await {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(self.on_request_error(error, request)),
            Err(_) => Err(self.on_request_timeout(timing, request)),
        }
    }

    /// Classifies a failed request. An I/O error abandons the connection.
    fn on_request_error(&self, error: lapin::Error, request: Request<'_>) -> PublishError {
        // The channels that are open keep working, so report `Throttled`, on which the relay only slows down.
        if is_channel_limit(&error) {
            return PublishError::new(ErrorKind::Throttled, TOO_FEW_CHANNELS);
        }

        // lapin may still report the connection as open after its runtime has shut down.
        if error.is_io_error() {
            self.abandon();
        }

        let kind = classify_request(Fault::of(&error), request.stage());
        PublishError::new(kind, request.failure_text()).with_source(error)
    }

    /// Classifies a timeout. It abandons the connection, unless the broker has blocked it or it is busy with earlier
    /// messages.
    fn on_request_timeout(&self, timing: RequestTiming, request: Request<'_>) -> PublishError {
        if self.is_blocked() {
            return blocked();
        }

        let failure_text = request.failure_text();
        if self.traffic.was_busy_since(timing.traffic_at_start) {
            let detail = format!("{failure_text}: the connection is still busy with earlier messages");
            return PublishError::new(ErrorKind::Throttled, detail);
        }

        self.abandon();

        let kind = classify_request(Fault::TimedOut, request.stage());
        PublishError::new(kind, format!("{failure_text} within connect_timeout ({:?})", timing.connect_timeout))
    }

    /// Shuts down the socket and marks the session as unusable. Does nothing for a connection supplied by the
    /// application, which may recover and which the publisher cannot reopen.
    fn abandon(&self) {
        let mut ownership = self.ownership.lock();
        if matches!(*ownership, Ownership::Owned { .. }) {
            // This drops the guard, which shuts down the socket.
            *ownership = Ownership::Abandoned;
            self.needs_replacement.store(true, Ordering::Relaxed);
        }
    }

    pub(super) async fn close(&self, config: &RabbitMqConfig) {
        self.idle.lock().clear();

        // Errors and timeouts can be ignored: all publishes have finished, and the broker cleans up the connection.
        let _ = timeout(config.connect_timeout, self.connection.close(REPLY_SUCCESS, "OK".into())).await;
        self.abandon();
    }
}

/// Who may shut down a session's connection.
pub(super) enum Ownership {
    /// The publisher opened the connection. Dropping the guard shuts down its socket.
    Owned { _socket_guard: SocketGuard },
    /// The publisher opened the connection, and has shut it down.
    Abandoned,
    /// The application supplied the connection.
    Supplied,
}

/// The number of the caller's messages that are not yet written to the socket when it makes a request.
///
/// If the request times out, other callers' unsent messages show that the connection is busy rather than dead. The
/// caller's own do not, because it has already waited for them in vain.
#[derive(Clone, Copy)]
pub(crate) struct CallerUnsentMessages {
    pub(crate) count: usize,
}

impl CallerUnsentMessages {
    pub(crate) const NONE: Self = Self { count: 0 };
}

/// A request other than a publish.
#[derive(Clone, Copy)]
enum Request<'a> {
    OpenChannel,
    CheckExchange(&'a str),
}

impl Request<'_> {
    const fn stage(self) -> Stage {
        match self {
            Self::OpenChannel => Stage::Opening,
            Self::CheckExchange(_) => Stage::Checking,
        }
    }

    /// Says what has failed. An error's text starts with this.
    fn failure_text(self) -> String {
        match self {
            Self::OpenChannel => "a channel could not be opened".to_owned(),
            Self::CheckExchange(exchange) => format!("the exchange `{exchange}` can't be used"),
        }
    }
}

/// The time by which a request must finish, and the facts that explain a timeout.
#[derive(Clone, Copy)]
struct RequestTiming {
    deadline: Instant,
    connect_timeout: Duration,
    traffic_at_start: TrafficSnapshot,
}

/// Whether the error means that the connection's channel limit is reached.
fn is_channel_limit(error: &lapin::Error) -> bool {
    matches!(error.kind(), lapin::ErrorKind::ChannelsLimitReached)
}
