//! The health check: verifies that the queue exists and compares its size limit with the configured one.

use std::sync::atomic::{AtomicBool, Ordering};

use aws_sdk_sqs::Client;
use aws_sdk_sqs::operation::get_queue_attributes::{GetQueueAttributesError, GetQueueAttributesOutput};
use aws_sdk_sqs::types::QueueAttributeName;
use outbox_aws::credentials::reload_if_refused;
use outbox_core::PublishError;

use crate::config::SqsConfig;
use crate::error::SQS;

/// Checks the queue with `GetQueueAttributes`.
pub(crate) struct Probe {
    client: Client,
    /// Whether the warning about the queue's lower size limit has been logged.
    warned: AtomicBool,
}

impl Probe {
    pub(crate) const fn new(client: Client) -> Self {
        Self { client, warned: AtomicBool::new(false) }
    }

    /// Checks that the queue exists and is accessible.
    pub(crate) async fn check(&self, config: &SqsConfig) -> Result<(), PublishError> {
        let request = self
            .client
            .get_queue_attributes()
            .queue_url(&config.queue_url)
            .attribute_names(QueueAttributeName::MaximumMessageSize);

        // The relay publishes nothing while this check fails, so no other request would reload the credentials.
        let request = request.customize().interceptor(reload_if_refused::<GetQueueAttributesError>());
        let sent = Box::pin(request.send());
        let response = SQS.check(sent, config.request_timeout, "the queue could not be checked").await?;

        if let Some(limit) = size_limit(&response) {
            self.warn_if_limit_is_lower(limit, config);
        }
        Ok(())
    }

    /// Logs one warning if the queue's `MaximumMessageSize` is below `max_message_bytes`.
    fn warn_if_limit_is_lower(&self, limit: usize, config: &SqsConfig) {
        let allowed = config.max_message_bytes;
        if limit >= allowed {
            return;
        }

        let has_warned = self.warned.swap(true, Ordering::Relaxed);
        if !has_warned {
            tracing::warn!(
                queue = %config.queue_url,
                "the queue limits messages to {limit} bytes (MaximumMessageSize), max_message_bytes allows {allowed}: \
                 larger events will be rejected by SQS"
            );
        }
    }
}

fn size_limit(response: &GetQueueAttributesOutput) -> Option<usize> {
    response.attributes()?.get(&QueueAttributeName::MaximumMessageSize)?.parse().ok()
}
