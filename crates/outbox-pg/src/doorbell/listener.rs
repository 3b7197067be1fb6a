//! The dedicated database session that receives notifications and holds the doorbell lock.
//!
//! The lock and `LISTEN` both belong to the session, so neither works behind a pooler in transaction mode.
//! [`Listener::open`] therefore tests for one.

use std::time::Duration;

use sqlx::postgres::{PgConnection, PgListener, PgRow};
use sqlx::{Acquire, Connection, Executor, FromRow, Row as _};
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::hint::Hint;
use super::state::{Holder, LockResult};
use crate::SchemaName;
use crate::db::connect::Connector;
use crate::db::primary::ServerId;
use crate::db::{dedicated, statement};

/// The payload with which a relay announces that it has released the doorbell lock. Any other payload is a commit's
/// [`Hint`].
pub(crate) const RELEASE_PAYLOAD: &str = "returned";

/// The timeout for connecting, including authentication.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for a statement that never waits for a lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for receiving the test notification. If it does not arrive, the connection probably goes through a
/// transaction pooler.
const ECHO_TIMEOUT: Duration = Duration::from_secs(2);

/// The time without a query after which the session needs a health check, because sqlx sends no keepalives itself.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// A session that listens on the doorbell's channel. Dropping it releases the doorbell lock.
#[derive(Debug)]
pub(super) struct Listener {
    session: PgListener,
    pub(super) server: ServerId,
    /// The OID of `events`, from which the lock key and the channel name are derived.
    table_oid: i64,
    schema: SchemaName,
    channel: String,
    last_response: Instant,
}

impl Listener {
    /// Connects, verifies that notifications reach this session, and starts listening. Takes no lock.
    ///
    /// `listen_connector` opens the session. `echo_connector`, the relay's ordinary one, sends the test notification.
    pub(super) async fn open(
        listen_connector: &Connector,
        echo_connector: &Connector,
        schema: &SchemaName,
    ) -> Result<Self, ListenError> {
        // Finding a host that works opens a connection to it. The test for a pooler compares that with the session.
        let (test_connection, host) = listen_connector.select_host().await?;
        let mut session = within(CONNECT_TIMEOUT, dedicated::connect(host)).await?;

        let table_oid = checked_table_oid(&mut session, schema).await?;
        reject_pooler(&mut session, test_connection).await?;
        trim_notification_queue(&mut session).await?;
        test_notifications(&mut session, echo_connector).await?;

        let channel = format!("outbox_{table_oid}");
        within(RESPONSE_TIMEOUT, session.listen(&channel)).await?;
        within(RESPONSE_TIMEOUT, dedicated::configure(&mut session)).await?;

        let server = within(RESPONSE_TIMEOUT, dedicated::server(&mut session)).await?;
        Ok(Self { session, server, table_oid, schema: schema.clone(), channel, last_response: Instant::now() })
    }

    /// Discards the notifications received so far, then tries to take the doorbell lock without waiting.
    ///
    /// The caller reads the outbox after the attempt, which finds the commits whose notifications were discarded. In
    /// the opposite order, the notification of a commit that this read misses could be discarded too.
    pub(super) async fn try_lock(&mut self) -> Result<LockResult, ListenError> {
        while self.session.next_buffered().is_some() {}

        // A named prepared statement is safe here, because `open` verified that the session is not pooled.
        let query =
            statement::query_as(include_str!("sql/doorbell_try_lock.sql")).persistent(true).bind(self.table_oid);
        let result: LockResult = within(RESPONSE_TIMEOUT, query.fetch_one(&mut self.session)).await?;

        self.last_response = Instant::now();
        Ok(result)
    }

    /// Releases the doorbell lock and then notifies the other relays.
    pub(super) async fn unlock(&mut self) -> Result<(), ListenError> {
        let query = statement::query(include_str!("sql/doorbell_unlock.sql"))
            .bind(self.table_oid)
            .bind(&self.channel)
            .bind(RELEASE_PAYLOAD);
        within(RESPONSE_TIMEOUT, query.execute(&mut self.session)).await?;

        self.last_response = Instant::now();
        Ok(())
    }

