//! An Amazon SQS consumer with several receivers on one FIFO queue. Connects to an emulator with dummy credentials.

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::{BehaviorVersion, Config, Credentials, Region};
use aws_sdk_sqs::types::{DeleteMessageBatchRequestEntry, Message, QueueAttributeName};
use futures_util::future::try_join_all;
use tokio_util::sync::CancellationToken;

use super::{Arrivals, Destination, Failure, Reading};

pub(super) const REGION: &str = "us-east-1";
pub(super) const ACCESS_KEY_ID: &str = "demo";
pub(super) const SECRET_ACCESS_KEY: &str = "demo";

/// The number of concurrent receivers.
///
/// One would be the bottleneck, at ten messages per call. Order within a message group is preserved, because SQS
/// withholds a group while one of its messages is in flight.
const RECEIVERS: usize = 8;

/// The SQS limit on messages received or deleted per call.
const BATCH: i32 = 10;

/// The long-polling wait. Must not be zero, because short polling queries only a subset of SQS servers.
const WAIT_SECONDS: i32 = 1;

/// A temporary FIFO queue.
#[derive(Debug)]
pub struct Sqs {
    client: Client,
    endpoint: String,
    queue_url: String,
    end: CancellationToken,
}

impl Sqs {
    /// Creates the queue.
    ///
    /// # Errors
    /// Fails if the server is unavailable or rejects the request.
    pub async fn create(endpoint: &str, name: &str) -> Result<Self, Failure> {
        let config = Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new(REGION))
            .credentials_provider(Credentials::new(ACCESS_KEY_ID, SECRET_ACCESS_KEY, None, None, "example"))
            .endpoint_url(endpoint)
            .http_client(aws_smithy_http_client::Builder::new().build_http());
        let client = Client::from_conf(config.build());
        let create = client.create_queue().queue_name(format!("{name}.fifo"));
        let created = create.attributes(QueueAttributeName::FifoQueue, "true").send().await?;
        let queue_url = created.queue_url.ok_or("the new queue has no URL")?;
        Ok(Self { client, endpoint: endpoint.to_owned(), queue_url, end: CancellationToken::new() })
    }

    /// Looks up the queue's ARN, which a subscription needs.
    #[cfg(feature = "sns")]
    pub(super) async fn arn(&self) -> Result<String, Failure> {
        let request = self.client.get_queue_attributes().queue_url(&self.queue_url);
        let found = Box::pin(request.attribute_names(QueueAttributeName::QueueArn).send()).await?;
        let arn = found.attributes.and_then(|mut attributes| attributes.remove(&QueueAttributeName::QueueArn));
        Ok(arn.ok_or("the queue has no ARN")?)
    }
}

#[async_trait]
impl Destination for Sqs {
    fn describe(&self) -> String {
        format!("FIFO queue {}, {RECEIVERS} receivers", self.queue_url)
    }

    fn settings(&self) -> Vec<(&'static str, String)> {
        vec![
            ("queue_url", self.queue_url.clone()),
            ("region", REGION.to_owned()),
            ("endpoint_url", self.endpoint.clone()),
            ("access_key_id", ACCESS_KEY_ID.to_owned()),
            ("secret_access_key", SECRET_ACCESS_KEY.to_owned()),
        ]
    }

    async fn consume(&self, arrivals: Arrivals) -> Result<Reading, Failure> {
        let receiver = |_| receive(self.client.clone(), self.queue_url.clone(), arrivals.clone(), self.end.clone());
        let receivers = try_join_all((0..RECEIVERS).map(receiver));
        Ok(Box::pin(async move { receivers.await.map(drop) }))
    }

    async fn end(&self) -> Result<(), Failure> {
        self.end.cancel();
        Ok(())
    }

    async fn remove(self: Box<Self>) -> Result<(), Failure> {
        self.client.delete_queue().queue_url(&self.queue_url).send().await?;
        Ok(())
    }
}

/// Receives and deletes messages until a call that started after `end` was cancelled returns none.
///
/// SQS may still be withholding a message group that another receiver has in flight; that receiver finishes the group.
async fn receive(client: Client, queue: String, arrivals: Arrivals, end: CancellationToken) -> Result<(), Failure> {
    loop {
        let is_last = end.is_cancelled();
        let request = client.receive_message().queue_url(&queue).message_attribute_names("event-id");
        let received = request.max_number_of_messages(BATCH).wait_time_seconds(WAIT_SECONDS).send().await?;
        let messages = received.messages.unwrap_or_default();
        if messages.is_empty() {
            if is_last {
                return Ok(());
            }
            continue;
        }
        for message in &messages {
            arrivals.add_by_id(event_id(message));
        }
        let entries = messages.iter().enumerate().map(|(index, message)| {
            let entry = DeleteMessageBatchRequestEntry::builder().id(index.to_string());
            entry.set_receipt_handle(message.receipt_handle.clone()).build()
        });
        let entries = entries.collect::<Result<Vec<_>, _>>()?;
        let deleted = client.delete_message_batch().queue_url(&queue).set_entries(Some(entries)).send().await?;
        if let Some(failed) = deleted.failed.first() {
            return Err(format!("a message could not be deleted: {}", failed.code).into());
        }
    }
}

fn event_id(message: &Message) -> Option<&str> {
    message.message_attributes.as_ref()?.get("event-id")?.string_value()
}
