//! Reads a topic's attributes: for the health check, and to find out whether anything would receive an event.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use aws_sdk_sns::Client;
use aws_sdk_sns::error::ProvideErrorMetadata as _;
use aws_sdk_sns::operation::get_topic_attributes::GetTopicAttributesOutput;
use outbox_core::unstable::{Presence, Receivers, unroutable};
use outbox_core::{ErrorKind, OnUnroutable, Outcome, PublishError, Receipt};

use crate::config::{DEFAULT_MAX_MESSAGE_BYTES, SnsConfig};
use crate::error::SNS;
use crate::topic::Topics;

const REMEDY: &str = "subscribe to it";

/// Checks the topic with `GetTopicAttributes`.
pub(crate) struct Probe {
    client: Client,
    request_timeout: Duration,
    on_unroutable: OnUnroutable,
    pub(crate) receivers: Receivers,
    /// Whether a finding about the topic has been logged.
    logged: AtomicBool,
}

impl Probe {
    pub(crate) fn new(client: Client, config: &SnsConfig) -> Self {
        Self {
            client,
            request_timeout: config.request_timeout,
            on_unroutable: config.on_unroutable,
            receivers: Receivers::default(),
            logged: AtomicBool::new(false),
        }
    }

    /// Checks that SNS is reachable and accepts the credentials. Also checks that the topic exists and keeps events,
    /// unless its name is a template or the role may only publish.
    pub(crate) async fn check(&self, config: &SnsConfig, topics: &Topics) -> Result<(), PublishError> {
        let arn = topics.arn_to_check();
        let deadline = Instant::now() + self.request_timeout;

        // For a template, the check asks for a topic that need not exist.
        let is_tolerated: fn(&str) -> bool = if topics.is_static() { is_denial } else { is_denial_or_absence };
        let response = match self.attributes(&arn, is_tolerated, self.request_timeout).await {
            Ok(response) if topics.is_static() => response,
            // Reading attributes has its own quota, so publishing may still work.
            Err(error) if error.kind() != ErrorKind::Throttled => return Err(error),
            _ => return Ok(()),
        };
        self.log_once(response.as_ref(), config);

        if self.on_unroutable == OnUnroutable::Pause
            && self.presence(&arn, response.as_ref(), deadline).await == Presence::Absent
        {
            return Err(PublishError::new(ErrorKind::Misconfigured, format!("{}; {REMEDY}", no_subscription(&arn))));
        }
        Ok(())
    }

    /// Returns the receipt for the events that SNS accepts for this topic, or the reason not to send them. Most calls
    /// do no I/O.
    pub(crate) async fn admit(&self, arn: &str) -> Outcome {
        if self.receivers.proof_of_absence(arn, Instant::now, |found| *found, self.look_up(arn)).await?.is_none() {
            return Ok(Receipt::confirmed());
        }
        unroutable(self.on_unroutable, arn, &no_subscription(arn), REMEDY)
    }

    /// Takes at most half of `request_timeout`, which leaves time to publish.
    async fn look_up(&self, arn: &str) -> Result<Option<Presence>, PublishError> {
        let limit = self.request_timeout / 2;
        let deadline = Instant::now() + limit;

        let response = match self.attributes(arn, is_denial, limit).await {
            Ok(response) => response,
            Err(error) if error.kind() == ErrorKind::Misconfigured => return Err(error),
            Err(_) => return Ok(None),
        };
        Ok(Some(self.presence(arn, response.as_ref(), deadline).await))
    }

    /// Judges a topic by its attributes, which are `None` if the role may not read them.
    ///
    /// The count of subscriptions lags on AWS, and is always 0 on some emulators, so the list overrules it. If the list
    /// cannot be read, the count stands.
    async fn presence(&self, arn: &str, response: Option<&GetTopicAttributesOutput>, deadline: Instant) -> Presence {
        let Some(response) = response else { return Presence::Hidden };
        if !counts_no_receiver(response) || self.lists_a_subscription(arn, deadline).await {
            Presence::Present
        } else {
            Presence::Absent
        }
    }

    /// Reads pages of `ListSubscriptionsByTopic` until one has a confirmed subscription.
    async fn lists_a_subscription(&self, arn: &str, deadline: Instant) -> bool {
        let mut token = None;
        loop {
            let request = self.client.list_subscriptions_by_topic().topic_arn(arn).set_next_token(token);
            let sent = Box::pin(request.send());
            let limit = deadline.saturating_duration_since(Instant::now());
            let Ok(page) = SNS.check(sent, limit, "the subscriptions are not available").await else { return false };

            // Any other subscription has `PendingConfirmation` or `Deleted` in place of its ARN.
            if page.subscriptions().iter().any(|item| item.subscription_arn().is_some_and(|id| id.starts_with("arn:")))
            {
                return true;
            }
            token = page.next_token;
            if token.as_deref().is_none_or(str::is_empty) {
                return false;
            }
        }
    }

    /// Returns the topic's attributes, or `None` after an error whose code is tolerated.
    async fn attributes(
        &self,
        arn: &str,
        is_tolerated: fn(&str) -> bool,
        limit: Duration,
    ) -> Result<Option<GetTopicAttributesOutput>, PublishError> {
        let request = self.client.get_topic_attributes().topic_arn(arn);
        let sent = Box::pin(request.send());

        let attributes = async move {
            match sent.await {
                Ok(response) => Ok(Some(response)),
                Err(error) if error.code().is_some_and(is_tolerated) => Ok(None),
                Err(error) => Err(error),
            }
        };
        SNS.check(Box::pin(attributes), limit, "the topic is not available").await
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

fn is_denial_or_absence(code: &str) -> bool {
    is_denial(code) || code == "NotFound"
}

/// Whether the attributes show neither a confirmed subscription nor an archive from which a later one could replay.
fn counts_no_receiver(response: &GetTopicAttributesOutput) -> bool {
    let Some(attributes) = response.attributes() else { return false };
    let has_archive = attributes.get("ArchivePolicy").is_some_and(|policy| policy.contains("MessageRetentionPeriod"));
    !has_archive && attributes.get("SubscriptionsConfirmed").is_some_and(|count| count == "0")
}

fn no_subscription(arn: &str) -> String {
    format!("topic `{arn}` has no confirmed subscription, so SNS would drop its events")
}

/// SNS returns `MaximumMessageSize` only if it was set.
fn size_limit(response: &GetTopicAttributesOutput) -> usize {
    response
        .attributes()
        .and_then(|attributes| attributes.get("MaximumMessageSize"))
        .and_then(|bytes| bytes.parse().ok())
        .unwrap_or(DEFAULT_MAX_MESSAGE_BYTES)
}
