//! One request: a batch out, its answer in, within a deadline.

use std::collections::HashMap;

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::Builder;
use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::types::{MessageAttributeValue, SendMessageBatchRequestEntry};
use outbox_core::{ErrorKind, Outcome, PublishError};
use tokio::time::{Instant, timeout_at};

use crate::config::SqsConfig;
use crate::connection::each_request;
use crate::encode::Message;
use crate::encode::attributes::STRING;
use crate::error::{Fault, Stage, Verdict, classify, fault_of, refusal};
use crate::response::{entry_id, outcomes};

/// The way to the queue.
pub(crate) struct Queue {
    client: Client,
    settings: Builder,
}

/// What became of a request.
enum Reply {
    Each(Vec<Outcome>),
    /// All its events have one fate.
    Whole(Verdict, PublishError),
}

impl Queue {
    pub(crate) fn new(client: Client, config: &SqsConfig) -> Self {
        Self { client, settings: each_request(config) }
    }

    /// Sends a batch that fits and returns one outcome for each message.
    ///
    /// When SQS refuses the batch because of an event and does not say which, each is sent alone: a refused batch was
    /// not taken, so nothing is sent twice.
    pub(crate) async fn send(&self, messages: &[Message], config: &SqsConfig) -> Vec<Outcome> {
        let deadline = Instant::now() + config.request_timeout;
        match self.request(messages, config, deadline).await {
            Reply::Each(outcomes) => outcomes,
            Reply::Whole(verdict, _) if verdict.blames_event && messages.len() > 1 => {
                self.send_alone(messages, config, deadline).await
            }
            Reply::Whole(_, error) => vec![Err(error); messages.len()],
        }
    }

    async fn send_alone(&self, messages: &[Message], config: &SqsConfig, deadline: Instant) -> Vec<Outcome> {
        let mut all = Vec::with_capacity(messages.len());
        for message in messages {
            if Instant::now() >= deadline {
                let detail = "the batch was rejected, and no time was left to resend the event alone";
                all.push(Err(PublishError::new(ErrorKind::Throttled, detail)));
                continue;
            }
            match self.request(std::slice::from_ref(message), config, deadline).await {
                Reply::Each(outcomes) => all.extend(outcomes),
                Reply::Whole(_, error) => all.push(Err(error)),
            }
        }
        all
    }

    async fn request(&self, messages: &[Message], config: &SqsConfig, deadline: Instant) -> Reply {
        let what = "the event is not confirmed";
        let entries: Result<Vec<_>, BuildError> =
            messages.iter().enumerate().map(|(index, message)| entry(index, message)).collect();
        let entries = match entries {
            Ok(entries) => entries,
            Err(error) => {
                let verdict = classify(Fault::Unbuildable, Stage::Sending);
                return Reply::Whole(
                    verdict,
                    PublishError::new(verdict.kind, format!("{what}: cannot build the request")).with_source(error),
                );
            }
        };
        let request = self.client.send_message_batch().queue_url(&config.queue_url).set_entries(Some(entries));
        let sent = Box::pin(request.customize().config_override(self.settings.clone()).send());
        match timeout_at(deadline, sent).await {
            Ok(Ok(answer)) => Reply::Each(outcomes(messages.len(), &answer)),
            Ok(Err(error)) => {
                let verdict = classify(fault_of(&error), Stage::Sending);
                Reply::Whole(verdict, refusal(error, verdict.kind, what))
            }
            Err(_) => {
                let verdict = classify(Fault::NoAnswer, Stage::Sending);
                let waited = config.request_timeout;
                let detail = format!("sqs did not respond within request_timeout ({waited:?})");
                Reply::Whole(verdict, PublishError::new(verdict.kind, detail))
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
