//! Connects new clients, through `brokers` or else through the brokers that an earlier client knew.
//!
//! A client outlives its bootstrap servers, because it learns the cluster's other brokers. Its replacement must too.

use std::time::Duration;

use krafka::Kafka;
use krafka::auth::AuthConfig;
use krafka::consumer::Consumer;
use parking_lot::Mutex;
use tokio::time::timeout;

use crate::auth::{security, without_secrets};
use crate::config::{BootstrapServer, KafkaConfig};
use crate::tls::TLS_RELOAD_INTERVAL;

/// What a publisher or subscriber keeps from one client to the next.
pub(crate) struct Connector {
    /// The settings for Amazon MSK IAM authentication, which hold the application's AWS credentials provider.
    msk_iam: Option<AuthConfig>,
    /// The addresses that the cluster last advertised.
    advertised: Mutex<Vec<String>>,
}

impl Connector {
    pub(crate) fn new(msk_iam: Option<AuthConfig>) -> Self {
        Self { msk_iam, advertised: Mutex::default() }
    }

    /// Connects a new client, which never creates topics. `metadata_max_age` replaces its default of five minutes.
    pub(crate) async fn connect(
        &self,
        config: &KafkaConfig,
        metadata_max_age: Option<Duration>,
    ) -> krafka::Result<Kafka> {
        let kafka = self.bootstrap(config, metadata_max_age).await.map_err(|error| without_secrets(error, config))?;

        self.remember(Box::pin(advertised_addresses(&kafka)).await);
        Ok(kafka)
    }

    /// Records the cluster's brokers. Call it regularly, because they change, and a client that can reach none of them
    /// forgets them all.
    pub(crate) fn remember(&self, addresses: Vec<String>) {
        if !addresses.is_empty() {
            *self.advertised.lock() = addresses;
        }
    }

    async fn bootstrap(&self, config: &KafkaConfig, metadata_max_age: Option<Duration>) -> krafka::Result<Kafka> {
        let configured: Vec<&str> = config.brokers.iter().map(|entry| BootstrapServer::parse(entry).address).collect();
        let mut others = self.advertised.lock().clone();
        others.retain(|address| !configured.contains(&address.as_str()));

        // The configured servers go first, because their names may have been moved to another cluster.
        let mut servers = configured.join(",");
        if !others.is_empty() {
            match timeout(config.connect_timeout, self.connect_to(&servers, config, metadata_max_age)).await {
                Ok(Ok(kafka)) => return Ok(kafka),
                Ok(Err(error)) if !error.is_retriable() => return Err(error),
                _ => servers = format!("{servers},{}", others.join(",")),
            }
        }
        self.connect_to(&servers, config, metadata_max_age).await
    }

    async fn connect_to(
        &self,
        servers: &str,
        config: &KafkaConfig,
        metadata_max_age: Option<Duration>,
    ) -> krafka::Result<Kafka> {
        let mut builder = Kafka::builder(servers)
            .client_id(&config.client_id)
            .security(security(config, self.msk_iam.as_ref())?)
            .connect_timeout(config.connect_timeout)
            .request_timeout(config.confirm_timeout)
            .tls_reload_interval(config.uses_tls().then_some(TLS_RELOAD_INTERVAL));
        if let Some(age) = metadata_max_age {
            builder = builder.metadata_max_age(age);
        }

        Box::pin(builder.connect()).await
    }
}

/// Returns the addresses of the brokers that the client knows, without a request.
pub(super) async fn advertised_addresses(kafka: &Kafka) -> Vec<String> {
    // Only a consumer can read the client's cached list.
    let Ok(consumer) = kafka.consumer_without_group().metrics_push(false).build().await else { return Vec::new() };
    let addresses = known_addresses(&consumer).await;

    if let Err(error) = consumer.close().await {
        tracing::debug!(%error, "failed to close the metadata consumer");
    }
    addresses
}

/// Like [`advertised_addresses`], for a client that has a consumer.
pub(crate) async fn known_addresses(consumer: &Consumer) -> Vec<String> {
    let brokers = consumer.fetch_metadata(None).await.map(|metadata| metadata.brokers).unwrap_or_default();
    brokers.iter().map(|broker| broker.address().to_owned()).collect()
}
