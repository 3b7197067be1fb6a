//! Sends one batch with `PublishBatch`, if its topic has a receiver.

use std::sync::Arc;

use async_trait::async_trait;
use aws_sdk_sns::Client;
use aws_sdk_sns::error::BuildError;
use aws_sdk_sns::types::{MessageAttributeValue, PublishBatchRequestEntry};
use outbox_aws::batch::build_entries;
use outbox_aws::encode::{Message, STRING};
use outbox_aws::sender::{Reply, Transmit};

use crate::error::SNS;
use crate::probe::Probe;
use crate::response::outcomes;

/// Sends batches to topics.
pub(crate) struct Transmitter {
    client: Client,
    probe: Arc<Probe>,
}

impl Transmitter {
    pub(crate) const fn new(client: Client, probe: Arc<Probe>) -> Self {
        Self { client, probe }
    }
}

#[async_trait]
impl Transmit for Transmitter {
    async fn request(&self, target: &str, messages: &[Message]) -> Reply {
        let receipt = match self.probe.admit(target).await {
            Ok(receipt) => receipt,
            Err(error) => return Reply::PerEntry(vec![Err(error); messages.len()]),
        };

        let entries = match build_entries(messages, entry) {
            Ok(entries) => entries,
            Err(error) => return Reply::unbuildable(&SNS, error),
        };

        let request = self.client.publish_batch().topic_arn(target).set_publish_batch_request_entries(Some(entries));
        match Box::pin(request.send()).await {
            Ok(response) => {
                let sent = outcomes(messages.len(), &response).into_iter();
                Reply::PerEntry(sent.map(|outcome| outcome.map(|_| receipt.clone())).collect())
            }
            Err(error) => {
                let reply = Reply::failed(&SNS, error);
                if let Reply::BatchFailed(_, error) = &reply {
                    self.probe.receivers.forget_after(target, error);
                }
                reply
            }
        }
    }
}

fn entry(id: String, message: &Message) -> Result<PublishBatchRequestEntry, BuildError> {
    let attributes = message
        .attribute_map(|value| MessageAttributeValue::builder().data_type(STRING).string_value(value).build())?;

    PublishBatchRequestEntry::builder()
        .id(id)
        .message(&message.body)
        .set_message_attributes(Some(attributes))
        .set_message_group_id(message.group_id.clone())
        .set_message_deduplication_id(message.deduplication_id.clone())
        .build()
}
