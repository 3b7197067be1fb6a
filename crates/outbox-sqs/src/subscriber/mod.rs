//! The subscriber, which receives a batch with one request and deletes it with another.
//!
//! SQS hides a received message from other subscribers until its visibility timeout expires, and gives the receiver a
//! receipt handle for it. The subscriber keeps the handles of its last batch. It uses them to delete the messages
//! when the batch is acknowledged, or to make them visible again when it closes.
//!
//! The SDK's futures are large. `Box::pin` keeps them out of the callers' futures.

mod config;
mod original;

use std::error::Error;
use std::time::Duration;
use std::{fmt, mem};

use async_trait::async_trait;
use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::http::HttpResponse;
use aws_sdk_sqs::config::{ProvideCredentials, SharedCredentialsProvider};
use aws_sdk_sqs::error::{BuildError, ProvideErrorMetadata, SdkError};
use aws_sdk_sqs::types::{
    BatchResultErrorEntry, ChangeMessageVisibilityBatchRequestEntry, DeleteMessageBatchRequestEntry, Message,
    MessageSystemAttributeName, QueueAttributeName,
};
use outbox_aws::batch::build_entries;
use outbox_aws::error::{Fault, fault_of, server_message};
use outbox_core::unstable::causes;
use outbox_core::{
    BrokerObject, ConfigError, Decoding, Delivery, Errors, KnownUse, Progress, Provision, ProvisionError,
    SubscribeError, Subscriber,
};
use tokio::time::timeout;

pub use self::config::{DEFAULT_VISIBILITY_TIMEOUT, SqsSubscriberConfig};
use self::original::{Original, unpack};
use crate::connection;
use crate::error::SQS;
use crate::probe::Probe;
use crate::provision::provision;
use crate::receive;

/// The SQS limit on messages received or deleted per request.
const MAX_BATCH: i32 = 10;
/// The long-polling wait. Must not be zero, because short polling queries only a subset of SQS servers.
const WAIT_SECONDS: u8 = 1;

/// Receives events from one existing SQS queue, at most 10 per batch. Run several subscribers for more throughput.
///
/// The queue may subscribe to an SNS topic, with or without raw message delivery. Order then needs a FIFO topic too.
///
/// # Order
/// **Only a FIFO queue keeps the "no gaps" rule of [`Subscriber`].** SQS locks a message group while any of its
/// messages is in flight, and the publisher groups messages by aggregate ID. A standard queue is accepted and delivers
/// at least once, but **in no particular order**.
///
/// SQS skips a message that exceeds the queue's retention period or that a redrive policy moves to a dead-letter queue.
/// Both create a gap, so set a long retention period and no redrive policy.
///
/// # Takeover
/// After a crash or a lost `ReceiveMessage` response, the affected groups stay locked until the
/// [visibility timeout](SqsSubscriberConfig::visibility_timeout) expires, and then resume at their oldest message.
/// [`close`](Subscriber::close) releases the unacknowledged batch immediately.
///
/// If only part of a batch is deleted, acknowledging fails. The remaining messages are delivered again after the
/// visibility timeout, as duplicates of messages that the caller has stored.
///
/// # Permissions
/// Requires `sqs:ReceiveMessage`, `sqs:DeleteMessage` and `sqs:ChangeMessageVisibility`, and `kms:Decrypt` if the queue
/// uses a KMS key. Reporting the lag requires `sqs:GetQueueAttributes`.
pub struct SqsSubscriber {
    config: SqsSubscriberConfig,
    client: Client,
    /// The receipt handles of the last batch, until it is acknowledged.
    receipts: Vec<String>,
    /// Whether every delivery must hold the raw message, even if it could be decoded.
    keeps_originals: bool,
}

impl SqsSubscriber {
    /// Validates the configuration and creates a client with its access key. The only I/O is reading `ca_file`.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field. A missing access key is an error.
    pub fn connect(config: SqsSubscriberConfig) -> Result<Self, Errors<ConfigError>> {
        let credentials = config.queue.connection_settings().credentials();
        Self::with_new_client(config, credentials)
    }

