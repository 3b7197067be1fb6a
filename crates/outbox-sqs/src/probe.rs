//! The health check: verifies that the queue exists and compares its size limit with the configured one.

use std::sync::atomic::{AtomicBool, Ordering};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::config::Builder;
use aws_sdk_sqs::types::QueueAttributeName;
use outbox_core::PublishError;

use crate::config::SqsConfig;
use crate::connection::request_overrides;
use crate::error::SQS;

/// Checks the queue with `GetQueueAttributes`.
pub(crate) struct Probe {
    client: Client,
    overrides: Builder,
    /// Whether the warning about the queue's lower size limit has been logged.
    warned: AtomicBool,
}

impl Probe {
    pub(crate) fn new(client: Client, config: &SqsConfig) -> Self {
        Self { client, overrides: request_overrides(config), warned: AtomicBool::new(false) }
    }

    /// Checks that the queue exists and is accessible.
    pub(crate) async fn check(&self, config: &SqsConfig) -> Result<(), PublishError> {
        let context = "the queue could not be checked";
        let wanted = QueueAttributeName::MaximumMessageSize;
        let request = self.client.get_queue_attributes().queue_url(&config.queue_url).attribute_names(wanted.clone());
        let sent = Box::pin(request.customize().config_override(self.overrides.clone()).send());
        let response = SQS.check(sent, config.request_timeout, context).await?;
        let limit = response.attributes().and_then(|attributes| attributes.get(&wanted)?.parse().ok());
        self.warn_if_limit_is_lower(limit, config);
        Ok(())
    }

    /// Logs one warning if the queue's `MaximumMessageSize` is below `max_message_bytes`.
    fn warn_if_limit_is_lower(&self, limit: Option<usize>, config: &SqsConfig) {
        let allowed = config.max_message_bytes;
        if let Some(limit) = limit.filter(|limit| *limit < allowed)
            && !self.warned.swap(true, Ordering::Relaxed)
        {
            tracing::warn!(
                queue = %config.queue_url,
                "the queue limits messages to {limit} bytes (MaximumMessageSize), max_message_bytes allows {allowed}: larger events will be rejected by SQS"
            );
        }
    }
}
