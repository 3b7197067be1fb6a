//! The doorbell: an idle relay sleeps until a producer's commit notifies it.
//!
//! PostgreSQL serializes commits that call `NOTIFY`, so producers notify only while a relay sleeps. They detect this
//! through the *doorbell lock*, an advisory lock with the two-part key (1869968482, OID of `events`). Producers take it
//! in shared mode, and a relay takes it in exclusive mode before it sleeps. Neither ever waits for it.
//!
//! The producer's side is this trigger from `migrations/20261229000003_doorbell_hint.up.sql`. Its function notifies
//! the channel `'outbox_' || TG_RELID` with a *hint*: the transaction's ID, and the event's bucket and types.
//!
//! ```sql
//! CREATE OR REPLACE TRIGGER outbox_doorbell AFTER INSERT ON events FOR EACH ROW
//!   WHEN (NOT pg_try_advisory_xact_lock_shared(1869968482, 'events'::regclass::integer))
//!   EXECUTE FUNCTION ring_doorbell();
//! ```
//!
//! A relay has two modes. While it is *awake*, its routes poll. While it *sleeps*, they read only on request, such as
//! after a notification. To *wake* is to return to polling.
//!
//! A requested read can end in two ways. Normally the route reads again until a read is empty: it finds no events.
//! If later commits are known to notify, it stops once a read reaches the end of the table, with or without events.
//!
//! # The doorbell argument
//!
//! This section shows that no wakeup is lost: a relay never stays asleep while a committed event is unread.
//!
//! ## PostgreSQL facts
//!
//! - **F1.** The trigger's condition is evaluated for each inserted row, inside the producer's transaction.
//! - **F2.** Shared and exclusive advisory locks conflict. A transaction-level lock is released only after the commit
//!   is visible to new snapshots.
//! - **F3.** A notification is delivered to every listening session, but only after its transaction's commit is
//!   visible.
//! - **F4.** A session-level lock is held until it is unlocked or the session ends. Unlocking takes effect immediately,
//!   without waiting for a commit.
//!
//! ## Steps
//!
//! 1. **Every producer holds the shared lock or notifies.** If the trigger gets the lock, the producer holds it until
//!    its events are visible. If not, it sends the event's hint when it commits (F1, F2, F3).
//! 2. **The relay listens before it tries the lock.** One dedicated session does both, so it receives every
//!    notification sent from then on (F3).
//! 3. **The relay sleeps only if some relay, this one or another, holds the exclusive lock.** Once the last read of
//!    every route was empty:
//!    - The relay discards the notifications that it has received, and then tries the lock.
//!    - If producers hold the lock, the relay waits, reads and starts over.
//!    - If it acquires the lock, or sees in `pg_locks` that another relay holds it, it goes on. Call that moment `T`.
//! 4. **Every event is visible at `T` or is followed by a notification, for as long as the lock stays held.** No
//!    producer holds the shared lock at `T` or can get it afterwards (F2). A producer that got it earlier has therefore
//!    ended, and all others notify (step 1). A discarded notification belongs to a commit that was visible before `T`
//!    (F3).
//! 5. **Every route reads once more after `T`.** That read finds the events that were visible at `T`, by the
//!    [watermark argument](crate::reader). The relay sleeps only when every route has reported an empty read that
//!    started after `T`, and it disregards the reads that started earlier. A route without buckets has nothing to
//!    read. If a read finds events, the relay wakes, unless commits are rare and known to notify.
//! 6. **Every later notification makes the event's owner read.** That read starts after the event is visible (F3).
//!    - Before each read, a route announces to the doorbell which buckets it owns. It also reads whenever it gains one.
//!      If it has announced the event's bucket when the hint arrives, it is asked to read. If not, its first read of
//!      that bucket is yet to start.
//!    - A route that has announced nothing reads after every hint. So does every route if the hint cannot be parsed.
//!    - A transaction's events become visible together, so a route reads once for all of its hints.
//! 7. **After a notification, the commit rate decides whether the relay wakes.**
//!    - At a low rate, it stays asleep, and the lock stays held. One read to the end of the table is then enough: by
//!      step 4, any event that it missed notifies.
//!    - At a high rate, it wakes, releases the lock if it is the holder, and polls until it returns to step 3.
//! 8. **The relay that holds the lock unlocks first and then notifies the other relays.** Producers stop notifying
//!    once the lock is free, so relays that sleep under another relay's lock must wake. Each of them saw the lock held
//!    at its own `T`, so the release notification is sent after it discarded notifications, and wakes it (F3, F4). In
//!    the opposite order, a relay could wake, see the lock still held and sleep again, with no notification to follow.
//!
//! ## Failures
//!
//! These cases are outside the argument. They delay events but do not lose them.
//!
//! - If the holder's session ends, the lock is released without a notification. The other relays rely on the *fallback
//!   poll*, a periodic read that always runs during sleep. Each tries the lock again once its own listening session
//!   has run no query for 10 s.
//! - If the trigger does not fire, the fallback poll finds the events. The holder's health check detects a missing or
//!   disabled trigger and a replaced table.
//! - If the relay's own session fails, its routes poll until it has reconnected.
//! - A route with very many events in flight can get an empty read although newer events exist. The fallback poll
//!   finds those. (A read must list the events in flight to exclude them, and `reader::cursor::bounds` limits that.)
//!
//! PostgreSQL refuses to prepare a transaction that has notified, so two-phase commit cannot be used with the doorbell.
//!
//! # Modules
//!
//! - `state` holds the state machine for steps 3 to 8. Its tests search every interleaving with the fallback poll
//!   disabled.
//! - `driver` runs the state machine, and `listener` is its database session.
//! - `fallback` schedules the fallback polls, and `unseen_events` tells the driver that a route has found events.
//! - `routes` tracks which routes are idle, and `wakeup` makes each route wait between its reads.
//! - `hint` says which routes a notification concerns.
//! - `notify_rate` decides whether the commit rate is low.

