//! Reads a topic's attributes: for the health check, and to find out whether anything would receive an event.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sns::Client;
use aws_sdk_sns::config::Builder;
use aws_sdk_sns::error::ProvideErrorMetadata as _;
use aws_sdk_sns::operation::get_topic_attributes::GetTopicAttributesOutput;
use outbox_core::unstable::Receivers;
use outbox_core::{ErrorKind, PublishError};

use crate::config::{DEFAULT_MAX_MESSAGE_BYTES, SnsConfig};
use crate::connection::request_overrides;
use crate::error::SNS;
use crate::topic::Topics;

/// Checks the topic with `GetTopicAttributes`.
pub(crate) struct Probe {
    client: Client,
    overrides: Builder,
    request_timeout: Duration,
    receivers: Receivers,
    /// Whether a finding about the topic has been logged.
    logged: AtomicBool,
}

impl Probe {
    pub(crate) fn new(client: Client, config: &SnsConfig) -> Self {
        Self {
            client,
            overrides: request_overrides(config),
            request_timeout: config.request_timeout,
            receivers: Receivers::default(),
            logged: AtomicBool::new(false),
        }
    }

    /// Checks that SNS is reachable and accepts the credentials. Also checks that the topic exists and keeps events,
    /// unless its name is a template or the role may only publish.
    pub(crate) async fn check(&self, config: &SnsConfig, topics: &Topics) -> Result<(), PublishError> {
        let arn = topics.arn_to_check();
        if !topics.is_static() {
            // For a template, the check asks for a topic that need not exist.
            return self.attributes(&arn, |code| is_denial(code) || code == "NotFound").await.map(drop);
        }

        let response = self.attributes(&arn, is_denial).await?;
        self.log_once(response.as_ref(), config);
        if response.as_ref().is_some_and(drops_events) {
            return Err(no_subscription(&arn));
        }
        Ok(())
    }

    /// Fails if the topic would acknowledge an event and drop it. Passes if the role may not look. Most calls do no
    /// I/O.
    pub(crate) async fn require_receiver(&self, arn: &str) -> Result<(), PublishError> {
        let lookup = async {
            let response = self.attributes(arn, is_denial).await?;
            Ok(!response.as_ref().is_some_and(drops_events))
        };

        if self.receivers.has_any(arn, Instant::now(), lookup).await? {
            return Ok(());
        }
        Err(no_subscription(arn).with_topic(arn))
    }

    /// Makes the next [`Self::require_receiver`] look the topic up.
    pub(crate) fn forget(&self, arn: &str) {
        self.receivers.forget(arn);
    }

    /// Returns the topic's attributes, or `None` after an error whose code is tolerated.
    async fn attributes(
        &self,
        arn: &str,
        is_tolerated: fn(&str) -> bool,
    ) -> Result<Option<GetTopicAttributesOutput>, PublishError> {
        let request = self.client.get_topic_attributes().topic_arn(arn);
        let sent = Box::pin(request.customize().config_override(self.overrides.clone()).send());

        let attributes = async move {
            match sent.await {
                Ok(response) => Ok(Some(response)),
                Err(error) if error.code().is_some_and(is_tolerated) => Ok(None),
                Err(error) => Err(error),
            }
        };
        SNS.check(Box::pin(attributes), self.request_timeout, "the topic is not available").await
    }

    /// Logs at most once that the topic's size limit is below `max_message_bytes`, or that its attributes could not be
    /// read, in which case `response` is `None`.
    fn log_once(&self, response: Option<&GetTopicAttributesOutput>, config: &SnsConfig) {
        let limit = response.map(size_limit);
        let allowed = config.max_message_bytes;
        if limit.is_some_and(|limit| limit >= allowed) {
            return;
        }

        let has_logged = self.logged.swap(true, Ordering::Relaxed);
        if has_logged {
            return;
        }

        if let Some(limit) = limit {
            tracing::warn!(
                topic = %config.topic_arn,
                "the topic limits messages to {limit} bytes (MaximumMessageSize), max_message_bytes allows {allowed}: \
                 larger events will be rejected by SNS"
            );
        } else {
            tracing::info!(topic = %config.topic_arn, "cannot verify the topic and its subscriptions without sns:GetTopicAttributes");
        }
    }
}

/// Whether the role lacks this one permission. SNS returns these codes only after authenticating the request.
fn is_denial(code: &str) -> bool {
    matches!(code, "AuthorizationError" | "AccessDenied")
}

/// Whether the topic has neither a confirmed subscription nor an archive from which a later one could replay.
fn drops_events(response: &GetTopicAttributesOutput) -> bool {
    let Some(attributes) = response.attributes() else { return false };
    let has_archive = attributes.get("ArchivePolicy").is_some_and(|policy| policy.contains("MessageRetentionPeriod"));
    !has_archive && attributes.get("SubscriptionsConfirmed").is_some_and(|count| count == "0")
}

fn no_subscription(arn: &str) -> PublishError {
    let detail = format!("topic `{arn}` has no confirmed subscription, so SNS would drop its events; subscribe to it");
    PublishError::new(ErrorKind::Misconfigured, detail)
}

/// SNS returns `MaximumMessageSize` only if it was set.
fn size_limit(response: &GetTopicAttributesOutput) -> usize {
    response
        .attributes()
        .and_then(|attributes| attributes.get("MaximumMessageSize"))
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(DEFAULT_MAX_MESSAGE_BYTES)
}
