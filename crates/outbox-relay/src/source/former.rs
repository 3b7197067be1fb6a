//! Reports a possible gap for each subscription that a deploy has left behind, such as that of a former broker.
//!
//! Producers may still have published to it, and the consumer cannot reach it to find out. A subscription counts as
//! left once no replica claims it, unless a new one [continues] it.
//!
//! RabbitMQ and SQS have no positions, so there a new address also counts as another subscription, unless RabbitMQ's
//! old and new lists have a node in common.

use outbox_core::StoreError;
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Gap, Inbox};
use outbox_pg::unstable::{Configuration, Positions, Replicas, SubscriptionKey, Watermark};
use sqlx::PgConnection;

use super::decoder::id::derived_id;
use super::tracker::continues;

/// Compares a replica's subscriptions with those that the consumer's other replicas have had.
#[derive(Debug)]
pub(super) struct FormerSubscriptions {
    schema: SchemaName,
    replicas: Replicas,
    positions: Positions,
    /// The names of this replica's subscriptions.
    current: Vec<String>,
}

impl FormerSubscriptions {
    pub(super) fn new(inbox: &Inbox, schema: &SchemaName, current: Vec<String>) -> Self {
        Self {
            schema: schema.clone(),
            replicas: Replicas::new(inbox),
            positions: Positions::new(schema.clone()),
            current,
        }
    }

    /// Records the gaps, and returns all of the consumer's gaps that no operator has acknowledged.
    pub(super) async fn record_gaps(&self, connection: &mut PgConnection) -> Result<Vec<Gap>, StoreError> {
        let mut configurations = self.replicas.configurations(connection, &self.schema).await?;
        configurations.retain(|other| other.subscriptions.iter().any(|name| !self.current.contains(name)));

        if !configurations.is_empty() {
            let watermarks = self.positions.watermarks(connection).await?;
            for other in &configurations {
                for name in left_behind(other, &self.current, &watermarks) {
                    self.record_gap(connection, name, other.claimed_at).await?;
                }
            }
        }

        self.positions.gaps(connection).await
    }

    async fn record_gap(&self, connection: &mut PgConnection, name: &str, claimed_at: i64) -> Result<(), StoreError> {
        let former = SubscriptionKey { id: derived_id("former subscription", name).as_uuid(), name: name.to_owned() };
        let is_new = self.positions.record_former(connection, &former, claimed_at).await?;
        if is_new {
            tracing::warn!(source = name, "unread messages may remain in a former subscription");
        }
        Ok(())
    }
}

/// Returns the subscriptions of `other` that no replica receives from, and that none of the `current` ones continues.
fn left_behind<'a>(other: &'a Configuration, current: &[String], watermarks: &[Watermark]) -> Vec<&'a str> {
    let mut added: Vec<&String> = current.iter().filter(|name| !other.subscriptions.contains(name)).collect();

    let mut left = Vec::new();
    for removed in other.subscriptions.iter().filter(|name| !current.contains(name)) {
        // A new subscription starts at one position, so it can continue only one of the removed ones.
        if let Some(index) = added.iter().position(|name| continues(name, removed, watermarks)) {
            added.swap_remove(index);
        } else if other.unclaimed.contains(removed) {
            left.push(removed.as_str());
        }
    }
    left
}

#[cfg(test)]
mod tests {
    use outbox_core::Position;

    use super::*;

    const NATS: &str = "NATS consumer `a` of stream `S` at here";
    const RENAMED: &str = "NATS consumer `b` of stream `S` at here";
    const MERGED: &str = "NATS consumer `c` of stream `S` at here";
    const RESPELT: &str = "NATS consumer `a` of stream `S` at there";
    const RABBITMQ: &str = "RabbitMQ queue `a` at here";

    fn owned(names: &[&str]) -> Vec<String> {
        names.iter().copied().map(str::to_owned).collect()
    }

    fn stopped(subscriptions: &[&str]) -> Configuration {
        Configuration { subscriptions: owned(subscriptions), unclaimed: owned(subscriptions), claimed_at: 0 }
    }

    fn watermark(subscription: &str, log: &str) -> Watermark {
        Watermark {
            subscription: subscription.to_owned(),
            partition: String::new(),
            stored_until: Position::new(1),
            log: Some(log.to_owned()),
            server: String::new(),
            missing_until: None,
        }
    }

    #[test]
    fn subscription_is_left_behind_unless_a_new_one_continues_it() {
        let check = |before: &[&str], after: &[&str], expected: &[&str]| {
            assert_eq!(left_behind(&stopped(before), &owned(after), &[]), expected, "{before:?} to {after:?}");
        };
        check(&[NATS], &[RABBITMQ], &[NATS]);
        check(&[RABBITMQ], &[NATS], &[RABBITMQ]);
        check(&[RABBITMQ], &["RabbitMQ queue `b` at here"], &[RABBITMQ]);
        check(&[NATS, RENAMED], &[NATS], &[RENAMED]);
        check(&[NATS, RENAMED], &[MERGED], &[RENAMED]);
        check(&[NATS], &[NATS, RABBITMQ], &[]);
        check(&[NATS], &[RENAMED], &[]);
        check(&[NATS], &[RESPELT], &[NATS]);
        check(&[RABBITMQ], &["RabbitMQ queue `a` at there"], &[RABBITMQ]);
    }

    #[test]
    fn identity_of_the_log_tells_another_broker_from_another_spelling() {
        let before = stopped(&[NATS]);
        let left = |log: &str| {
            left_behind(&before, &owned(&[RESPELT]), &[watermark(NATS, "first"), watermark(RESPELT, log)]).len()
        };
        assert_eq!([left("first"), left("second")], [0, 1]);

        let until_first_watermark = left_behind(&before, &owned(&[RESPELT]), &[watermark(NATS, "first")]);
        assert_eq!(until_first_watermark.len(), 0);
    }

    #[test]
    fn subscription_is_not_left_behind_while_a_replica_claims_it() {
        let running = Configuration { unclaimed: Vec::new(), ..stopped(&[NATS]) };
        assert_eq!(left_behind(&running, &owned(&[RABBITMQ]), &[]).len(), 0);
    }
}