    /// Whether any commit is waiting for the server-wide lock that serializes `NOTIFY`.
    pub(super) async fn has_notify_contention(&mut self) -> Result<bool, ListenError> {
        let query = statement::query_scalar(include_str!("sql/doorbell_contention.sql")).persistent(true);
        let is_contended = within(RESPONSE_TIMEOUT, query.fetch_one(&mut self.session)).await?;

        self.last_response = Instant::now();
        Ok(is_contended)
    }

    /// Receives and discards notifications until the session fails. Unread notifications would stay in the server's
    /// queue, which all its databases share.
    pub(super) async fn discard_notifications(&mut self) -> ListenError {
        loop {
            if let Err(error) = self.recv_any().await {
                return error;
            }
        }
    }

    /// Whether the session has gone without a query for [`HEALTH_CHECK_INTERVAL`].
    pub(super) fn is_health_check_due(&self) -> bool {
        self.last_response.elapsed() >= HEALTH_CHECK_INTERVAL
    }

    /// Verifies that the trigger is still enabled and the table has not been replaced.
    pub(super) async fn check_health(&mut self) -> Result<(), ListenError> {
        if checked_table_oid(&mut self.session, &self.schema).await? != self.table_oid {
            return Err(ListenError::Replaced { schema: self.schema.quoted().to_owned() });
        }

        self.last_response = Instant::now();
        Ok(())
    }

    /// Waits for the next notification that should wake this relay. `holder` says which relay holds the doorbell lock:
    /// if this one does, it ignores the announcements that an earlier holder has released it.
    ///
    /// Cancel safe: a notification that has arrived but was not returned is returned by the next call, or discarded by
    /// [`Listener::try_lock`].
    pub(super) async fn recv(&mut self, holder: Holder) -> Result<Notification, ListenError> {
        loop {
            match self.recv_any().await? {
                Notification::Release if !holder.wakes_on_release() => {}
                notification => return Ok(notification),
            }
        }
    }

    /// Waits for the next notification on the doorbell's channel. Cancel safe.
    async fn recv_any(&mut self) -> Result<Notification, ListenError> {
        loop {
            let Some(notification) = self.session.try_recv().await? else { return Err(ListenError::Closed) };
            if notification.channel() != self.channel {
                continue;
            }

            return Ok(match notification.payload() {
                RELEASE_PAYLOAD => Notification::Release,
                payload => Notification::Commit(Hint::parse(payload)),
            });
        }
    }
}

/// A notification on the doorbell's channel.
#[derive(Debug)]
pub(super) enum Notification {
    /// A producer committed events.
    Commit(Hint),
    /// A relay released the doorbell lock.
    Release,
}

/// The reason that the relay cannot listen for commit notifications.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenError {
    /// The doorbell trigger is missing or disabled.
    #[error(
        "the trigger outbox_doorbell on {schema}.events is missing or disabled; \
         run `outbox-relay migrate up --doorbell`"
    )]
    NoTrigger { schema: String },
    /// `events` has a new OID, so producers use a different lock key and channel.
    #[error("the table {schema}.events has been replaced; restarting the listener")]
    Replaced { schema: String },
    /// Producers now commit on another server.
    #[error("the database's address leads to another server; restarting the listener")]
    Moved,
    /// A pooler shares the session with other clients between transactions.
    #[error(
        "this connection shares its session with others, behind a pooler in transaction mode; \
         set database.listen_url to a direct connection"
    )]
    Pooled,
    /// The test notification did not arrive.
    #[error(
        "a notification sent to this connection did not arrive within {ECHO_TIMEOUT:?}, as behind a pooler in \
         transaction mode; set database.listen_url to a direct connection"
    )]
    NoEcho,
    /// The database did not respond in time.
    #[error("no response from the database within {0:?}")]
    Timeout(Duration),
    #[error("the connection closed")]
    Closed,
    #[error(transparent)]
    Sql(#[from] sqlx::Error),
    #[error(transparent)]
    Connect(#[from] outbox_core::StoreError),
}

/// The row of `doorbell_ready.sql`.
#[derive(FromRow)]
pub(crate) struct TriggerStatus {
    /// The OID of `events`.
    table_oid: i64,
    /// Whether the doorbell trigger exists and fires in ordinary sessions.
    pub(crate) is_enabled: bool,
}

/// Decodes the row of `doorbell_try_lock.sql`.
impl FromRow<'_, PgRow> for LockResult {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        let is_acquired: bool = row.try_get(0)?;
        let is_held_by_relay: bool = row.try_get(1)?;

        if is_acquired {
            Ok(Self::Acquired)
        } else if is_held_by_relay {
            Ok(Self::HeldByRelay)
        } else {
            Ok(Self::HeldByProducers)
        }
    }
}

