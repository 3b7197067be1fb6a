//! The database work of a consumer apart from receiving: at startup, periodically and at shutdown.
//!
//! - It creates and checks the consumer's tables, and migrates the order of its CloudEvents.
//! - It claims the consumer's schema and subscriptions, so that no other consumer uses them. Claims expire unless they
//!   are renewed.
//! - It announces the event types that this replica handles, so that other versions do not skip them.
//! - It looks for events that a renamed or removed consumer has left behind.
//! - It reports a possible gap for a subscription that a deploy has left behind.
//! - It purges old entries from the inbox.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::unstable::{causes, join_causes};
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Inbox, directory};
use outbox_pg::retention::longest_inbox_keep;
use outbox_pg::unstable::{ConsumerMigrations, LocalQueue};
use parking_lot::Mutex;
use sqlx::{Connection as _, PgConnection};
use tokio::time::{sleep, timeout};

use super::admission::Admission;
use super::claims::{Claims, SchemaAccess};
use super::config::SourceConfig;
use super::former::FormerSubscriptions;
use super::pool::Pool;
use super::stranded::find_stranded;
use super::subscription::SubscriptionHealth;
use super::tables::Tables;
use crate::problems::Problem;

const RETRY_DELAY: Duration = Duration::from_secs(2);
const RENEW_INTERVAL: Duration = Duration::from_secs(30);
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);

/// The timeout for preparing, renewing or purging. It covers the wait for another replica's migration.
const TIMEOUT: Duration = Duration::from_secs(300);

/// How long shutdown waits to release the subscription. Otherwise the claim expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(2);

/// How often a consumer that may not receive yet checks its tables, and the order of its queued CloudEvents.
const MIGRATION_INTERVAL: Duration = Duration::from_secs(1);

const WAITING_FOR_KEY_ORDER: &str = "the local queue holds CloudEvents that an earlier release has ordered by subject or \
                                     source; receiving starts once they are handled; if this lasts, fix or skip the \
                                     events that fail";

type UpkeepError = Box<dyn Error + Send + Sync>;

/// An error with its direct cause, as operators see it.
type ErrorText = String;

/// The startup, periodic and shutdown work of one replica of a consumer.
#[derive(Debug)]
pub(super) struct Upkeep {
    pool: Arc<Pool>,
    /// The schema of the local queue.
    schema: SchemaName,
    /// The tables to create. `None` if the user creates them.
    tables: Option<Tables>,
    /// Shows whether the tables are usable, whoever has created them.
    migrations: ConsumerMigrations,
    claims: Claims,
    former_subscriptions: FormerSubscriptions,
    /// Announces the handled event types. `None` if the consumer stores events of every type.
    admission: Option<Arc<dyn Admission>>,
    inbox: Inbox,
    /// The consumer's name in the inbox.
    inbox_name: String,
    /// How long the inbox keeps an entry. `None` is forever.
    retention: Option<Duration>,
    /// Where failures and conflicts are reported.
    subscriptions: Vec<Arc<SubscriptionHealth>>,
    /// Set while there are stranded events. The health checks read it.
    pub(super) stranded: Arc<Mutex<Option<Problem>>>,
}

impl Upkeep {
    pub(super) fn new(
        config: &SourceConfig,
        schema: &SchemaName,
        tables: Option<Tables>,
        pool: Arc<Pool>,
        subscriptions: &[Arc<SubscriptionHealth>],
    ) -> Self {
        let names = subscriptions.iter().filter_map(|subscription| subscription.name.clone()).collect();

        Self {
            pool,
            schema: schema.clone(),
            tables,
            migrations: ConsumerMigrations::new(config.inbox.clone(), schema.clone()),
            claims: Claims::new(config, schema, subscriptions),
            former_subscriptions: FormerSubscriptions::new(&config.inbox, schema, names),
            admission: config.admission.clone(),
            inbox: config.inbox.clone(),
            inbox_name: config.inbox_name.clone(),
            retention: config.retention,
            subscriptions: subscriptions.to_vec(),
            stranded: Arc::default(),
        }
    }

