//! Administration of queues on an SQS emulator.

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Config, Credentials, Region};
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, Message, MessageSystemAttributeName, QueueAttributeName};
use outbox_testkit::services::require;
use outbox_testkit::services::sqs::{shared, shared_or_skip};
use uuid::Uuid;

/// The region of all test queues.
pub const REGION: &str = "us-east-1";
/// The access key ID. The emulators accept any credentials.
pub const KEY: &str = "AKIDOUTBOXTESTS";
/// The secret access key.
pub const SECRET: &str = "a-secret-that-must-not-be-shown";

/// A queue type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A queue without ordering or deduplication.
    Standard,
    /// A queue that deduplicates messages and orders them within a group.
    Fifo,
}

impl Kind {
    /// The queue types that the guarantees are tested against.
    pub const ALL: [Self; 2] = [Self::Standard, Self::Fifo];
}

/// Returns the shared server's URL. Blocks, because it may start the server.
pub fn shared_url() -> String {
    require("sqs", tokio::task::block_in_place(shared))
}

/// Like [`shared_url`], but records that the test is skipped if the server is unavailable.
pub fn url() -> Option<String> {
    tokio::task::block_in_place(shared_or_skip)
}

/// Creates an SDK client that is independent of the publisher.
pub fn client(endpoint: &str) -> Client {
    let config = Config::builder()
        .behavior_version(BehaviorVersion::latest())
        .region(Region::new(REGION))
        .credentials_provider(Credentials::new(KEY, SECRET, None, None, "tests"))
        .endpoint_url(endpoint)
        .http_client(aws_smithy_http_client::Builder::new().build_http());
    Client::from_conf(config.build())
}

/// Generates a queue name that is unique to the calling test.
pub fn unique_name(kind: Kind) -> String {
    let suffix = if kind == Kind::Fifo { ".fifo" } else { "" };
    format!("q-{}{suffix}", Uuid::now_v7().simple())
}

/// Creates a queue and returns its URL. It is a FIFO queue if its name ends with `.fifo`.
pub async fn create_queue(client: &Client, name: &str, attributes: &[(QueueAttributeName, &str)]) -> String {
    let mut request = client.create_queue().queue_name(name);
    if name.ends_with(".fifo") {
        request = request.attributes(QueueAttributeName::FifoQueue, "true");
    }
    for (name, value) in attributes {
        request = request.attributes(name.clone(), *value);
    }
    request.send().await.unwrap().queue_url.unwrap()
}

/// Receives and deletes up to ten messages, with all their message attributes and the given system attributes.
pub async fn take_batch(client: &Client, queue_url: &str, system: &[MessageSystemAttributeName]) -> Vec<Message> {
    let mut request = client.receive_message().queue_url(queue_url).max_number_of_messages(10);
    for name in system {
        request = request.message_system_attribute_names(name.clone());
    }
    let messages = request.message_attribute_names("All").send().await.unwrap().messages.unwrap_or_default();
    if !messages.is_empty() {
        let mut delete = client.delete_message_batch().queue_url(queue_url);
        for (index, message) in messages.iter().enumerate() {
            let entry = DeleteMessageBatchRequestEntry::builder().id(index.to_string());
            delete = delete.entries(entry.receipt_handle(message.receipt_handle().unwrap()).build().unwrap());
        }
        assert!(delete.send().await.unwrap().failed().is_empty());
    }
    messages
}

/// Repeats [`take_batch`] until it returns no messages.
pub async fn take_all(client: &Client, queue_url: &str, system: &[MessageSystemAttributeName]) -> Vec<Message> {
    let mut taken = Vec::new();
    loop {
        let messages = take_batch(client, queue_url, system).await;
        if messages.is_empty() {
            return taken;
        }
        taken.extend(messages);
    }
}
