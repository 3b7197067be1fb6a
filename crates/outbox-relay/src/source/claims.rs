//! Keeps two different consumers from using the same schema or subscription, because each would miss events.
//!
//! A replica's claims to its consumer's schema and subscriptions expire unless they are renewed. A claim is refused
//! while another consumer has one to the same thing. Replicas of one consumer do not conflict.
//!
//! Another consumer may have had the subscription before, with another schema. That is usually this consumer under its
//! former name. The subscription is not claimed while that predecessor's events wait, so none is overtaken.
//!
//! A shared schema is detected only if both consumers ran in the last hour, and differ in name, subscription and any
//! HTTP handler's URL. The URL's query is ignored, and `localhost:8080` on two hosts counts as the same URL.
//!
//! Within one database, a second consumer of a subscription receives nothing until the first has been stopped for an
//! hour. A rolling deploy can rename a `[[consumer]]`, move its broker or change its handler's URL. Changing all three
//! takes two deploys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use outbox_core::StoreError;
use outbox_pg::SchemaName;
use outbox_pg::unstable::{Replicas, SchemaClaim};
use sqlx::PgConnection;

use super::config::SourceConfig;
use super::stranded::reason_to_wait_for;
use super::subscription::SubscriptionHealth;

/// Advice that is appended to a conflict over a subscription.
const AFTER_RENAMING: &str = "; if this consumer replaces the other, restart it once the other has stopped; a renamed \
                              `[[consumer]]` must also keep its `schema`";

/// The claims of one replica.
#[derive(Debug)]
pub(super) struct Claims {
    /// The name under which the subscriptions are claimed.
    inbox_name: String,
    schema: SchemaName,
    /// `None` if no subscriber identifies its subscription. The schema is then used without a claim.
    schema_claim: Option<SchemaClaim>,
    /// Reads and writes the schema's claim.
    table: Replicas,
    subscription_claims: Vec<SubscriptionClaim>,
}

impl Claims {
    pub(super) fn new(config: &SourceConfig, schema: &SchemaName, subscriptions: &[Arc<SubscriptionHealth>]) -> Self {
        let names: Vec<&str> = subscriptions.iter().filter_map(|subscription| subscription.name.as_deref()).collect();
        let schema_claim = if names.is_empty() {
            None
        } else {
            Some(SchemaClaim::new(schema.clone(), &config.name, &names, config.handler.as_deref()))
        };

        let subscription_claims = subscriptions
            .iter()
            .map(|health| SubscriptionClaim {
                health: Arc::clone(health),
                row: Replicas::new(&config.inbox),
                was_refused: AtomicBool::new(false),
                is_receiving: AtomicBool::new(false),
            })
            .collect();

        Self {
            inbox_name: config.inbox_name.clone(),
            schema: schema.clone(),
            schema_claim,
            table: Replicas::new(&config.inbox),
            subscription_claims,
        }
    }

    /// Whether there is nothing to claim, because no subscriber identifies its subscription.
    pub(super) const fn is_empty(&self) -> bool {
        self.schema_claim.is_none()
    }

    /// Claims the schema, or renews the claim, unless another consumer has it.
    pub(super) async fn claim_schema(&self, connection: &mut PgConnection) -> Result<SchemaAccess, StoreError> {
        let Some(claim) = &self.schema_claim else { return Ok(SchemaAccess::Granted) };

        let other_owner = self.table.claim_schema(connection, claim).await?;
        Ok(self.access_given(other_owner))
    }

    /// Returns what [`claim_schema`](Self::claim_schema) would, without claiming anything.
    #[cfg(feature = "cli")]
    pub(super) async fn check_schema(&self, connection: &mut PgConnection) -> Result<SchemaAccess, StoreError> {
        let Some(claim) = &self.schema_claim else { return Ok(SchemaAccess::Granted) };

        let other_owner = self.table.schema_owner(connection, claim).await?;
        Ok(self.access_given(other_owner))
    }

    fn access_given(&self, other_owner: Option<String>) -> SchemaAccess {
        match other_owner {
            Some(owner) => SchemaAccess::Refused { conflict: schema_conflict(&owner, &self.schema) },
            None => SchemaAccess::Granted,
        }
    }