    /// Like [`connect`](Self::connect), with a credentials provider such as a role, a profile or instance credentials.
    /// The configuration must not contain an access key.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect_with(
        config: SqsSubscriberConfig,
        credentials: impl ProvideCredentials + 'static,
    ) -> Result<Self, Errors<ConfigError>> {
        let credentials = config.queue.connection_settings().provider(credentials)?;
        Self::with_new_client(config, Some(credentials))
    }

    /// Builds a client. Reports the errors in the subscriber's settings together with those in the connection's.
    fn with_new_client(
        config: SqsSubscriberConfig,
        credentials: Option<SharedCredentialsProvider>,
    ) -> Result<Self, Errors<ConfigError>> {
        let subscriber_errors = config.check();
        let client = connection::checked_client(&config.queue, credentials, subscriber_errors)?;
        Ok(Self::new(&client, config))
    }

    /// Uses an existing client with its own TLS, credentials, proxy or endpoint.
    ///
    /// Ignores the region, endpoint, access key and `ca_file`. Overrides the client's retry policy and connect timeout
    /// for each request.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn from_client(client: Client, config: SqsSubscriberConfig) -> Result<Self, Errors<ConfigError>> {
        let errors = config.check();
        if !errors.is_empty() {
            return Err(errors.into());
        }
        Ok(Self::new(&client, config))
    }

    fn new(client: &Client, config: SqsSubscriberConfig) -> Self {
        let client = connection::with_overrides(client, &config.queue);
        Self { client, config, receipts: Vec::new(), keeps_originals: false }
    }

    /// Makes messages visible again at once. In a FIFO queue, that lets other subscribers receive their message groups.
    async fn make_visible(&self, receipts: Vec<String>) -> Result<(), SubscribeError> {
        let context = self.error_context("release messages of");
        let entries = build_entries(receipts, release_entry).map_err(|error| build_error(&error, &context))?;

        let request = self
            .client
            .change_message_visibility_batch()
            .queue_url(&self.config.queue.queue_url)
            .set_entries(Some(entries));
        let sending = Box::pin(request.send());
        let response = self.await_response(sending, &context).await?;

        check_entries(response.failed(), &context)
    }

    /// Waits for the response to a request until the timeout.
    async fn await_response<T, E: Error + ProvideErrorMetadata + 'static>(
        &self,
        sending: impl Future<Output = Result<T, SdkError<E, HttpResponse>>>,
        context: &str,
    ) -> Result<T, SubscribeError> {
        // A receive waits at the server for `WAIT_SECONDS`. The other requests simply share its limit.
        let limit = self.config.queue.request_timeout + Duration::from_secs(WAIT_SECONDS.into());
        match timeout(limit, sending).await {
            Ok(result) => result.map_err(|error| request_error(&error, context)),
            Err(_) => Err(SubscribeError::new(format!("{context}: no response from sqs within {limit:?}"))),
        }
    }

    /// Returns the start of an error message, which names the queue.
    fn error_context(&self, action: &str) -> String {
        format!("cannot {action} SQS queue `{}`", self.config.queue.queue_name())
    }

    /// Decodes a message. If that fails, the delivery is `Undecodable`, the variant that holds a raw message. With
    /// `keeps_originals`, a decoded event is delivered in that variant too, beside its raw message.
    fn decode(&self, message: &Message) -> Delivery {
        let decoded = receive::receive(&self.config.queue.format, message);
        let raw_message = || original::headers_and_body(message);
        let mut delivery = Delivery::keeping(self.keeps_originals, decoded, raw_message);

        // So far the raw message has only its string attributes and its body.
        if let Delivery::Undecodable(kept) = &mut delivery {
            let original = Original::new(message);
            original.copy_binary_attributes(kept);
            kept.origin = original.origin(self.config.queue.queue_name());
        }
        delivery
    }
}