    /// Creates the tables and claims the schema. If that is granted, also announces the handled types and claims the
    /// subscriptions. Retries through outages.
    pub(super) async fn prepare(&self) -> SchemaAccess {
        let step = if self.tables.is_some() { "creating the consumer's tables" } else { "connecting" };

        loop {
            let error = match with_timeout(self.try_prepare()).await {
                Ok(access) => return access,
                Err(error) => error,
            };

            for subscription in &self.subscriptions {
                subscription.set_problem(format!("{step}: {error}"));
            }
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_prepare(&self) -> Result<SchemaAccess, UpkeepError> {
        let mut connection = self.pool.connect().await?;
        if let Some(tables) = &self.tables {
            tables.create(&mut connection).await?;
        }

        let access = self.claim_and_announce(&mut connection).await;
        if access.is_err() {
            // If a table or a privilege is missing, this error names it.
            self.require_usable_tables(&mut connection).await?;
        }

        let access = access?;
        connection.close().await?;
        Ok(access)
    }

    async fn claim_and_announce(&self, connection: &mut PgConnection) -> Result<SchemaAccess, UpkeepError> {
        let access = self.claims.claim_schema(connection).await?;
        if matches!(access, SchemaAccess::Granted) {
            self.announce_types_and_claim_subscriptions(connection).await?;
        }
        Ok(access)
    }

    async fn require_usable_tables(&self, connection: &mut PgConnection) -> Result<(), UpkeepError> {
        match self.migrations.problem(connection).await? {
            Some(problem) => Err(problem.into()),
            None => Ok(()),
        }
    }

    /// Completes once the consumer may receive: all its tables are usable, and no queued CloudEvent could be overtaken
    /// by one that is ordered by its key. Retries through outages.
    pub(super) async fn wait_until_migrated(&self, queue: &LocalQueue) {
        loop {
            let migration = self.pool.briefly(async |connection| -> Result<bool, UpkeepError> {
                self.require_usable_tables(connection).await?;
                Ok(queue.migrate_to_key_order(connection).await?)
            });
            let result = with_timeout(migration).await;

            for subscription in &self.subscriptions {
                match &result {
                    Ok(true) => {}
                    Ok(false) => subscription.set_draining(WAITING_FOR_KEY_ORDER),
                    Err(error) => subscription.set_problem(format!("database: {error}")),
                }
            }
            if result == Ok(true) {
                return;
            }
            sleep(MIGRATION_INTERVAL).await;
        }
    }

    /// Returns whether this replica would be granted the schema if it started now. Claims nothing.
    #[cfg(feature = "cli")]
    pub(super) async fn check_schema_access(&self) -> Result<SchemaAccess, ErrorText> {
        if self.claims.is_empty() {
            return Ok(SchemaAccess::Granted);
        }

        let check = async {
            let mut connection = self.pool.connect().await?;
            let access = self.claims.check_schema(&mut connection).await?;
            connection.close().await?;
            Ok(access)
        };
        with_timeout(check).await
    }

    /// Returns why this replica would wait for another consumer's events if it started now.
    #[cfg(feature = "cli")]
    pub(super) async fn check_predecessors(&self) -> Result<Option<String>, ErrorText> {
        let check = async {
            let mut connection = self.pool.connect().await?;
            let reason = self.claims.check_predecessors(&mut connection).await?;
            connection.close().await?;
            Ok(reason)
        };
        with_timeout(check).await
    }

    /// Keeps this replica's claims and handled types from expiring, and looks for stranded events.
    pub(super) async fn renew_periodically(&self) -> Infallible {
        let interval = match &self.admission {
            Some(admission) => admission.announce_interval().min(RENEW_INTERVAL),
            None => RENEW_INTERVAL,
        };

        loop {
            sleep(interval).await;

            // `briefly` borrows one of the relay's idle connections, instead of opening one each time.
            let renewal = self.pool.briefly(async |connection| -> Result<(), UpkeepError> {
                self.renew(connection).await?;
                self.look_for_stranded_events(connection).await;
                Ok(())
            });
            if let Err(error) = with_timeout(renewal).await {
                tracing::warn!(error, "failed to record the subscription and the handled types; retrying");
            }
        }
    }

    async fn renew(&self, connection: &mut PgConnection) -> Result<(), UpkeepError> {
        match self.claim_and_announce(connection).await? {
            SchemaAccess::Granted => {}
            // Unlike a replica that is refused at startup, this one has had the schema and is already running. It only
            // stops receiving, until a later renewal is granted.
            SchemaAccess::Refused { conflict } => {
                for subscription in &self.subscriptions {
                    subscription.set_conflict(Some(conflict.clone()));
                }
            }
        }
        Ok(())
    }

    async fn announce_types_and_claim_subscriptions(&self, connection: &mut PgConnection) -> Result<(), UpkeepError> {
        if let Some(admission) = &self.admission {
            admission.announce(connection).await?;
        }

        // This comes first, because claiming a subscription deletes the old claims that name the former ones.
        self.look_for_former_subscriptions(connection).await;

        self.claims.claim_subscriptions(connection).await?;
        Ok(())
    }

    /// Also refreshes the reported gaps, which nothing else does for a broker without positions. After a failure, the
    /// next renewal tries again.
    async fn look_for_former_subscriptions(&self, connection: &mut PgConnection) {
        match Box::pin(self.former_subscriptions.record_gaps(connection)).await {
            Ok(gaps) => {
                for subscription in &self.subscriptions {
                    subscription.set_gaps(gaps.clone());
                }
            }
            Err(error) => tracing::debug!(%error, "failed to look for former subscriptions"),
        }
    }

    /// Looks for events in the schemas that no replica claims. They may be any consumer's, so this only warns, and
    /// a failure counts as finding none.
    async fn look_for_stranded_events(&self, connection: &mut PgConnection) {
        let unclaimed_schemas = directory::unclaimed(connection, &self.inbox).await.unwrap_or_default();
        let found = find_stranded(connection, &unclaimed_schemas).await;
        self.set_stranded(found);
    }

    /// Updates the problem of stranded events, and logs it when it first appears.
    fn set_stranded(&self, found: Option<Problem>) {
        let mut known = self.stranded.lock();
        if known.is_none()
            && let Some(problem) = &found
        {
            tracing::warn!("{}", problem.cause);
        }

        *known = found;
    }

    /// Ends the claims to the subscriptions, so that a consumer with another name that starts later need not wait for
    /// them to expire.
    pub(super) async fn release(&self) {
        if self.claims.is_empty() {
            return;
        }

        if let Ok(Err(error)) = timeout(RELEASE_TIMEOUT, Box::pin(self.try_release())).await {
            tracing::debug!(error = error_text(&error), "failed to release the subscription");
        }
    }

    async fn try_release(&self) -> Result<(), UpkeepError> {
        let mut connection = self.pool.connect().await?;
        self.claims.release_subscriptions(&mut connection).await?;
        Ok(connection.close().await?)
    }

    /// Purges the inbox at startup and then hourly.
    pub(super) async fn purge_periodically(&self) -> Infallible {
        loop {
            match with_timeout(self.purge_once()).await {
                Ok(entries) => tracing::debug!(entries, "purged the inbox"),
                Err(error) => tracing::warn!(error, "failed to purge the inbox; retrying in an hour"),
            }

            let jitter = 0.8 + 0.2 * fastrand::f64();
            sleep(PURGE_INTERVAL.mul_f64(jitter)).await;
        }
    }

    /// Purges by the longest retention of all replicas. Returns the number of deleted entries.
    async fn purge_once(&self) -> Result<u64, UpkeepError> {
        let mut connection = self.pool.connect().await?;

        // A replica that keeps every entry states that too, so that no other purges them.
        let own = self.retention.unwrap_or(Duration::MAX);
        let longest = longest_inbox_keep(&mut connection, &self.schema, own).await?;
        if self.retention.is_none() {
            return Ok(0);
        }

        Ok(self.inbox.purge_consumer(&mut connection, &self.inbox_name, longest).await?)
    }
}

async fn with_timeout<T>(call: impl Future<Output = Result<T, UpkeepError>>) -> Result<T, ErrorText> {
    // The futures of database calls are large, so they are kept on the heap.
    match timeout(TIMEOUT, Box::pin(call)).await {
        Ok(result) => result.map_err(|error| error_text(&error)),
        Err(_elapsed) => Err(format!("no response within {TIMEOUT:?}")),
    }
}

fn error_text(error: &UpkeepError) -> ErrorText {
    join_causes(causes(&**error).take(2))
}
