//! The session that receives the commit notifications of a database's outboxes, and holds their doorbell locks.
//!
//! Each outbox has a [`Channel`] and a doorbell lock. A process that releases the lock notifies the channel, to tell
//! the others that producers no longer do.
//!
//! The session does not go through a pooler, so its statements can be named ones, which `.persistent(true)` selects.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use sqlx::{Acquire as _, AssertSqlSafe, Executor as _, FromRow, PgConnection};

use super::closed_on_drop::ClosedOnDrop;
use super::sleepers::{Holder, Notification};
use crate::db::error::store_error;
use crate::db::primary::ServerId;
use crate::db::{dedicated, statement};
use crate::doorbell::{Hint, RELEASE_PAYLOAD};
use crate::outboxes::budget::{Expectation, Permits, Reservation};
use crate::outboxes::channel::Channel;
use crate::outboxes::database::{Database, QUICK_CONNECT_TIMEOUT, with_timeout};

/// The timeout for a statement that never waits for a lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for opening the session after a failure, which suggests that the database may hang. Otherwise the
/// shorter `QUICK_CONNECT_TIMEOUT` applies.
const PATIENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// The listening session of one database. Dropping it closes the connection, which releases all locks.
#[derive(Debug)]
pub(super) struct Listener {
    session: ClosedOnDrop,
    pub(super) server: ServerId,
    /// The channels that the session listens to.
    channels: HashSet<Channel>,
    /// The transaction that sent the last commit notification, or `None` if that did not name its transaction.
    last_transaction: Option<Transaction>,
    /// How many doorbell locks the server's lock table has room for.
    pub(super) max_locks: usize,
    /// The connection's place in the process's connection budget. It must be dropped after `session`.
    _reservation: Reservation,
}

impl Listener {
    /// Connects. The process's connection budget has granted `permits` for the session, and `expectation` says whether
    /// the database may hang.
    pub(super) async fn open(
        database: &Database,
        permits: Permits,
        expectation: Expectation,
    ) -> Result<Opened, StoreError> {
        // `connect` opens two connections: the session, and briefly another one to detect a pooler. Each needs a
        // reservation in the budget. The wait for those does not count towards the timeout.
        let _second_connection_reservation = database.budget.reserve_short(expectation).await;
        let session_reservation = database.budget.add_slot(permits).await;

        let limit = match expectation {
            Expectation::Responsive => QUICK_CONNECT_TIMEOUT,
            Expectation::MayHang => PATIENT_CONNECT_TIMEOUT,
        };
        // The future is large, so it is boxed.
        with_timeout(limit, Box::pin(Self::connect(database, session_reservation))).await
    }

    async fn connect(database: &Database, reservation: Reservation) -> Result<Opened, StoreError> {
        let connector = database.config.listen_connector().with_purpose("doorbell");
        let (second_connection, host) = connector.select_host().await?;
        let mut session = ClosedOnDrop::new(dedicated::connect(host).await.map_err(listen_error)?);

        // A pooler is revealed if the two connections share a server process, or one of them changes its process.
        if dedicated::is_pooled(&mut session, second_connection).await.map_err(listen_error)? {
            return Ok(Opened::BehindPooler);
        }

        dedicated::configure(&mut session).await.map_err(listen_error)?;

        // `LISTEN` scans the server's notification queue and can fail on old entries, so remove those first.
        let trim = sqlx::raw_sql(include_str!("../../doorbell/sql/doorbell_trim_queue.sql"));
        session.execute(trim).await.map_err(listen_error)?;

        let max_locks: i64 = statement::query_scalar(include_str!("../sql/doorbell_max_locks.sql"))
            .persistent(true)
            .fetch_one(&mut *session)
            .await
            .map_err(listen_error)?;

        // A failover is noticed as a change from a known server. This session may be the database's only connection,
        // so it must make its server known.
        let server = dedicated::server(&mut session).await.map_err(listen_error)?;
        database.failover().record_first_server(server);

        Ok(Opened::Listening(Box::new(Self {
            session,
            server,
            channels: HashSet::new(),
            last_transaction: None,
            max_locks: usize::try_from(max_locks).unwrap_or(0),
            _reservation: reservation,
        })))
    }

    /// Returns the connection, for other queries. Notifications that arrive meanwhile are buffered.
    pub(super) async fn connection(&mut self) -> Result<&mut PgConnection, StoreError> {
        self.session.acquire().await.map_err(listen_error)
    }

