//! Creates the consumer's tables, keeps its handled types recorded, and deletes old entries from its inbox.

use std::convert::Infallible;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use outbox_pg::inbox::{HandlerPool, Inbox};
use outbox_pg::{SchemaName, migrate};
use sqlx::Connection as _;
use tokio::time::{sleep, timeout};

use super::admission::Admission;
use super::health::IntakeHealth;

const RETRY_DELAY: Duration = Duration::from_secs(2);
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(30);
const PURGE_INTERVAL: Duration = Duration::from_secs(3_600);

/// The timeout for preparing or purging. It covers the wait for another replica's migration.
const TIMEOUT: Duration = Duration::from_secs(300);

type UpkeepError = Box<dyn Error + Send + Sync>;

#[derive(Debug)]
pub(super) struct Upkeep {
    pub(super) name: String,
    pub(super) pool: Arc<HandlerPool>,
    pub(super) schema: SchemaName,
    pub(super) admission: Option<Arc<dyn Admission>>,
    pub(super) inbox: Inbox,
    pub(super) migrates: bool,
    pub(super) retention: Option<Duration>,
    pub(super) health: Arc<IntakeHealth>,
}

impl Upkeep {
    /// Returns once the tables exist and the handled types are recorded, retrying through outages.
    pub(super) async fn prepare(&self) {
        let prepare = || async {
            let mut connection = self.pool.connect().await?;
            if self.migrates {
                // A newer replica may have migrated already, which `up` would refuse.
                if !migrate::status(&mut connection, &self.schema).await?.is_current() {
                    migrate::up(&mut connection, &self.schema).await?;
                }
                self.inbox.create(&mut connection).await?;
            }
            if let Some(admission) = &self.admission {
                admission.announce(&mut connection, self.migrates).await?;
            }
            Ok(connection.close().await?)
        };
        while let Err(error) = attempt(prepare()).await {
            self.health.report(Some(format!("creating the consumer's tables: {error}")));
            sleep(RETRY_DELAY).await;
        }
    }

    /// Tells the other replicas that these handlers are still running.
    pub(super) async fn announce(&self) -> Infallible {
        let Some(admission) = &self.admission else { return std::future::pending().await };
        loop {
            sleep(admission.announce_interval().min(ANNOUNCE_INTERVAL)).await;
            let announce = async {
                let mut connection = self.pool.connect().await?;
                admission.announce(&mut connection, false).await?;
                Ok(connection.close().await?)
            };
            if let Err(error) = attempt(announce).await {
                tracing::warn!(error, "failed to record the handled types; retrying");
            }
        }
    }

    /// Purges the inbox at startup and then hourly.
    pub(super) async fn purge(&self) -> Infallible {
        loop {
            if let Some(retention) = self.retention {
                let purge = async {
                    Ok(self.inbox.purge_consumer(&mut self.pool.connect().await?, &self.name, retention).await?)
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
async fn attempt<T>(call: impl Future<Output = Result<T, UpkeepError>>) -> Result<T, String> {
    let result = timeout(TIMEOUT, Box::pin(call)).await.map_err(|_| format!("no response within {TIMEOUT:?}"))?;
    result.map_err(|error| error.source().map_or_else(|| error.to_string(), |cause| format!("{error}: {cause}")))
}
