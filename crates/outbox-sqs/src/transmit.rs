//! Sends one batch with `SendMessageBatch` and waits for the response until a deadline.

use std::collections::HashMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::Builder;
use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry};
use outbox_core::{ErrorKind, Outcome, PublishError};
use tokio::time::{Instant, timeout_at};

use crate::config::SqsConfig;
use crate::connection::request_overrides;
use crate::encode::Message;
use crate::encode::attributes::STRING;
use crate::error::{Classification, Fault, Stage, classify, fault_of, request_error};
use crate::response::{entry_id, outcomes};

/// Sends batches to the configured queue.
pub(crate) struct Transmitter {
    client: Client,
    overrides: Builder,
}

/// The result of one `SendMessageBatch` request.
enum Reply {
    PerEntry(Vec<Outcome>),
    /// The request failed as a whole, so the error applies to every event.
    BatchFailed(Classification, PublishError),
}

impl Transmitter {
    pub(crate) fn new(client: Client, config: &SqsConfig) -> Self {
        Self { client, overrides: request_overrides(config) }
    }

    /// Sends a batch that is within the SQS limits and returns one outcome for each message.
    ///
    /// If SQS rejects the whole batch because of an unidentified event, each message is resent individually. This
    /// creates no duplicates, because SQS enqueued nothing from the rejected batch.
    pub(crate) async fn send(&self, messages: &[Message], config: &SqsConfig) -> Vec<Outcome> {
        let deadline = Instant::now() + config.request_timeout;
        match self.request(messages, config, deadline).await {
            Reply::PerEntry(outcomes) => outcomes,
            Reply::BatchFailed(classification, _) if classification.blames_event && messages.len() > 1 => {
                self.send_individually(messages, config, deadline).await
            }
            Reply::BatchFailed(_, error) => vec![Err(error); messages.len()],
        }
    }

    async fn send_individually(&self, messages: &[Message], config: &SqsConfig, deadline: Instant) -> Vec<Outcome> {
        let mut all = Vec::with_capacity(messages.len());
        for message in messages {
            if Instant::now() >= deadline {
                let detail = "the batch was rejected, and no time was left to resend the event alone";
                all.push(Err(PublishError::new(ErrorKind::Throttled, detail)));
                continue;
            }
            match self.request(std::slice::from_ref(message), config, deadline).await {
                Reply::PerEntry(outcomes) => all.extend(outcomes),
                Reply::BatchFailed(_, error) => all.push(Err(error)),
            }
        }
        all
    }

    async fn request(&self, messages: &[Message], config: &SqsConfig, deadline: Instant) -> Reply {
        let context = "the event is not confirmed";
        let entries: Result<Vec<_>, BuildError> =
            messages.iter().enumerate().map(|(index, message)| entry(index, message)).collect();
        let entries = match entries {
            Ok(entries) => entries,
            Err(error) => {
                let classification = classify(Fault::Unbuildable, Stage::Sending);
                return Reply::BatchFailed(
                    classification,
                    PublishError::new(classification.kind, format!("{context}: cannot build the request"))
                        .with_source(error),
                );
            }
        };
        let request = self.client.send_message_batch().queue_url(&config.queue_url).set_entries(Some(entries));
        let sent = Box::pin(request.customize().config_override(self.overrides.clone()).send());
        match timeout_at(deadline, sent).await {
            Ok(Ok(response)) => Reply::PerEntry(outcomes(messages.len(), &response)),
            Ok(Err(error)) => {
                let classification = classify(fault_of(&error), Stage::Sending);
                Reply::BatchFailed(classification, request_error(error, classification.kind, context))
            }
            Err(_) => {
                let classification = classify(Fault::NoResponse, Stage::Sending);
                let waited = config.request_timeout;
                let detail = format!("sqs did not respond within request_timeout ({waited:?})");
                Reply::BatchFailed(classification, PublishError::new(classification.kind, detail))
            }
        }
    }
}

fn entry(index: usize, message: &Message) -> Result<SendMessageBatchRequestEntry, BuildError> {
    let mut attributes = HashMap::with_capacity(message.attributes.len());
    for (name, value) in &message.attributes {
        let value = MessageAttributeValue::builder().data_type(STRING).string_value(value).build()?;
        attributes.insert(name.clone(), value);
    }
    let entry = SendMessageBatchRequestEntry::builder().id(entry_id(index)).message_body(&message.body);
    let (group, deduplication) = match &message.fifo {
        Some(fifo) => (Some(fifo.group_id.clone()), Some(fifo.deduplication_id.clone())),
        None => (message.tenant.clone(), None),
    };
    entry
        .set_message_attributes(Some(attributes))
        .set_message_group_id(group)
        .set_message_deduplication_id(deduplication)
        .build()
}
