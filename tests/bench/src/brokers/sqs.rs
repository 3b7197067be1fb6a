//! SQS throughput, using a FIFO queue on an emulator.

use std::sync::Arc;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::types::{MessageAttributeValue, QueueAttributeName, SendMessageBatchRequestEntry};
use outbox_core::wire::Format;
use outbox_core::{Envelope, Publisher};
use outbox_fixtures::sqs::{self, KEY, REGION, SECRET};
use outbox_services::process::Identity;
use outbox_services::sqs::Sqs;
use outbox_sqs::{SqsConfig, SqsPublisher};

use super::{ABOUT, Destination, check_count, compare, pipeline};
use crate::Outcome;
use crate::report::{Contestant, Report};
use crate::servers::Servers;
use crate::settings::Settings;

/// The maximum number of messages in a `SendMessageBatch` request.
pub(crate) const BATCH: usize = 10;

/// The number of concurrent requests, equal to the default of the relay's publisher.
const REQUESTS: usize = 64;

const SERVER: &str = "The queue is a FIFO queue on a local SQS emulator: the figures measure client overhead, not the performance of AWS.";

pub(crate) async fn run(settings: &Settings, servers: &Servers) -> Outcome<Report> {
    let report = Report::new("SQS", format!("{ABOUT}\n{SERVER}"));
    let contestants = vec![
        Contestant::new("relay", "this relay").against(&["client"]),
        Contestant::new("client", "the AWS SDK alone, 64 concurrent requests of 10 messages"),
    ];
    let destination = async |_: &str| Queue::create(servers.sqs()?).await;
    compare(settings, servers, report, 10_000, contestants, destination).await
}

/// An empty queue.
#[derive(Debug)]
struct Queue {
    endpoint: String,
    url: String,
    client: Client,
    broker: Option<Identity>,
}

impl Queue {
    async fn create(server: &Sqs) -> Outcome<Self> {
        let endpoint = server.url();
        let client = sqs::client(&endpoint);
        let url = sqs::create_queue(&client, "bench.fifo", &[]).await;
        Ok(Self { endpoint, url, client, broker: server.process() })
    }
}

impl Destination for Queue {
    fn publisher(&self) -> Outcome<Arc<dyn Publisher>> {
        let config = SqsConfig::new(&self.url).with_region(REGION).with_endpoint_url(&self.endpoint);
        Ok(Arc::new(SqsPublisher::connect(config.with_access_key(KEY, SECRET))?))
    }

    fn broker(&self) -> Option<Identity> {
        self.broker.clone()
    }

    async fn send(&self, events: Vec<Envelope>, _outstanding: usize) -> Outcome {
        let send = |events: Vec<Envelope>| async move {
            let mut request = self.client.send_message_batch().queue_url(&self.url);
            for (index, event) in events.iter().enumerate() {
                request = request.entries(entry(index, event)?);
            }
            let failed = request.send().await?.failed;
            if failed.is_empty() { Ok(()) } else { Err(format!("SQS rejected messages: {failed:?}").into()) }
        };
        let mut events = events.into_iter();
        let batches = std::iter::from_fn(|| Some(events.by_ref().take(BATCH).collect()));
        pipeline(batches.take_while(|batch: &Vec<_>| !batch.is_empty()), REQUESTS, send).await
    }

    async fn finish(self, events: i64) -> Outcome {
        let number = QueueAttributeName::ApproximateNumberOfMessages;
        let query = self.client.get_queue_attributes().queue_url(&self.url).attribute_names(number.clone());
        let arrived = query.send().await?.attributes.and_then(|all| all.get(&number)?.parse().ok());
        self.client.delete_queue().queue_url(&self.url).send().await?;
        check_count(arrived.ok_or("the queue reported no message count")?, events)
    }
}

/// Builds the same batch entry as the relay's publisher.
pub(crate) fn entry(index: usize, event: &Envelope) -> Outcome<SendMessageBatchRequestEntry> {
    let message = Format::Plain.render(event, "");
    let mut entry = SendMessageBatchRequestEntry::builder()
        .id(index.to_string())
        .message_body(std::str::from_utf8(&message.body)?)
        .message_group_id(&event.aggregate_id)
        .message_deduplication_id(event.event_id.to_string());
    let content_type = [("content-type", &*message.content_type)];
    for (name, value) in message.system.iter().map(|(name, value)| (&**name, &**value)).chain(content_type) {
        let value = MessageAttributeValue::builder().data_type("String").string_value(value).build()?;
        entry = entry.message_attributes(name, value);
    }
    Ok(entry.build()?)
}
