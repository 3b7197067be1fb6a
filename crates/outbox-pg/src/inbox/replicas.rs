//! The table `replicas`, with which the consumers in one database detect conflicting configurations.
//!
//! A replica is one process of a consumer. It periodically renews two claims:
//!
//! - A claim to its subscription. Two consumers with one subscription would each get only some of its messages.
//! - A claim to the schema of its local queue. Two consumers with one schema would handle each other's events.
//!
//! A claim is refused while another consumer has a recent claim to the same subscription or schema.
//!
//! The latest claim to a schema is kept, and names its subscriptions. It leads a renamed consumer to its former queue.
//! The latest expired claim is kept too, and shows which subscriptions a deploy has left behind.

use std::time::Duration;

use outbox_core::StoreError;
use sqlx::{AssertSqlSafe, PgConnection};
use uuid::Uuid;

use super::Inbox;
use super::access::begin_locked;
use crate::SchemaName;
use crate::db::error::store_error;
use crate::db::{session, statement};

/// A claim to a subscription expires if it has not been renewed for this long.
const CLAIM_LIFETIME: Duration = Duration::from_secs(90);

/// A consumer that has been refused respects the owner's claim for this long after its last renewal. With only
/// [`CLAIM_LIFETIME`], it would take the subscription whenever the owner restarts.
///
/// This is also the lifetime of a claim to a schema, and the age at which other rows are deleted.
const WAIT_AFTER_REFUSAL: Duration = Duration::from_secs(3_600);

/// One replica's entry in the table `replicas` beside an [`Inbox`]. It is part of the storage of the `outbox-consumer`
/// crate.
#[derive(Debug, Clone)]
pub struct Replicas {
    schema: SchemaName,
    id: Uuid,
}

impl Replicas {
    /// Creates the entry of a new replica.
    #[must_use]
    pub fn new(inbox: &Inbox) -> Self {
        Self { schema: inbox.schema.clone(), id: Uuid::new_v4() }
    }