/// Returns the OID of `events`, or an error if its doorbell trigger is missing or disabled.
async fn checked_table_oid(session: &mut PgListener, schema: &SchemaName) -> Result<i64, ListenError> {
    let lookup = async {
        // The first call runs before a pooler has been ruled out. The driver sends a query in two messages, and only a
        // transaction makes a pooler pass both to the same server process.
        let mut transaction = Acquire::begin(session).await?;
        let trigger: Option<TriggerStatus> = statement::query_as(include_str!("sql/doorbell_ready.sql"))
            .bind(schema.as_str())
            .fetch_optional(&mut *transaction)
            .await?;
        transaction.commit().await?;
        Ok(trigger)
    };

    match within(RESPONSE_TIMEOUT, lookup).await? {
        Some(trigger) if trigger.is_enabled => Ok(trigger.table_oid),
        _ => Err(ListenError::NoTrigger { schema: schema.quoted().to_owned() }),
    }
}

/// Fails behind a pooler. This must precede `LISTEN`, which would persist in a pooled session and affect its later
/// clients.
async fn reject_pooler(session: &mut PgListener, test_connection: PgConnection) -> Result<(), ListenError> {
    if within(CONNECT_TIMEOUT, dedicated::is_pooled(session, test_connection)).await? {
        return Err(ListenError::Pooled);
    }
    Ok(())
}

/// Makes the server remove the notifications that it has delivered from its queue.
///
/// A session's first `LISTEN` scans that queue, and fails on an entry whose transaction is so old that vacuum has
/// removed its commit status.
async fn trim_notification_queue(session: &mut PgListener) -> Result<(), ListenError> {
    within(RESPONSE_TIMEOUT, session.execute(sqlx::raw_sql(include_str!("sql/doorbell_trim_queue.sql")))).await?;
    Ok(())
}

/// Verifies that the session receives a notification that is sent from another connection.
async fn test_notifications(session: &mut PgListener, echo_connector: &Connector) -> Result<(), ListenError> {
    let channel = format!("outbox_echo_{}", Uuid::now_v7().simple());
    within(RESPONSE_TIMEOUT, session.listen(&channel)).await?;

    let sender = echo_connector.connect().await?;
    within(CONNECT_TIMEOUT, send_echo(sender, &channel)).await?;
    await_echo(session, &channel).await?;

    within(RESPONSE_TIMEOUT, session.unlisten(&channel)).await
}

/// Sends the test notification, and closes the connection.
async fn send_echo(mut sender: PgConnection, channel: &str) -> sqlx::Result<()> {
    let mut transaction = Connection::begin(&mut sender).await?;
    statement::query(include_str!("sql/doorbell_notify.sql")).bind(channel).execute(&mut *transaction).await?;
    transaction.commit().await?;

    sender.close().await
}

/// Waits for the test notification, and skips any others.
async fn await_echo(session: &mut PgListener, channel: &str) -> Result<(), ListenError> {
    let deadline = Instant::now() + ECHO_TIMEOUT;
    loop {
        let Ok(received) = timeout_at(deadline, session.try_recv()).await else { return Err(ListenError::NoEcho) };
        let Some(notification) = received? else { return Err(ListenError::Closed) };
        if notification.channel() == channel {
            return Ok(());
        }
    }
}

async fn within<T>(limit: Duration, call: impl Future<Output = Result<T, sqlx::Error>>) -> Result<T, ListenError> {
    match timeout(limit, call).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ListenError::Timeout(limit)),
    }
}
