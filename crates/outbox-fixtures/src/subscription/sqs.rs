//! A FIFO queue on the shared SQS emulator.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::MessageAttributeValue;
use outbox_core::{Publisher, Subscriber};
use outbox_sqs::{SqsConfig, SqsPublisher, SqsSubscriber, SqsSubscriberConfig};
use uuid::Uuid;

use crate::sqs::{self, KEY, Kind, REGION, SECRET};

const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(4);

/// Queue URLs by name. The emulator accepts only the exact URL that it assigned, which a proxy's URL does not reveal.
static QUEUE_URLS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());

pub(super) async fn create() -> (String, String) {
    let (url, name) = (sqs::shared_url(), sqs::unique_name(Kind::Fifo));
    let queue_url = Box::pin(sqs::create_queue(&sqs::client(&url), &name, &[])).await;
    QUEUE_URLS.lock().unwrap().insert(name.clone(), queue_url);
    (url, name)
}

pub(super) fn publisher(url: &str, name: &str) -> Arc<dyn Publisher> {
    Arc::new(SqsPublisher::connect(config(url, name)).unwrap())
}

pub(super) fn subscriber(url: &str, name: &str) -> Box<dyn Subscriber> {
    let config = SqsSubscriberConfig::from(config(url, name)).with_visibility_timeout(VISIBILITY_TIMEOUT);
    Box::new(SqsSubscriber::connect(config).unwrap())
}

pub(super) async fn send_raw(url: &str, name: &str, body: &str) {
    let request = sqs::client(url).send_message().queue_url(queue_url(url, name)).message_body(body);
    let request = request.message_group_id("raw").message_deduplication_id(Uuid::now_v7().to_string());
    Box::pin(request.send()).await.unwrap();
}

pub(super) async fn send_odd(url: &str, name: &str) -> usize {
    let value = |kind: &str| MessageAttributeValue::builder().data_type(kind);
    let odd = [value("Binary").binary_value(Blob::new(*b"Z\xfcrich")), value("Number.custom").string_value("1e100")];
    for value in odd.clone() {
        let request = sqs::client(url).send_message().queue_url(queue_url(url, name)).message_body("odd");
        let request = request.message_group_id("raw").message_deduplication_id(Uuid::now_v7().to_string());
        Box::pin(request.message_attributes("event-id", value.build().unwrap()).send()).await.unwrap();
    }
    odd.len()
}

fn config(url: &str, name: &str) -> SqsConfig {
    SqsConfig::new(queue_url(url, name)).with_region(REGION).with_endpoint_url(url).with_access_key(KEY, SECRET)
}

/// Returns the URL of a queue from [`create`], or a well-formed URL for a missing queue.
pub(super) fn queue_url(url: &str, name: &str) -> String {
    let created = QUEUE_URLS.lock().unwrap().get(name).cloned();
    created.unwrap_or_else(|| format!("{}/000000000000/{name}", url.trim_end_matches('/')))
}

pub(super) async fn recreate(url: &str, name: &str) {
    Box::pin(sqs::client(url).delete_queue().queue_url(queue_url(url, name)).send()).await.unwrap();
    Box::pin(sqs::create_queue(&sqs::client(url), name, &[])).await;
}
