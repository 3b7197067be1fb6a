//! A session's background tasks. They run separately, so that a slow one delays neither the others nor publishing.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, interval_at};

use super::connector::{Connector, advertised_addresses};
use super::session::Session;
use super::verifier::TopicVerifier;
use crate::config::KafkaConfig;
use crate::ordered::limits::Limits;

/// Half the time for which partition counts and size limits are trusted, which leaves the other half for a response.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Limits how often a producer is replaced, because brokers keep each producer ID for a day.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// How often the client's list of brokers is copied for its replacement.
const BROKER_LIST_INTERVAL: Duration = Duration::from_secs(30);

/// Starts the tasks on the current runtime. They end when the session is broken or dropped.
pub(super) fn start(session: &Arc<Session>, limits: Arc<Limits>, connector: Arc<Connector>, config: &KafkaConfig) {
    every(REFRESH_INTERVAL, session, config, |session, config| async move {
        TopicVerifier { session: &session, config: &config }.reverify_active().await;
    });

    every(REFRESH_INTERVAL, session, config, move |session, config| {
        let limits = Arc::clone(&limits);
        async move {
            let active = session.verified_topics().retain_active(Instant::now());
            limits.refresh(&session.admin, &active, &config).await;
        }
    });

    every(RENEWAL_INTERVAL, session, config, |session, config| async move { session.producers.renew(&config).await });

    every(BROKER_LIST_INTERVAL, session, config, move |session, _| {
        let connector = Arc::clone(&connector);
        async move { connector.remember(Box::pin(advertised_addresses(&session.kafka)).await) }
    });
}

/// Spawns a task that runs `work` once per `period`. Between runs, the task does not keep the session alive.
fn every<F: Future<Output = ()> + Send + 'static>(
    period: Duration,
    session: &Arc<Session>,
    config: &KafkaConfig,
    work: impl Fn(Arc<Session>, Arc<KafkaConfig>) -> F + Send + 'static,
) {
    let session = Arc::downgrade(session);
    let config = Arc::new(config.clone());

    tokio::spawn(async move {
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            ticks.tick().await;

            let Some(session) = session.upgrade() else { return };
            if session.is_broken() {
                return;
            }

            work(session, Arc::clone(&config)).await;
        }
    });
}
