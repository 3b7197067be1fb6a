//! The doorbell: an idle relay sleeps until a producer's commit rings.
//!
//! A trigger notifies only while a relay sleeps, so producers pay next to nothing while there is work. When it may sleep
//! is decided by [`state`], without I/O; a test searches every interleaving of it. [`listener`] is the session that listens.
//! The fallback poll is always on: only the death of the key's holder needs it.

mod listener;
mod notify_rate;
mod routes;
mod state;

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::units::format_duration;
use outbox_core::{Backoff, Beat, ConfigError, WakeCause, Wakeup};
use tokio::time::{Instant, sleep};

use self::listener::{ListenError, Listener};
use self::notify_rate::NotifyRate;
use self::routes::{RouteWakeup, Routes};
use self::state::{Holder, Input, LockResult, State};
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::schema::SchemaName;

/// Where commits come so often, a relay that has just been rung stays awake for this long: to sleep between them would
/// make each of them notify.
const LINGER: Duration = Duration::from_millis(20);

/// The delay between lock attempts while producers hold the lock. Each attempt costs a read, so it grows while reads are empty.
const BUSY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(2), Duration::from_millis(50));

/// How often a sleeping relay may read without having been rung: below it would read all the time, and above clocks overflow.
const FALLBACK_RANGE: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);

/// Between two tries to open the listening session, on average: half of it at least, so that relays which lost theirs
/// together do not come back together.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Wakes idle routes on commit, using `LISTEN`/`NOTIFY`. While [`run`](Self::run) is not running or cannot listen, routes
/// poll with a backoff from 2 ms to 50 ms.
#[derive(Debug)]
pub struct Doorbell {
    routes: Arc<Routes>,
    listening: Connector,
    notifying: Connector,
    schema: SchemaName,
    fallback: Duration,
}

/// The state of a [`Doorbell`]. Cheap to clone; never queries the database.
#[derive(Debug, Clone)]
pub struct DoorbellHealth {
    routes: Arc<Routes>,
}

impl DoorbellHealth {
    /// Whether a session is listening. If not, idle routes poll.
    #[must_use]
    pub fn is_listening(&self) -> bool {
        self.routes.is_listening()
    }
}

/// The reason that commit notifications are unavailable. The message includes the fix and no secrets.
#[derive(Debug, thiserror::Error)]
#[error(transparent)]
pub struct DoorbellError(ListenError);

impl DoorbellError {
    /// Whether the trigger is missing or disabled.
    #[must_use]
    pub const fn lacks_trigger(&self) -> bool {
        matches!(self.0, ListenError::NoTrigger { .. })
    }

    /// Whether notifications don't reach the connection, as behind a pooler in transaction mode.
    #[must_use]
    pub const fn lacks_notifications(&self) -> bool {
        matches!(self.0, ListenError::Pooled | ListenError::NoEcho)
    }
}

impl Doorbell {
    /// Creates a doorbell, using `listen_url` if set. `fallback` is the polling interval in the absence of notifications,
    /// from 10 ms to 365 days.
    ///
    /// # Errors
    /// Returns [`ConfigError`] for an invalid value. Does not connect.
    pub fn new(config: &PgConfig, fallback: Duration) -> Result<Self, ConfigError> {
        config.listen_options()?;
        let (listening, notifying) = (config.listen_connector(), config.validated_connector()?);
        if !FALLBACK_RANGE.contains(&fallback) {
            let (min, max) = (format_duration(*FALLBACK_RANGE.start()), format_duration(*FALLBACK_RANGE.end()));
            let problem = format!("must be {min} to {max}, got {}", format_duration(fallback));
            return Err(ConfigError::new("fallback", problem));
        }
        let schema = config.schema.clone();
        Ok(Self { routes: Routes::new(), listening, notifying, schema, fallback })
    }

    /// Returns a wakeup source for one route.
    #[must_use]
    pub fn wakeup(&self) -> Box<dyn Wakeup> {
        Box::new(RouteWakeup::new(&self.routes))
    }

    /// Returns a state handle.
    #[must_use]
    pub fn health(&self) -> DoorbellHealth {
        DoorbellHealth { routes: Arc::clone(&self.routes) }
    }

    /// Tests that notifications arrive, using a temporary session.
    ///
    /// # Errors
    /// Returns [`DoorbellError`] if notifications would not arrive.
    pub async fn check(&self) -> Result<(), DoorbellError> {
        let opened = Listener::open(&self.listening, &self.notifying, &self.schema).await;
        opened.map(drop).map_err(DoorbellError)
    }

    /// Listens until dropped, reconnecting after outages.
    ///
    /// # Cancel safety
    /// Dropping the future closes the listening session; the routes poll from then on.
    pub async fn run(self) -> Infallible {
        let _guard = self.routes.wake_on_drop();
        let mut last_logged = String::new();
        loop {
            let error = match Listener::open(&self.listening, &self.notifying, &self.schema).await {
                Ok(mut listener) => {
                    tracing::info!("listening for commit notifications; idle routes wake on commit");
                    last_logged.clear();
                    self.routes.set_listening(true);
                    let error = self.serve(&mut listener).await;
                    self.routes.set_listening(false);
                    error
                }
                Err(error) => error,
            };
            self.routes.wake(WakeCause::Doorbell);
            // Each reason once until it listens again; an outage is told by the routes.
            let text = error.to_string();
            if text == last_logged {
                tracing::debug!(error = text, "the doorbell is still not listening");
            } else {
                tracing::warn!(error = text, "commit notifications are unavailable; idle routes poll every 50 ms");
                last_logged = text;
            }
            sleep(RECONNECT_DELAY.mul_f64(0.5 + fastrand::f64())).await;
        }
    }