mod driver;
mod fallback;
mod hint;
mod listener;
mod notify_rate;
mod routes;
mod state;
mod unseen_events;
mod wakeup;

use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::units::format_duration;
use outbox_core::{ConfigError, Wakeup};
use tokio::time::sleep;

use self::driver::Driver;
pub(crate) use self::hint::Hint;
use self::listener::{ListenError, Listener};
pub(crate) use self::listener::{RELEASE_PAYLOAD, TriggerStatus};
pub(crate) use self::notify_rate::NotifyRate;
use self::routes::Routes;
use self::wakeup::RouteWakeup;
use crate::db::config::PgConfig;
use crate::db::connect::Connector;
use crate::db::primary;
use crate::db::schema::SchemaName;

/// The valid fallback poll intervals. A shorter one would read continuously, and a longer one could overflow the clock.
const FALLBACK_RANGE: RangeInclusive<Duration> = Duration::from_millis(10)..=Duration::from_secs(365 * 24 * 3600);

/// The average delay before reopening the listening session. Jitter of 50% in either direction keeps relays that lost
/// their sessions together from reconnecting together.
const RECONNECT_DELAY: Duration = Duration::from_secs(5);

/// Makes idle routes read on commit, using `LISTEN`/`NOTIFY`. While [`run`](Self::run) is not running or cannot listen,
/// routes poll with a backoff from 2 ms to 50 ms.
#[derive(Debug)]
pub struct Doorbell {
    routes: Arc<Routes>,
    /// Opens the listening session.
    listen_connector: Connector,
    /// Opens the connection that sends a test notification to that session.
    echo_connector: Connector,
    schema: SchemaName,
    fallback: Duration,
}

impl Doorbell {
    /// Creates a doorbell, using `listen_url` if set. `fallback` is the polling interval in the absence of
    /// notifications, from 10 ms to 365 days.
    ///
    /// # Errors
    /// Returns [`ConfigError`] for an invalid value. Does not connect.
    pub fn new(config: &PgConfig, fallback: Duration) -> Result<Self, ConfigError> {
        let listen_connector = config.validated_listen_connector()?.with_purpose("doorbell");
        let echo_connector = config.validated_connector()?.with_purpose("doorbell");

        if !FALLBACK_RANGE.contains(&fallback) {
            let min = format_duration(*FALLBACK_RANGE.start());
            let max = format_duration(*FALLBACK_RANGE.end());
            let problem = format!("must be {min} to {max}, got {}", format_duration(fallback));
            return Err(ConfigError::new("fallback", problem));
        }

        Ok(Self { routes: Routes::new(), listen_connector, echo_connector, schema: config.schema.clone(), fallback })
    }

    /// Returns a wakeup source for one route.
    #[must_use]
    pub fn wakeup(&self) -> Box<dyn Wakeup> {
        Box::new(RouteWakeup::new(&self.routes))
    }

    /// Returns a handle that reports whether this doorbell is listening for notifications.
    #[must_use]
    pub fn health(&self) -> DoorbellHealth {
        DoorbellHealth { routes: Arc::clone(&self.routes) }
    }

    /// Tests that notifications arrive, using a temporary session.
    ///
    /// # Errors
    /// Returns [`DoorbellError`] if notifications would not arrive.
    pub async fn check(&self) -> Result<(), DoorbellError> {
        Listener::open(&self.listen_connector, &self.echo_connector, &self.schema).await.map_err(DoorbellError)?;
        Ok(())
    }

    /// Listens until dropped, reconnecting after outages.
    ///
    /// # Cancel safety
    /// Dropping the future closes the listening session; the routes poll from then on.
    pub async fn run(self) -> Infallible {
        // If this future is dropped while the routes sleep, nothing else would make them read again.
        let _guard = self.routes.fall_back_on_drop();
        let mut last_logged = String::new();

        loop {
            let error = match Listener::open(&self.listen_connector, &self.echo_connector, &self.schema).await {
                Ok(listener) => {
                    tracing::info!("listening for commit notifications; idle routes wake on commit");
                    last_logged.clear();
                    self.listen(listener).await
                }
                Err(error) => error,
            };

            self.routes.fall_back_to_polling();

            // Warn only when the error changes. The routes report database outages themselves.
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

    /// Drives the routes until the session fails, or the database's address leads to another server.
    async fn listen(&self, listener: Listener) -> ListenError {
        let server = listener.server;

        self.routes.set_listening(true);
        let error = tokio::select! {
            error = Driver::new(&self.routes, listener, self.fallback).run() => error,
            () = primary::moved(&self.listen_connector, server) => ListenError::Moved,
        };
        self.routes.set_listening(false);
        error
    }
}

/// A handle that reports whether a [`Doorbell`] is listening. Cheap to clone; never queries the database.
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reject_fallback_interval_out_of_range() {
        let of = |fallback| Doorbell::new(&PgConfig::new("postgres://h/d"), fallback);
        for fallback in [Duration::ZERO, Duration::from_millis(9), Duration::MAX] {
            assert_eq!(of(fallback).unwrap_err().field, "fallback", "{fallback:?}");
        }
        assert!(of(Duration::from_millis(10)).is_ok());
    }
}
