//! The listening session: one connection that receives notifications and holds the key.

use std::time::Duration;

use sqlx::postgres::{PgConnection, PgListener};
use sqlx::{Acquire, Connection, Executor};
use tokio::time::{Instant, timeout, timeout_at};
use uuid::Uuid;

use super::state::{Holder, LockResult, Notification};
use crate::SchemaName;
use crate::db::connect::Connector;
use crate::db::dedicated;

/// What a relay says with its notification when it has given the key back; producers say nothing.
const RELEASE_PAYLOAD: &str = "returned";

/// The longest time to connect, login included.
const CONNECT_DEADLINE: Duration = Duration::from_secs(10);

/// The longest wait for an answer to a statement that never waits for a lock.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a notification to itself may take: without one there is no session, only somebody's connection.
const ECHO_DEADLINE: Duration = Duration::from_secs(2);

/// An idle session is asked for a sign of life this often: the driver has no keepalive of its own.
const PING_INTERVAL: Duration = Duration::from_secs(10);

/// Why there is no doorbell.
#[derive(Debug, thiserror::Error)]
pub(super) enum ListenError {
    /// The trigger that rings is missing or disabled.
    #[error(
        "the trigger outbox_doorbell on {schema}.events is missing or disabled; run `outbox-relay migrate up --doorbell`"
    )]
    NoTrigger { schema: String },
    /// Producers ring with another table's key.
    #[error("the table {schema}.events has been replaced; restarting the listener")]
    Replaced { schema: String },
    /// A pooler hands the session to others between transactions.
    #[error(
        "this connection shares its session with others, behind a pooler in transaction mode; set database.listen_url to a \
         direct connection"
    )]
    Pooled,
    /// Notifications don't come through.
    #[error(
        "a notification sent to this connection did not arrive within {ECHO_DEADLINE:?}, as behind a pooler in \
         transaction mode; set database.listen_url to a direct connection"
    )]
    NoEcho,
    /// No answer in time.
    #[error("no response from the database within {0:?}")]
    Timeout(Duration),
    /// The connection closed.
    #[error("the connection closed")]
    Closed,
    /// The database error.
    #[error(transparent)]
    Sql(#[from] sqlx::Error),
    #[error(transparent)]
    Connect(#[from] outbox_core::StoreError),
}

#[derive(Debug)]
pub(super) struct Listener {
    listener: PgListener,
    /// The number of the table `events`, whose trigger rings.
    table_oid: i64,
    schema: SchemaName,
    channel: String,
    last_response: Instant,
}

impl Listener {
    /// Connects, listens, and proves that a notification reaches this session before anything is held by it.
    pub(super) async fn open(
        listening: &Connector,
        notifying: &Connector,
        schema: &SchemaName,
    ) -> Result<Self, ListenError> {
        let (second, host) = listening.select_host().await?;
        let mut listener = within(CONNECT_DEADLINE, dedicated::connect(host)).await?;
        let table_oid = checked_table_oid(&mut listener, schema).await?;
        verify_session(&mut listener, second, notifying).await?;
        let channel = format!("outbox_{table_oid}");
        within(RESPONSE_TIMEOUT, listener.listen(&channel)).await?;
        within(RESPONSE_TIMEOUT, dedicated::configure(&mut listener)).await?;
        Ok(Self { listener, table_oid, schema: schema.clone(), channel, last_response: Instant::now() })
    }

    /// Forgets what has rung so far, and then tries to get the key. Never waits for it.
    pub(super) async fn try_lock(&mut self) -> Result<LockResult, ListenError> {
        while self.listener.next_buffered().is_some() {}
        // Prepared once: the session is proved to be its own.
        let query = sqlx::query_as(include_str!("sql/doorbell_try_lock.sql")).bind(self.table_oid);
        let row: (bool, bool) = within(RESPONSE_TIMEOUT, query.fetch_one(&mut self.listener)).await?;
        self.last_response = Instant::now();
        Ok(match row {
            (true, _) => LockResult::Acquired,
            (false, true) => LockResult::HeldByRelay,
            (false, false) => LockResult::HeldByProducers,
        })
    }

    /// Gives the key back, and notifies whom it covered.
    pub(super) async fn unlock(&mut self) -> Result<(), ListenError> {
        let query = sqlx::query(include_str!("sql/doorbell_unlock.sql")).persistent(false);
        let query = query.bind(self.table_oid).bind(&self.channel).bind(RELEASE_PAYLOAD).execute(&mut self.listener);
        within(RESPONSE_TIMEOUT, query).await?;
        self.last_response = Instant::now();
        Ok(())
    }

    /// Whether commits that notify wait for each other at this moment.
    pub(super) async fn has_notify_contention(&mut self) -> Result<bool, ListenError> {
        let contended = sqlx::query_scalar(include_str!("sql/doorbell_contention.sql")).fetch_one(&mut self.listener);
        let contended = within(RESPONSE_TIMEOUT, contended).await?;
        self.last_response = Instant::now();
        Ok(contended)
    }

    /// Takes what rings, for as long as nobody waits for it: what is not read stays in the server's queue, which is one for
    /// all its databases. Returns when the session is lost.
    pub(super) async fn discard_notifications(&mut self) -> ListenError {
        loop {
            if let Err(error) = self.recv(Holder::OtherRelay).await {
                return error;
            }
        }
    }

    /// Whether the last sign of life is old.
    pub(super) fn is_check_due(&self) -> bool {
        self.last_response.elapsed() >= PING_INTERVAL
    }

    /// A sign of life, if the last one is old: whether the trigger is there still, and the table.
    pub(super) async fn health_check(&mut self) -> Result<(), ListenError> {
        if self.is_check_due() {
            if checked_table_oid(&mut self.listener, &self.schema).await? != self.table_oid {
                return Err(ListenError::Replaced { schema: self.schema.quoted().to_owned() });
            }
            self.last_response = Instant::now();
        }
        Ok(())
    }

    /// Returns who has rung, when somebody has for a relay that is covered so.
    ///
    /// Cancel safe: what has arrived and is not returned is returned by the next call, or forgotten by
    /// [`Listener::ask`].
    pub(super) async fn recv(&mut self, holder: Holder) -> Result<Notification, ListenError> {
        loop {
            match self.listener.try_recv().await {
                Ok(Some(notification)) if notification.channel() == self.channel => {
                    if notification.payload() != RELEASE_PAYLOAD {
                        return Ok(Notification::Commit);
                    }
                    if holder.wakes_on_release() {
                        return Ok(Notification::Release);
                    }
                }
                Ok(Some(_)) => {}
                Ok(None) => return Err(ListenError::Closed),
                Err(error) => return Err(error.into()),
            }
        }
    }
}

/// The number of the table whose trigger rings.
async fn checked_table_oid(listener: &mut PgListener, schema: &SchemaName) -> Result<i64, ListenError> {
    let lookup = async {
        // In a transaction: at first nothing has proved that this is one session.
        let mut transaction = Acquire::begin(listener).await?;
        let ready = sqlx::query_as(include_str!("sql/doorbell_ready.sql")).persistent(false);
        let ready: Option<(i64, bool)> = ready.bind(schema.as_str()).fetch_optional(&mut *transaction).await?;
        transaction.commit().await?;
        Ok(ready)
    };
    match within(RESPONSE_TIMEOUT, lookup).await? {
        Some((table_oid, true)) => Ok(table_oid),
        _ => Err(ListenError::NoTrigger { schema: schema.quoted().to_owned() }),
    }
}

/// Proves that this session is nobody else's, and that a notification from another connection reaches it.
async fn verify_session(
    listener: &mut PgListener,
    second: PgConnection,
    notifying: &Connector,
) -> Result<(), ListenError> {
    // First without listening: in a pooler's session that would last, and its next users get what they never asked for.
    if within(CONNECT_DEADLINE, dedicated::is_pooled(listener, second)).await? {
        return Err(ListenError::Pooled);
    }
    within(RESPONSE_TIMEOUT, listener.execute(sqlx::raw_sql(include_str!("sql/doorbell_trim_queue.sql")))).await?;
    let echo = format!("outbox_echo_{}", Uuid::now_v7().simple());
    within(RESPONSE_TIMEOUT, listener.listen(&echo)).await?;
    let mut other = notifying.connect().await?;
    let sent = async {
        let mut transaction = Connection::begin(&mut other).await?;
        let notify = sqlx::query(include_str!("sql/doorbell_notify.sql")).persistent(false);
        notify.bind(&echo).execute(&mut *transaction).await?;
        transaction.commit().await?;
        other.close().await
    };
    within(CONNECT_DEADLINE, sent).await?;
    await_echo(listener, &echo).await?;
    within(RESPONSE_TIMEOUT, listener.unlisten(&echo)).await
}

async fn await_echo(listener: &mut PgListener, channel: &str) -> Result<(), ListenError> {
    let deadline = Instant::now() + ECHO_DEADLINE;
    loop {
        match timeout_at(deadline, listener.try_recv()).await {
            Ok(Ok(Some(notification))) if notification.channel() == channel => return Ok(()),
            Ok(Ok(Some(_))) => {}
            Ok(Ok(None)) => return Err(ListenError::Closed),
            Ok(Err(error)) => return Err(error.into()),
            Err(_) => return Err(ListenError::NoEcho),
        }
    }
}

async fn within<T>(deadline: Duration, call: impl Future<Output = Result<T, sqlx::Error>>) -> Result<T, ListenError> {
    match timeout(deadline, call).await {
        Ok(result) => Ok(result?),
        Err(_) => Err(ListenError::Timeout(deadline)),
    }
}