    /// Goes from state to state until the session is lost.
    async fn serve(&self, listener: &mut Listener) -> ListenError {
        let mut state = State::Awake;
        // A ring wakes all relays together: the fallback parts them again.
        let (opened, beat) = (Instant::now(), Beat::new(self.fallback, fastrand::f64()));
        let mut rate = NotifyRate::default();
        let (mut attempt, mut found) = (1_u32, self.routes.found_count());
        // A commit has rung, and what it told of is not all read yet.
        let (mut cause, mut commit_pending) = (WakeCause::Check, false);
        loop {
            let input = match state {
                State::Awake => {
                    rate.stop_measuring();
                    let linger = if rate.is_low() { Duration::ZERO } else { LINGER };
                    tokio::select! {
                        () = self.routes.until_idle(linger) => Ok(Input::Idle),
                        lost = listener.discard_notifications() => Err(lost),
                    }
                }
                State::Locking => {
                    let response = self.poll_routes_during(listener.is_check_due(), listener.try_lock()).await;
                    if matches!(response, Ok(LockResult::HeldByProducers)) {
                        rate.record_lock_conflict();
                        let is_quiet = std::mem::replace(&mut found, self.routes.found_count()) == found;
                        attempt = if is_quiet { attempt.saturating_add(1) } else { 1 };
                        sleep(BUSY_BACKOFF.delay(attempt)).await;
                    }
                    response.map(Input::LockAttempted)
                }
                State::Verifying(holder) => {
                    rate.start_measuring(Instant::now());
                    let verified = self.routes.read_once_more(std::mem::replace(&mut cause, WakeCause::Check));
                    tokio::select! {
                        input = verified => Ok(input),
                        notification = listener.recv(holder) => notification.map(Input::from),
                        // One route may be held up by its destination for long; the others are not to wait for it.
                        () = sleep(beat.pause(opened.elapsed())) => self.fallback_poll(listener, holder).await,
                    }
                }
                State::Asleep(holder) => {
                    tokio::select! {
                        () = self.routes.until_events_found() => Ok(Input::EventsFound),
                        notification = listener.recv(holder) => notification.map(Input::from),
                        () = sleep(beat.pause(opened.elapsed())) => self.fallback_poll(listener, holder).await,
                    }
                }
                State::Unlocking => listener.unlock().await.map(|()| Input::Unlocked),
            };
            let input = match input {
                Ok(input) => input,
                Err(error) => return error,
            };
            match input {
                Input::CommitNotified => {
                    rate.record_notification(Instant::now(), self.routes.active_count());
                    (cause, commit_pending) = (WakeCause::Doorbell, true);
                    if rate.is_contention_check_due() && state.holds_lock() {
                        match listener.has_notify_contention().await {
                            Ok(true) => rate.record_contention(),
                            Ok(false) => {}
                            Err(error) => return error,
                        }
                    }
                }
                // Its holder had a reason, which the other relays need not find out one by one.
                Input::ReleaseNotified => rate.record_contention(),
                Input::Idle => commit_pending = false,
                _ => {}
            }
            // Work that no commit has told of may mean that nobody rings any more. And who owns nothing has no use for the key.
            let stays_asleep = commit_pending && rate.is_low() && self.routes.active_count() > 0;
            let next = state.next(if stays_asleep { input.at_low_rate() } else { input });
            if next.is_awake() && !state.is_awake() {
                self.routes.wake(WakeCause::Doorbell);
            } else if !next.is_awake() && state.is_awake() {
                self.routes.sleep();
            }
            state = next;
        }
    }

    /// What the fallback finds to do. To ask for the key is a sign of life too.
    async fn fallback_poll(&self, listener: &mut Listener, holder: Holder) -> Result<Input, ListenError> {
        match holder {
            Holder::OtherRelay if listener.is_check_due() => Ok(Input::HolderUnconfirmed),
            _ => {
                self.poll_routes_during(listener.is_check_due(), listener.health_check()).await.map(|()| Input::Recheck)
            }
        }
    }

    /// Awaits an answer that may never come, where nothing has come for long: until then the routes poll.
    async fn poll_routes_during<T>(&self, is_check_due: bool, response: impl Future<Output = T>) -> T {
        if is_check_due {
            self.routes.wake(WakeCause::Check);
        }
        let response = response.await;
        if is_check_due {
            self.routes.sleep();
        }
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fallback_that_would_spin_is_refused() {
        let of = |fallback| Doorbell::new(&PgConfig::new("postgres://h/d"), fallback);
        for fallback in [Duration::ZERO, Duration::from_millis(9), Duration::MAX] {
            assert_eq!(of(fallback).unwrap_err().field, "fallback", "{fallback:?}");
        }
        assert!(of(Duration::from_millis(10)).is_ok());
    }
}