    /// Claims the subscriptions, or renews the claims. One that is refused gets a conflict in its health, which keeps
    /// this replica from receiving from it.
    pub(super) async fn claim_subscriptions(&self, connection: &mut PgConnection) -> Result<(), StoreError> {
        for claim in &self.subscription_claims {
            // A subscription without a name cannot be compared with those of other consumers.
            let Some(subscription) = &claim.health.name else { continue };

            let conflict = self.claim_subscription(connection, claim, subscription).await?;
            claim.is_receiving.store(conflict.is_none(), Relaxed);
            claim.health.set_conflict(conflict);
        }
        Ok(())
    }

    /// Returns why this replica must not receive from the subscription.
    async fn claim_subscription(
        &self,
        connection: &mut PgConnection,
        claim: &SubscriptionClaim,
        subscription: &str,
    ) -> Result<Option<String>, StoreError> {
        let leftover =
            if claim.is_receiving.load(Relaxed) { None } else { self.find_leftover(connection, subscription).await? };

        // A claim would keep the predecessor from returning for its events. If that still runs, the claim is refused.
        if let Some(Leftover { is_running: false, reason }) = leftover {
            return Ok(Some(reason));
        }

        // Once refused, this consumer waits longer for the other's claim to expire. Otherwise it would take the
        // subscription whenever the other restarts.
        let was_refused = claim.was_refused.load(Relaxed);
        let other_owner = claim.row.claim(connection, &self.inbox_name, subscription, was_refused).await?;
        claim.was_refused.store(other_owner.is_some(), Relaxed);

        match other_owner {
            Some(owner) => Ok(Some(subscription_conflict(&owner, subscription) + AFTER_RENAMING)),
            // The predecessor may have stopped since it was found.
            None => Ok(leftover.map(|leftover| leftover.reason)),
        }
    }

    /// Finds a predecessor whose events wait.
    async fn find_leftover(
        &self,
        connection: &mut PgConnection,
        subscription: &str,
    ) -> Result<Option<Leftover>, StoreError> {
        let predecessors = self.table.predecessors(connection, &self.schema, &self.inbox_name, subscription).await?;

        for predecessor in predecessors {
            if let Some(reason) = reason_to_wait_for(connection, &predecessor).await {
                return Ok(Some(Leftover { is_running: predecessor.is_running, reason }));
            }
        }
        Ok(None)
    }

    /// Returns why a replica that started now would wait for the events of a stopped predecessor.
    #[cfg(feature = "cli")]
    pub(super) async fn check_predecessors(&self, connection: &mut PgConnection) -> Result<Option<String>, StoreError> {
        for claim in &self.subscription_claims {
            if let Some(subscription) = &claim.health.name
                && let Some(Leftover { is_running: false, reason }) =
                    self.find_leftover(connection, subscription).await?
            {
                return Ok(Some(reason));
            }
        }
        Ok(None)
    }

    /// Ends the claims to the subscriptions.
    pub(super) async fn release_subscriptions(&self, connection: &mut PgConnection) -> Result<(), StoreError> {
        for claim in &self.subscription_claims {
            claim.row.release(connection).await?;
        }
        Ok(())
    }
}

/// This replica's claim to one subscription.
#[derive(Debug)]
struct SubscriptionClaim {
    health: Arc<SubscriptionHealth>,
    /// Each `Replicas` handle writes one row, under an ID of its own, so each subscription needs a separate one.
    row: Replicas,
    /// Whether another consumer had the subscription at the last attempt to claim it.
    was_refused: AtomicBool,
    /// Whether the last attempt found no conflict, so that predecessors need no more checks.
    is_receiving: AtomicBool,
}

/// Events that wait in a predecessor's queue.
struct Leftover {
    is_running: bool,
    /// Explains the wait to an operator.
    reason: String,
}

/// Whether this replica may use the consumer's schema.
pub(crate) enum SchemaAccess {
    Granted,
    /// Another consumer has claimed it. `conflict` explains that to an operator.
    Refused {
        conflict: String,
    },
}

/// Explains why this consumer must not share a subscription with the consumer `other`.
pub(super) fn subscription_conflict(other: &str, subscription: &str) -> String {
    format!(
        "consumer `{other}` receives from the same {subscription}, so each would miss the other's events; give each \
         consumer its own subscription, or put all handlers in one consumer"
    )
}

fn schema_conflict(owner: &str, schema: &SchemaName) -> String {
    format!(
        "schema {} belongs to consumer `{owner}`, which has another subscription and handler, so each handler would \
         miss events; give each consumer its own schema and restart; if this one replaces `{owner}`, deploy \
         it under that name first",
        schema.as_str()
    )
}
