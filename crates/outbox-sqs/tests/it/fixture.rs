//! Test fixture: a uniquely named queue, and functions to publish and consume events.

pub(crate) mod stub;

use std::collections::BTreeMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{Message, MessageSystemAttributeName, QueueAttributeName};
use base64::Engine as _;
use bytes::Bytes;
use outbox_fixtures::publishing::collect_until;
use outbox_fixtures::sqs::{create_queue, take_all, take_batch};
use outbox_sqs::{SqsConfig, SqsPublisher};
use outbox_testkit::publisher_suite::Arrived;

pub(crate) use outbox_fixtures::publishing::{arrived_ids, error, events, ids, publish, until};
pub(crate) use outbox_fixtures::sqs::{KEY, Kind, REGION, SECRET, client, shared_url, unique_name};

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
        let url = create_queue(&client, name, attributes).await;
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
        take_batch(&self.client, &self.url, &[MessageSystemAttributeName::All]).await
    }

    /// Consumes and decodes all messages in the queue.
    pub(crate) async fn take(&self) -> Vec<Arrived> {
        let messages = take_all(&self.client, &self.url, &[MessageSystemAttributeName::All]).await;
        messages.iter().map(read).collect()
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

/// Decodes a message without `outbox_sqs::receive`, by following the steps that the manual gives to consumers.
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