    /// Records or renews this replica's claim to `subscription`, and returns `None`. If the claim is refused, returns
    /// the name of the consumer that has the subscription. `was_refused` is whether the previous call was refused.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn claim(
        &self,
        conn: &mut PgConnection,
        consumer: &str,
        subscription: &str,
        was_refused: bool,
    ) -> Result<Option<String>, StoreError> {
        let lifetime = if was_refused { WAIT_AFTER_REFUSAL } else { CLAIM_LIFETIME };
        let query = statement::query_scalar(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_claim.sql"))))
            .bind(self.id)
            .bind(consumer)
            .bind(subscription)
            .bind(lifetime.as_secs_f64())
            .bind(WAIT_AFTER_REFUSAL.as_secs_f64());

        let attempt = async {
            let mut tx = begin_locked(conn, &self.schema).await?;
            let other_consumer = query.fetch_optional(&mut *tx).await?;
            tx.commit().await?;
            Ok(other_consumer)
        };
        attempt.await.map_err(|error| store_error("recording the subscription", error))
    }

    /// Records or renews a claim to a schema, and returns `None`. If the claim is refused, returns the name of the
    /// consumer that has the schema.
    ///
    /// The claim outlasts [`release`](Self::release), because a consumer's events stay in the schema while it restarts.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn claim_schema(
        &self,
        conn: &mut PgConnection,
        claim: &SchemaClaim,
    ) -> Result<Option<String>, StoreError> {
        let record = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_schema_claim.sql"))))
            .bind(claim.id)
            .bind(claim.schema.as_str())
            .bind(claim.identity.as_slice());

        let attempt = async {
            let mut tx = begin_locked(conn, &self.schema).await?;
            let owner = self.read_owner(&mut tx, claim).await?;
            if owner.is_none() {
                record.execute(&mut *tx).await?;
            }
            tx.commit().await?;
            Ok(owner)
        };
        attempt.await.map_err(|error| store_error("claiming the schema", error))
    }

    /// Returns what [`claim_schema`](Self::claim_schema) would, without recording anything.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn schema_owner(
        &self,
        conn: &mut PgConnection,
        claim: &SchemaClaim,
    ) -> Result<Option<String>, StoreError> {
        let read = async {
            let mut tx = session::begin_query(conn).await?;
            let owner = self.read_owner(&mut tx, claim).await?;
            tx.commit().await?;
            Ok(owner)
        };
        read.await.map_err(|error| store_error("reading the claims to the schema", error))
    }

    async fn read_owner(&self, conn: &mut PgConnection, claim: &SchemaClaim) -> sqlx::Result<Option<String>> {
        statement::query_scalar(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_schema_owner.sql"))))
            .bind(claim.schema.as_str())
            .bind(claim.identity.as_slice())
            .bind(WAIT_AFTER_REFUSAL.as_secs_f64())
            .fetch_optional(conn)
            .await
    }

    /// Returns the queues that were last filled from `subscription`, other than those of `consumer` in `schema`.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn predecessors(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
        consumer: &str,
        subscription: &str,
    ) -> Result<Vec<Predecessor>, StoreError> {
        let query = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_predecessors.sql"))))
            .bind(schema.as_str())
            .bind(consumer)
            .bind(subscription)
            .bind(CLAIM_LIFETIME.as_secs_f64());
        let rows: Vec<(String, String, String, bool)> = session::fetch_all(conn, query)
            .await
            .map_err(|error| store_error("looking for a former consumer", error))?;

        let mut predecessors = Vec::new();
        for (name, schema, queue, is_running) in rows {
            if let Ok(queue) = SchemaName::new(queue) {
                predecessors.push(Predecessor { name, schema, queue, is_running });
            }
        }
        Ok(predecessors)
    }

    /// Returns the subscriptions of each replica that has a claim to `schema`, even if it has stopped lately.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn configurations(
        &self,
        conn: &mut PgConnection,
        schema: &SchemaName,
    ) -> Result<Vec<Configuration>, StoreError> {
        let query = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_subscriptions.sql"))))
            .bind(schema.as_str())
            .bind(CLAIM_LIFETIME.as_secs_f64());
        let rows: Vec<(Vec<String>, Vec<String>, i64)> = session::fetch_all(conn, query)
            .await
            .map_err(|error| store_error("looking for former subscriptions", error))?;

        let mut configurations = Vec::new();
        for (mut subscriptions, unclaimed, claimed_at) in rows {
            // The identity ends with the handler, if there is one, which is a UUID.
            subscriptions.retain(|part| Uuid::try_parse(part).is_err());
            configurations.push(Configuration { subscriptions, unclaimed, claimed_at });
        }
        Ok(configurations)
    }

    /// Ends this replica's claim to its subscription, by backdating it by `CLAIM_LIFETIME`. A consumer that has been
    /// refused waits longer than that, so it still cannot take the subscription.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn release(&self, conn: &mut PgConnection) -> Result<(), StoreError> {
        let query = statement::query(AssertSqlSafe(self.schema.sql(include_str!("sql/replicas_release.sql"))))
            .bind(self.id)
            .bind(CLAIM_LIFETIME.as_secs_f64());
        session::fetch_all::<()>(conn, query)
            .await
            .map_err(|error| store_error("releasing the subscription", error))?;
        Ok(())
    }
}

/// The subscriptions of one running or stopped replica.
#[derive(Debug, Clone)]
pub struct Configuration {
    /// The names of the subscriptions.
    pub subscriptions: Vec<String>,
    /// Includes each of them from which no replica receives any more.
    pub unclaimed: Vec<String>,
    /// When the replica last renewed its claim, in microseconds by the database's clock.
    pub claimed_at: i64,
}

/// A queue of another consumer, which has had the same subscription.
#[derive(Debug, Clone)]
pub struct Predecessor {
    /// That consumer's name.
    pub name: String,
    /// The schema of its local queue.
    pub schema: String,
    /// The same schema, or that of one of its destinations' queues.
    pub queue: SchemaName,
    /// Whether the subscription is still claimed.
    pub is_running: bool,
}

/// One replica's claim to the schema of its local queue.
///
/// A consumer is identified by its name, its subscriptions and its handler. A deploy may change any of them, so only a
/// replica that shares none with the schema's recent replicas belongs to another consumer.
#[derive(Debug, Clone)]
pub struct SchemaClaim {
    id: Uuid,
    schema: SchemaName,
    /// The consumer's name, followed by its subscriptions and its handler.
    identity: Vec<String>,
}

impl SchemaClaim {
    /// The arguments are stored, so they must contain no secrets.
    #[must_use]
    pub fn new(schema: SchemaName, name: &str, subscriptions: &[&str], handler: Option<&str>) -> Self {
        let mut identity = vec![name.to_owned()];
        identity.extend(subscriptions.iter().copied().map(str::to_owned));
        if let Some(handler) = handler {
            identity.push(handler.to_owned());
        }

        Self { id: Uuid::new_v4(), schema, identity }
    }
}