#[async_trait]
impl Subscriber for SqsSubscriber {
    async fn receive(&mut self, max: usize) -> Result<Vec<Delivery>, SubscribeError> {
        // Forget a batch that was not acknowledged. SQS delivers it again after the visibility timeout.
        self.receipts.clear();
        if max == 0 {
            return Ok(Vec::new());
        }

        let context = self.error_context("receive from");
        let request = self
            .client
            .receive_message()
            .queue_url(&self.config.queue.queue_url)
            .max_number_of_messages(i32::try_from(max).unwrap_or(MAX_BATCH).min(MAX_BATCH))
            .wait_time_seconds(WAIT_SECONDS.into())
            .visibility_timeout(i32::try_from(self.config.visibility_timeout.as_secs()).unwrap_or(i32::MAX))
            .message_system_attribute_names(MessageSystemAttributeName::MessageGroupId)
            .message_attribute_names("All");
        let sending = Box::pin(request.send());
        let messages = self.await_response(sending, &context).await?.messages.unwrap_or_default();

        let receipts: Option<Vec<String>> = messages.iter().map(|message| message.receipt_handle.clone()).collect();
        self.receipts =
            receipts.ok_or_else(|| SubscribeError::new(format!("{context}: a message has no receipt handle")))?;

        Ok(messages.iter().map(|message| self.decode(message)).collect())
    }

    async fn acknowledge(&mut self) -> Result<(), SubscribeError> {
        if self.receipts.is_empty() {
            return Ok(());
        }

        let context = self.error_context("delete messages from");
        let receipts = mem::take(&mut self.receipts);
        let entries = build_entries(receipts, delete_entry).map_err(|error| build_error(&error, &context))?;

        let request =
            self.client.delete_message_batch().queue_url(&self.config.queue.queue_url).set_entries(Some(entries));
        let sending = Box::pin(request.send());
        let response = self.await_response(sending, &context).await?;

        check_entries(response.failed(), &context)
    }

    async fn close(&mut self) {
        let receipts = mem::take(&mut self.receipts);
        if receipts.is_empty() {
            return;
        }

        if let Err(error) = self.make_visible(receipts).await {
            tracing::warn!(%error, "messages not released; sqs redelivers them after the visibility timeout");
        }
    }

    async fn progress(&mut self) -> Result<Progress, SubscribeError> {
        let counts = [
            QueueAttributeName::ApproximateNumberOfMessages,
            QueueAttributeName::ApproximateNumberOfMessagesNotVisible,
        ];

        let context = self.error_context("count the messages of");
        let request = self
            .client
            .get_queue_attributes()
            .queue_url(&self.config.queue.queue_url)
            .set_attribute_names(Some(counts.to_vec()));
        let sending = Box::pin(request.send());
        let attributes = self.await_response(sending, &context).await?.attributes.unwrap_or_default();

        // The lag is the waiting messages plus those in flight. The sum is `None` unless both counts are known.
        let mut progress = Progress::default();
        progress.lag = counts.iter().map(|name| attributes.get(name)?.parse::<u64>().ok()).sum();
        Ok(progress)
    }

    fn keep_originals(&mut self) {
        self.keeps_originals = true;
    }

    fn decoding(&self) -> Option<Decoding> {
        // `unpack` removes the SNS envelope, the packed headers and base64 from a raw message.
        Some(Decoding::new(self.config.queue.format.clone()).with_unpack(unpack))
    }

    async fn check_subscription(&mut self) -> Result<(), SubscribeError> {
        let probe = Probe::new(self.client.clone());
        let checked = probe.check(&self.config.queue).await;
        checked.map_err(|error| SubscribeError::new(format!("{}: {}", self.error_context("find"), error.report())))
    }

    async fn provision(&mut self, mode: Provision, _: KnownUse<'_>) -> Result<Vec<BrokerObject>, ProvisionError> {
        Ok(vec![provision(&self.client, &self.config.queue, mode).await?])
    }

    fn subscription(&self) -> Option<String> {
        // Omit everything up to an `@`, which could be a user and password.
        let address = self.config.queue.queue_url.rsplit('@').next()?;
        Some(format!("SQS queue {address}"))
    }
}

impl fmt::Debug for SqsSubscriber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsSubscriber").field("config", &self.config).finish_non_exhaustive()
    }
}

fn delete_entry(id: String, receipt: String) -> Result<DeleteMessageBatchRequestEntry, BuildError> {
    DeleteMessageBatchRequestEntry::builder().id(id).receipt_handle(receipt).build()
}

fn release_entry(id: String, receipt: String) -> Result<ChangeMessageVisibilityBatchRequestEntry, BuildError> {
    ChangeMessageVisibilityBatchRequestEntry::builder().id(id).receipt_handle(receipt).visibility_timeout(0).build()
}

