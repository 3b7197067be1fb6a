//! Creates the consumer's tables, and deletes old entries from its inbox.

use std::convert::Infallible;
use std::error::Error;
use std::time::Duration;

use outbox_pg::inbox::Inbox;
use outbox_pg::{PgConfig, migrate};
use tokio::time::{sleep, timeout};

use crate::health::ConsumerHealth;

const RETRY_DELAY: Duration = Duration::from_secs(2);
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);

/// The timeout for preparing or purging. It covers the wait for another replica's migration.
const TIMEOUT: Duration = Duration::from_secs(300);

type Failure = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(crate) struct Upkeep {
    pub(crate) name: String,
    /// Its schema is the local queue's.
    pub(crate) database: PgConfig,
    pub(crate) inbox: Inbox,
    pub(crate) migrates: bool,
    pub(crate) retention: Option<Duration>,
}

impl Upkeep {
    /// Returns once the tables exist, retrying through outages.
    pub(crate) async fn prepare(&self, health: &ConsumerHealth) {
        let prepare = || async {
            let mut connection = self.database.connect().await?;
            // A newer replica may have migrated already, which `up` would refuse.
            if !migrate::status(&mut connection, &self.database.schema).await?.is_current() {
                migrate::up(&mut connection, &self.database.schema).await?;
            }
            Ok(self.inbox.create(&mut connection).await?)
        };
        while self.migrates
            && let Err(error) = attempt(prepare()).await
        {
            health.report(Some(format!("creating the consumer's tables: {error}")));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Purges the inbox at startup and then hourly.
    pub(crate) async fn purge(&self) -> Infallible {
        loop {
            if let Some(retention) = self.retention {
                let purge = async {
                    Ok(self.inbox.purge_consumer(&mut self.database.connect().await?, &self.name, retention).await?)
                };
                match attempt(purge).await {
                    Ok(entries) => tracing::debug!(entries, "purged the inbox"),
                    Err(error) => tracing::warn!(error, "failed to purge the inbox; retrying in an hour"),
                }
            }
            sleep(PURGE_INTERVAL.mul_f64(0.8 + 0.2 * fastrand::f64())).await;
        }
    }
}

/// Applies the timeout, and formats an error with its direct cause.
async fn attempt<T>(call: impl Future<Output = Result<T, Failure>>) -> Result<T, String> {
    let result = timeout(TIMEOUT, Box::pin(call)).await.map_err(|_| format!("no response within {TIMEOUT:?}"))?;
    result.map_err(|error| error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
}
