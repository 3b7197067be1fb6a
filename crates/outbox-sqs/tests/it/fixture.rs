//! Test fixture: a uniquely named queue, and functions to publish and consume events.

pub(crate) mod stub;

use std::collections::BTreeMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Config, Credentials, Region};
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, Message, MessageSystemAttributeName, QueueAttributeName};
use base64::Engine as _;
use bytes::Bytes;
use outbox_fixtures::publishing::collect_until;
use outbox_sqs::{SqsConfig, SqsPublisher};
use outbox_testkit::publisher_suite::Arrived;
use outbox_testkit::services::sqs::shared_or_skip;
use uuid::Uuid;

pub(crate) use outbox_fixtures::publishing::{arrived_ids, error, events, ids, publish, until};

pub(crate) const REGION: &str = "us-east-1";
pub(crate) const KEY: &str = "AKIDOUTBOXTESTS";
pub(crate) const SECRET: &str = "a-secret-that-must-not-be-shown";

/// The queue types that the guarantees are tested against.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Standard,
    Fifo,
}

impl Kind {
    pub(crate) const ALL: [Self; 2] = [Self::Standard, Self::Fifo];
}

/// Returns the shared emulator's endpoint, or reports a skipped test and returns `None`. Blocks, because it may start
/// the emulator.
pub(crate) fn url() -> Option<String> {
    tokio::task::block_in_place(shared_or_skip)
}

/// Creates an SDK client that is independent of the publisher.
pub(crate) fn client(endpoint: &str) -> Client {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(REGION))
        .credentials_provider(Credentials::new(KEY, SECRET, None, None, "tests"))
        .endpoint_url(endpoint)
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    Client::from_conf(config.build())
}

/// Generates a queue name that is unique to the calling test.
pub(crate) fn unique_name(kind: Kind) -> String {
    let suffix = if kind == Kind::Fifo { ".fifo" } else { "" };
    format!("q-{}{suffix}", Uuid::now_v7().simple())
}

/// A test queue, with a client that bypasses any proxy.
pub(crate) struct Queue {
    pub(crate) client: Client,
    pub(crate) url: String,
    /// The endpoint override for publishers. An emulator may return queue URLs whose host does not resolve.
    endpoint: String,
}

impl Queue {
    pub(crate) async fn create(endpoint: &str, kind: Kind) -> Self {
        Self::create_named(endpoint, &unique_name(kind), &[]).await
    }

    pub(crate) async fn create_named(endpoint: &str, name: &str, attributes: &[(QueueAttributeName, &str)]) -> Self {
        let client = client(endpoint);
        let mut request = client.create_queue().queue_name(name);
        if name.ends_with(".fifo") {
            request = request.attributes(QueueAttributeName::FifoQueue, "true");
        }
        for (name, value) in attributes {
            request = request.attributes(name.clone(), *value);
        }
        let url = request.send().await.unwrap().queue_url.unwrap();
        Self { client, url, endpoint: endpoint.to_owned() }
    }

    pub(crate) fn config(&self) -> SqsConfig {
        let config = SqsConfig::new(&self.url).with_region(REGION).with_endpoint_url(&self.endpoint);
        config.with_access_key(KEY, SECRET)
    }

    pub(crate) fn publisher(&self) -> SqsPublisher {
        SqsPublisher::connect(self.config()).unwrap()
    }

    /// Receives and deletes up to ten messages, and returns them undecoded.
    pub(crate) async fn take_raw(&self) -> Vec<Message> {
        let request = self.client.receive_message().queue_url(&self.url).max_number_of_messages(10);
        let request =
            request.message_attribute_names("All").message_system_attribute_names(MessageSystemAttributeName::All);
        let messages = request.send().await.unwrap().messages.unwrap_or_default();
        if !messages.is_empty() {
            let mut delete = self.client.delete_message_batch().queue_url(&self.url);
            for (index, message) in messages.iter().enumerate() {
                let entry = DeleteMessageBatchRequestEntry::builder().id(index.to_string());
                let entry = entry.receipt_handle(message.receipt_handle().unwrap());
                delete = delete.entries(entry.build().unwrap());
            }
            assert!(delete.send().await.unwrap().failed().is_empty());
        }
        messages
    }

    /// Consumes and decodes all messages in the queue.
    pub(crate) async fn take(&self) -> Vec<Arrived> {
        let mut taken = Vec::new();
        loop {
            let messages = self.take_raw().await;
            if messages.is_empty() {
                return taken;
            }
            taken.extend(messages.iter().map(read));
        }
    }

    /// Drains the queue into `arrived` until it holds at least `count` messages or the timeout expires.
    pub(crate) async fn take_until(&self, arrived: &mut Vec<Arrived>, count: usize) {
        collect_until(arrived, count, || self.take()).await;
    }

    /// Waits for at least `count` messages and returns the sorted event IDs of all that were consumed.
    pub(crate) async fn taken_ids(&self, count: usize) -> Vec<String> {
        let mut arrived = Vec::new();
        self.take_until(&mut arrived, count).await;
        arrived_ids(&arrived)
    }
}

/// Decodes a message by following the documented steps for consumers.
pub(crate) fn read(message: &Message) -> Arrived {
    let attributes = message.message_attributes().unwrap();
    let value = |name: &str| attributes.get(name).and_then(|value| value.string_value());
    let mut headers: BTreeMap<String, String> = attributes
        .iter()
        .filter(|(name, _)| *name != "headers")
        .map(|(name, value)| (name.clone(), percent_decoded(value.string_value().unwrap())))
        .collect();
    let mut body = Bytes::from(message.body().unwrap().to_owned());
    if value("content-encoding") == Some("base64") {
        headers.remove("content-encoding");
        body = base64::engine::general_purpose::STANDARD.decode(body).unwrap().into();
    }
    if let Some(json) = value("headers") {
        headers.extend(serde_json::from_str::<BTreeMap<String, String>>(json).unwrap());
    }
    Arrived { event_id: headers["event-id"].clone(), headers, body }
}

fn percent_decoded(value: &str) -> String {
    let mut bytes = Vec::new();
    let mut rest = value.as_bytes();
    while let Some((first, after)) = rest.split_first() {
        rest = after;
        if *first == b'%' {
            let (digits, after) = rest.split_at(2);
            bytes.push(u8::from_str_radix(std::str::from_utf8(digits).unwrap(), 16).unwrap());
            rest = after;
        } else {
            bytes.push(*first);
        }
    }
    String::from_utf8(bytes).unwrap()
}