fn build_error(error: &BuildError, context: &str) -> SubscribeError {
    SubscribeError::new(format!("{context}: {error}"))
}

/// Fails if SQS refused any entry of a batch request, which it reports in a successful response.
fn check_entries(failed: &[BatchResultErrorEntry], context: &str) -> Result<(), SubscribeError> {
    let Some(first) = failed.first() else { return Ok(()) };
    let reason = server_message(first.code(), first.message().unwrap_or_default());
    Err(SubscribeError::new(format!("{context}: sqs refused {} of the batch's entries: {reason}", failed.len())))
}

fn request_error<E>(error: &SdkError<E, HttpResponse>, context: &str) -> SubscribeError
where
    E: Error + ProvideErrorMetadata + 'static,
{
    let detail = SQS.describe(error, context);

    // Add the cause only if nothing was sent; an error from parsing a response could quote a payload.
    let nothing_was_sent = matches!(fault_of(error), Fault::NotConnected | Fault::NoCredentials);
    if nothing_was_sent && let Some(cause) = causes(error).last() {
        return SubscribeError::new(format!("{detail}: {cause}"));
    }
    SubscribeError::new(detail)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use outbox_core::Headers;

    use super::*;

    #[test]
    fn unpacking_removes_the_envelope_packed_headers_and_base64() {
        let body = r#"{"Type":"Notification","TopicArn":"arn:aws:sns:r:1:t","Message":"aGk=","MessageAttributes":{
            "content-encoding":{"Type":"String","Value":"base64"},"a":{"Type":"String","Value":"zo%C3%AB"},
            "headers":{"Type":"String","Value":"{\"b\":\"%20\"}"}}}"#;
        let (headers, body) = unpack(Headers::new(), body.into()).unwrap();
        assert_eq!(headers.into_values().collect::<Vec<_>>(), ["arn:aws:sns:r:1:t", "zoë", "%20"]);
        assert_eq!(body, "hi");
    }

    #[test]
    fn sns_notification_has_its_fields_as_headers_and_one_position_in_every_delivery() {
        let body =
            r#"{"Type":"Notification","MessageId":"n-1","TopicArn":"arn:aws:sns:r:1:t","Subject":"s","Message":"m"}"#;
        let (headers, _) = unpack(Headers::new(), body.into()).unwrap();
        assert_eq!(
            [&headers["MessageId"], &headers["Subject"], &headers["TopicArn"]],
            ["n-1", "s", "arn:aws:sns:r:1:t"]
        );
        let mut config = SqsSubscriberConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo");
        config.queue = config.queue.with_access_key("id", "secret");
        let subscriber = SqsSubscriber::connect(config).unwrap();
        let [first, second] =
            ["a", "b"].map(|id| subscriber.decode(&Message::builder().message_id(id).body(body).build()));
        assert!(matches!(&first, Delivery::Undecodable(message) if message.origin.position.as_deref() == Some("n-1")));
        assert_eq!(first, second);
    }

    #[test]
    fn binary_attributes_in_an_sns_envelope_are_kept() {
        let body = r#"{"Type":"Notification","TopicArn":"arn:aws:sns:r:1:t","Message":"m","MessageAttributes":{
            "text":{"Type":"Binary","Value":"aGk="},"digest":{"Type":"Binary","Value":"/w=="}}}"#;
        let config = SqsSubscriberConfig::new("https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo");
        let subscriber = SqsSubscriber::connect(config.with_access_key("id", "secret")).unwrap();
        let delivery = subscriber.decode(&Message::builder().body(body).build());
        let Delivery::Undecodable(message) = delivery else { panic!("the message is not an event") };
        assert_eq!(message.binary_headers["digest"], b"\xff".as_slice());
        let (headers, body) = unpack(message.headers, message.body).unwrap();
        assert_eq!(headers["text"], "hi");
        assert_eq!(body, "m");
    }

    #[test]
    fn unpacking_leaves_a_foreign_message_unchanged() {
        let headers = [("headers", "none"), ("a", "%ff")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let (headers, body) = (Headers::from(headers), Bytes::from_static(b"{}"));
        assert_eq!(unpack(headers.clone(), body.clone()).unwrap(), (headers, body));
    }
}
