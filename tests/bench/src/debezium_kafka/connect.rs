//! A Kafka Connect worker and the tuning of its Debezium connectors.
//!
//! Connectors are added and removed through the REST API, so that the JVM keeps its compiled code between measurements.

use bytes::Bytes;
use http_body_util::{BodyExt as _, Full};
use hyper::{Method, Request};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use outbox_services::debezium::Debezium;
use outbox_services::process::{Identity, free_port};
use serde_json::json;
use tokio::task::block_in_place;
use tokio::time::timeout;

use super::database::SOURCE;
use super::poll;
use crate::Outcome;

/// Kafka Connect worker settings. The producer gets the same delivery guarantees as the relay's. The offset flush
/// interval is restored to Kafka Connect's default, because the test launcher shortens it. The short shutdown timeout
/// lets a connector be removed with part of its backlog unsent.
const WORKER_PROPERTIES: &str = "\
producer.acks=all
producer.enable.idempotence=true
connector.client.config.override.policy=All
offset.flush.interval.ms=60000
task.shutdown.graceful.timeout.ms=200
";

#[derive(Debug)]
pub(super) struct Worker {
    debezium: Debezium,
    url: String,
}

impl Worker {
    /// Starts a worker and waits until it accepts connectors.
    pub(super) async fn start(brokers: &str) -> Outcome<Self> {
        let url = format!("http://127.0.0.1:{}", free_port()?);
        let properties = format!("{WORKER_PROPERTIES}bootstrap.servers={brokers}\nlisteners={url}\n");
        let worker = Self { debezium: block_in_place(|| Debezium::start_connect_for_benchmarks(&properties))?, url };
        let started = poll::until("Kafka Connect", async || worker.is_ready().await).await;
        started.map_err(|error| format!("{error}\n{}", worker.log()))?;
        Ok(worker)
    }

    async fn is_ready(&self) -> Outcome<bool> {
        if !self.debezium.process().is_alive() {
            return Err("Kafka Connect exited during start-up".into());
        }
        Ok(self.request(Method::GET, "/health", String::new()).await.is_ok())
    }

    pub(super) fn process(&self) -> Identity {
        self.debezium.process().clone()
    }

    pub(super) fn log(&self) -> String {
        self.debezium.log()
    }

    /// Starts a connector. Its database, slot and publication must exist and be called `name`.
    pub(super) async fn add_connector(
        &self,
        name: &str,
        database_port: u16,
        brokers: &str,
        low_latency: bool,
    ) -> Outcome {
        let (poll_interval_ms, linger_ms) = if low_latency { ("1", "0") } else { ("10", "20") };
        let config = json!({
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "database.hostname": "127.0.0.1",
            "database.port": database_port.to_string(),
            "database.user": "postgres",
            "database.dbname": name,
            "database.sslmode": "disable",
            "plugin.name": "pgoutput",
            "topic.prefix": name,
            "slot.name": name,
            "publication.name": name,
            "publication.autocreate.mode": "disabled",
            "snapshot.mode": "no_data",
            "table.include.list": SOURCE.name,
            "transforms": "outbox",
            "transforms.outbox.type": "io.debezium.transforms.outbox.EventRouter",
            // Tune Debezium for throughput: use larger batches, and disable per-event headers and metrics that are not
            // compared.
            "max.batch.size": "4096",
            "max.queue.size": "16384",
            "poll.interval.ms": poll_interval_ms,
            "extended.headers.enabled": "false",
            "statistics.metrics.enabled": "false",
            // Kafka Connect defaults to 16 KiB batches and one request in flight.
            "producer.override.batch.size": "262144",
            "producer.override.max.in.flight.requests.per.connection": "5",
            "producer.override.linger.ms": linger_ms,
            "producer.override.bootstrap.servers": brokers,
        });
        self.request(Method::PUT, &format!("/connectors/{name}/config"), config.to_string()).await
    }

    pub(super) async fn remove_connector(&self, name: &str) -> Outcome {
        self.request(Method::DELETE, &format!("/connectors/{name}"), String::new()).await
    }

    /// Fails unless the response has a 2xx status.
    async fn request(&self, method: Method, path: &str, body: String) -> Outcome {
        let client: Client<_, Full<Bytes>> = Client::builder(TokioExecutor::new()).build_http();
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.url))
            .header("content-type", "application/json")
            .body(Full::new(Bytes::from(body)))?;
        let response = timeout(poll::TIMEOUT, client.request(request)).await??;
        let status = response.status();
        if status.is_success() {
            return Ok(());
        }
        let reason = response.into_body().collect().await?.to_bytes();
        Err(format!("{path}: Kafka Connect returned {status}: {}", String::from_utf8_lossy(&reason)).into())
    }
}