    /// Listens to these channels, then tries their locks without waiting. Returns each channel and its lock's holder.
    pub(super) async fn listen_and_try_locks(
        &mut self,
        channels: &[Channel],
    ) -> Result<Vec<(Channel, Holder)>, StoreError> {
        let mut listen = String::new();
        for &channel in channels {
            let is_new = self.channels.insert(channel);
            if is_new {
                let _ = write!(listen, "LISTEN {channel};"); // writing to a String cannot fail
            }
        }

        let listen_and_lock = async {
            if !listen.is_empty() {
                self.session.execute(sqlx::raw_sql(AssertSqlSafe(listen))).await?;
            }
            statement::query_as(include_str!("../sql/doorbell_lock_many.sql"))
                .persistent(true)
                .bind(table_oids(channels))
                .fetch_all(&mut *self.session)
                .await
        };
        let attempts: Vec<LockAttempt> = await_response(listen_and_lock).await?;

        Ok(attempts.iter().map(|attempt| (attempt.channel, attempt.holder())).collect())
    }

    /// Releases the locks, then notifies the other processes.
    pub(super) async fn unlock(&mut self, channels: &[Channel]) -> Result<(), StoreError> {
        let query = statement::query(include_str!("../sql/doorbell_unlock_many.sql"))
            .persistent(true)
            .bind(table_oids(channels))
            .bind(RELEASE_PAYLOAD);
        await_response(query.execute(&mut *self.session)).await?;
        Ok(())
    }

    /// Releases all locks and tells the other processes, which then take over at once.
    pub(super) async fn hand_over(&mut self) -> Result<(), StoreError> {
        let query = statement::query(include_str!("../sql/doorbell_release_all.sql"))
            .persistent(true)
            .bind(table_oids(&self.channels))
            .bind(RELEASE_PAYLOAD);
        await_response(query.execute(&mut *self.session)).await?;
        Ok(())
    }

    /// Whether any commit is waiting for the server-wide lock that serializes `NOTIFY`.
    pub(super) async fn has_notify_contention(&mut self) -> Result<bool, StoreError> {
        let query =
            statement::query_scalar(include_str!("../../doorbell/sql/doorbell_contention.sql")).persistent(true);
        await_response(query.fetch_one(&mut *self.session)).await
    }

    pub(super) async fn unlisten(&mut self, channel: Channel) -> Result<(), StoreError> {
        let was_listening = self.channels.remove(&channel);
        if !was_listening {
            return Ok(());
        }

        let unlisten = sqlx::raw_sql(AssertSqlSafe(format!("UNLISTEN {channel}")));
        await_response(self.session.execute(unlisten)).await?;
        Ok(())
    }

    /// Waits for a notification, and returns it with its channel. Cancel safe.
    ///
    /// A transaction can notify an outbox's channel several times. Only the first of those is returned.
    pub(super) async fn recv(&mut self) -> Result<(Channel, Notification), StoreError> {
        loop {
            let Some(notification) = self.session.try_recv().await.map_err(listen_error)? else {
                return Err(StoreError::new(StoreErrorKind::Unavailable, "the listening connection closed"));
            };
            let Some(channel) = Channel::parse(notification.channel()) else { continue };

            if notification.payload() == RELEASE_PAYLOAD {
                return Ok((channel, Notification::Handoff));
            }

            // A notification that does not name its transaction never counts as a repeat.
            let hint = Hint::parse(notification.payload());
            let transaction = hint.transaction.map(|id| Transaction { channel, id });
            let is_repeat = transaction.is_some() && transaction == self.last_transaction;
            if !is_repeat {
                self.last_transaction = transaction;
                return Ok((channel, Notification::Commit));
            }
        }
    }
}

/// The result of [`Listener::open`].
pub(super) enum Opened {
    Listening(Box<Listener>),
    /// The connection goes through a pooler in transaction mode, where listening cannot work.
    BehindPooler,
}

/// A transaction that has written to one outbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Transaction {
    channel: Channel,
    id: u64,
}

/// A row of `doorbell_lock_many.sql`.
#[derive(FromRow)]
struct LockAttempt {
    #[sqlx(flatten)]
    channel: Channel,
    is_acquired: bool,
    is_held_by_relay: bool,
}

impl LockAttempt {
    const fn holder(&self) -> Holder {
        if self.is_acquired {
            Holder::ThisProcess
        } else if self.is_held_by_relay {
            Holder::OtherProcess
        } else {
            // The attempt has failed because a producer's open transaction has the lock in shared mode.
            Holder::None
        }
    }
}

/// Returns the array by which the statements identify channels and their locks.
fn table_oids<'a>(channels: impl IntoIterator<Item = &'a Channel>) -> Vec<i64> {
    channels.into_iter().map(|channel| channel.table_oid).collect()
}

/// Awaits a statement for up to [`RESPONSE_TIMEOUT`].
async fn await_response<T>(call: impl Future<Output = sqlx::Result<T>>) -> Result<T, StoreError> {
    with_timeout(RESPONSE_TIMEOUT, async { call.await.map_err(listen_error) }).await
}

fn listen_error(error: sqlx::Error) -> StoreError {
    store_error("listening for commit notifications", error)
}
