//! Sends one batch with `SendMessageBatch`.

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry};
use outbox_aws::batch::build_entries;
use outbox_aws::encode::{Message, STRING};
use outbox_aws::sender::{Reply, Transmit};

use crate::error::SQS;
use crate::response::outcomes;

/// Sends batches to a queue.
pub(crate) struct Transmitter {
    client: Client,
}

impl Transmitter {
    pub(crate) const fn new(client: Client) -> Self {
        Self { client }
    }
}

#[async_trait]
impl Transmit for Transmitter {
    async fn request(&self, target: &str, messages: &[Message]) -> Reply {
        let entries = match build_entries(messages, entry) {
            Ok(entries) => entries,
            Err(error) => return Reply::unbuildable(&SQS, error),
        };

        let request = self.client.send_message_batch().queue_url(target).set_entries(Some(entries));
        match Box::pin(request.send()).await {
            Ok(response) => Reply::PerEntry(outcomes(messages.len(), &response)),
            Err(error) => Reply::failed(&SQS, error),
        }
    }
}

fn entry(id: String, message: &Message) -> Result<SendMessageBatchRequestEntry, BuildError> {
    let attributes = message
        .attribute_map(|value| MessageAttributeValue::builder().data_type(STRING).string_value(value).build())?;

    SendMessageBatchRequestEntry::builder()
        .id(id)
        .message_body(&message.body)
        .set_message_attributes(Some(attributes))
        .set_message_group_id(message.group_id.clone())
        .set_message_deduplication_id(message.deduplication_id.clone())
        .build()
}
