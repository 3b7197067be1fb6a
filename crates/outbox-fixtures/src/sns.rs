//! Administration of topics and their subscribed queues on the MiniStack emulator.

use aws_sdk_sns::Client;
use aws_sdk_sns::config::{BehaviorVersion, Config, Credentials, Region};
use aws_sdk_sqs::types::QueueAttributeName;
use outbox_testkit::services::require;
use outbox_testkit::services::sqs::{shared_ministack, shared_ministack_or_skip};

use crate::sqs;
pub use crate::sqs::{KEY, Kind, REGION, SECRET, unique_name};

/// The subscription attribute that delivers messages without the JSON envelope.
pub const RAW: (&str, &str) = ("RawMessageDelivery", "true");

/// Returns the shared server's URL. Blocks, because it may start the server.
pub fn shared_url() -> String {
    require("sns", tokio::task::block_in_place(shared_ministack))
}

/// Like [`shared_url`], but records that the test is skipped if the server is unavailable.
pub fn url() -> Option<String> {
    tokio::task::block_in_place(shared_ministack_or_skip)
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

/// Creates a topic and returns its ARN. It is a FIFO topic if its name ends with `.fifo`.
pub async fn create_topic(endpoint: &str, name: &str) -> String {
    let mut request = client(endpoint).create_topic().name(name);
    if name.ends_with(".fifo") {
        request = request.attributes("FifoTopic", "true");
    }
    Box::pin(request.send()).await.unwrap().topic_arn.unwrap()
}

/// Subscribes a new queue of the topic's kind, with the given subscription attributes, and returns the queue's URL.
pub async fn subscribe_queue(endpoint: &str, topic_arn: &str, attributes: &[(&str, &str)]) -> String {
    let kind = if topic_arn.ends_with(".fifo") { Kind::Fifo } else { Kind::Standard };
    let queues = sqs::client(endpoint);
    let queue_url = Box::pin(sqs::create_queue(&queues, &unique_name(kind), &[])).await;
    let request = queues.get_queue_attributes().queue_url(&queue_url).attribute_names(QueueAttributeName::QueueArn);
    let found = Box::pin(request.send()).await.unwrap().attributes.unwrap();
    let queue_arn = &found[&QueueAttributeName::QueueArn];
    let mut request = client(endpoint).subscribe().topic_arn(topic_arn).protocol("sqs").endpoint(queue_arn);
    for (name, value) in attributes {
        request = request.attributes(*name, *value);
    }
    Box::pin(request.send()).await.unwrap();
    queue_url
}
