//! Publisher configuration, its defaults and its validation.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use outbox_aws::connection::{Destination, Settings, shown as redacted_url};
use outbox_aws::limits::Limits;
use outbox_core::wire::Format;
use outbox_core::{ConfigError, OnUnroutable, units};
use serde::Deserialize;

use crate::topic::{Arn, FIFO_SUFFIX, Topics};

/// The default request timeout. SNS normally responds within tens of milliseconds.
///
/// A publish may first wait equally long for a free request slot. The total of 20 s is below the relay's publish
/// timeout of 30 s.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The default connect timeout, which allows for slow DNS resolution and the three round trips of TCP and TLS.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The default limit on concurrent requests, each of which uses one connection. At 10 events per request, it allows 640
/// events in flight.
pub const DEFAULT_MAX_IN_FLIGHT: usize = 64;
/// A topic's default `MaximumMessageSize`, which limits both a message and a batch:
/// <https://docs.aws.amazon.com/sns/latest/api/API_PublishBatch.html>.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 256 * 1024;

/// Topic, connection and concurrency settings. Durations and sizes are strings with units when deserialized.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SnsConfig {
    /// The ARN of an existing topic. The publisher never creates topics. The topic's name may be a
    /// [template](outbox_core::TopicTemplate). A `.fifo` suffix identifies FIFO topics. Required.
    pub topic_arn: String,
    /// The AWS region for request signing. Must match `topic_arn`. Default: the region in `topic_arn`.
    pub region: Option<String>,
    /// Endpoint override, `https://` or `http://`, for a FIPS or VPC endpoint or an SNS-compatible server. Default: the
    /// regional endpoint.
    pub endpoint_url: Option<String>,
    /// The access key; requires `secret_access_key`. Default none: then a credentials provider is needed
    /// ([`SnsPublisher::connect_with`](crate::SnsPublisher::connect_with)).
    pub access_key_id: Option<String>,
    /// The secret of `access_key_id`. Always redacted.
    pub secret_access_key: Option<String>,
    /// The session token of a temporary access key. Always redacted. Default none.
    pub session_token: Option<String>,
    /// PEM file of CA certificates to trust in addition to the system's; read once, when the publisher is made. Default
    /// none.
    pub ca_file: Option<PathBuf>,
    /// Total request timeout, including connecting, 100 ms to 1 h. Events without a response by then are unconfirmed.
    ///
    /// If `max_in_flight` is reached, a publish first waits up to this long for another request to finish. A low value
    /// causes duplicates when the destination is slow; a high value delays detection of lost acknowledgements. Default
    /// [`DEFAULT_REQUEST_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub request_timeout: Duration,
    /// The timeout for connecting, including the TLS handshake. Must not exceed `request_timeout`. Default
    /// [`DEFAULT_CONNECT_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub connect_timeout: Duration,
    /// Maximum concurrent requests across all calls, 1 to 256, each with up to 10 events. A low value limits
    /// throughput; a high value uses more connections. The relay sends less while SNS throttles. Default
    /// [`DEFAULT_MAX_IN_FLIGHT`].
    pub max_in_flight: usize,
    /// Maximum size of a message, including attributes, and of a whole batch, 1 KiB to 1 MiB. A larger event is
    /// rejected before sending. Must not exceed the topic's `MaximumMessageSize`. Default
    /// [`DEFAULT_MAX_MESSAGE_BYTES`].
    #[serde(deserialize_with = "units::bytes")]
    pub max_message_bytes: usize,
    /// Name of the header whose value is sent as `MessageGroupId`, which enables fair queuing between tenants in
    /// subscribed SQS queues. Standard topics only. Default none.
    pub tenant_header: Option<String>,
    /// How to handle an event whose topic has no subscription or archive. Default [`OnUnroutable::Pause`].
    pub on_unroutable: OnUnroutable,
    /// The message format. Not deserialized, because the route sets it. Default [`Format::Plain`].
    #[serde(skip)]
    pub format: Format,
}

impl Default for SnsConfig {
    fn default() -> Self {
        Self {
            topic_arn: String::new(),
            region: None,
            endpoint_url: None,
            access_key_id: None,
            secret_access_key: None,
            session_token: None,
            ca_file: None,
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            max_message_bytes: DEFAULT_MAX_MESSAGE_BYTES,
            tenant_header: None,
            on_unroutable: OnUnroutable::default(),
            format: Format::default(),
        }
    }
}

/// Omits the credentials.
impl fmt::Debug for SnsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SnsConfig")
            .field("topic_arn", &self.topic_arn)
            .field("region", &self.region)
            .field("endpoint_url", &self.endpoint_url.as_deref().map(redacted_url))
            .field("request_timeout", &self.request_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("on_unroutable", &self.on_unroutable)
            .field("max_in_flight", &self.max_in_flight)
            .field("max_message_bytes", &self.max_message_bytes)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

impl SnsConfig {
    /// Creates a default configuration for a topic, or for the topics of a template.
    pub fn new(topic_arn: impl Into<String>) -> Self {
        Self { topic_arn: topic_arn.into(), ..Self::default() }
    }

    /// Sets how to handle an event whose topic has no subscription or archive.
    #[must_use]
    pub const fn with_on_unroutable(mut self, policy: OnUnroutable) -> Self {
        self.on_unroutable = policy;
        self
    }

    /// Sets the region.
    #[must_use]
    pub fn with_region(mut self, region: impl Into<String>) -> Self {
        self.region = Some(region.into());
        self
    }

    /// Sets the endpoint override.
    #[must_use]
    pub fn with_endpoint_url(mut self, url: impl Into<String>) -> Self {
        self.endpoint_url = Some(url.into());
        self
    }

    /// Sets a long-lived access key and its secret.
    #[must_use]
    pub fn with_access_key(mut self, id: impl Into<String>, secret: impl Into<String>) -> Self {
        self.access_key_id = Some(id.into());
        self.secret_access_key = Some(secret.into());
        self
    }

    /// Sets the session token of a temporary access key.
    #[must_use]
    pub fn with_session_token(mut self, token: impl Into<String>) -> Self {
        self.session_token = Some(token.into());
        self
    }

    /// Trusts the CA certificates in a PEM file in addition to the system's.
    #[must_use]
    pub fn with_ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Sets how long a request may take.
    #[must_use]
    pub const fn with_request_timeout(mut self, timeout: Duration) -> Self {
        self.request_timeout = timeout;
        self
    }

    /// Sets the connection timeout.
    #[must_use]
    pub const fn with_connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the maximum number of concurrent requests.
    #[must_use]
    pub const fn with_max_in_flight(mut self, requests: usize) -> Self {
        self.max_in_flight = requests;
        self
    }

    /// Sets the maximum message size.
    #[must_use]
    pub const fn with_max_message_bytes(mut self, bytes: usize) -> Self {
        self.max_message_bytes = bytes;
        self
    }

    /// Sets the header that identifies an event's tenant in a fair queue.
    #[must_use]
    pub fn with_tenant_header(mut self, name: impl Into<String>) -> Self {
        self.tenant_header = Some(name.into());
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Returns the region that signs requests: `region`, or else the region in `topic_arn`.
    #[must_use]
    pub fn signing_region(&self) -> Option<&str> {
        self.region.as_deref().or_else(|| self.arn_region())
    }

    /// Returns the region in `topic_arn`, or `None` if that is invalid.
    fn arn_region(&self) -> Option<&str> {
        Arn::parse(&self.topic_arn).map(|arn| arn.region)
    }

    /// Whether the topics are FIFO topics.
    pub(crate) fn is_fifo(&self) -> bool {
        self.topic_arn.ends_with(FIFO_SUFFIX)
    }

    pub(crate) const fn limits(&self) -> Limits {
        let Self { request_timeout, connect_timeout, max_in_flight, max_message_bytes, .. } = *self;
        Limits { request_timeout, connect_timeout, max_in_flight, max_message_bytes }
    }

    pub(crate) fn connection_settings(&self) -> Settings<'_> {
        Settings {
            endpoint_url: self.endpoint_url.as_deref(),
            access_key_id: self.access_key_id.as_deref(),
            secret_access_key: self.secret_access_key.as_deref(),
            session_token: self.session_token.as_deref(),
            ca_file: self.ca_file.as_deref(),
        }
    }

    /// Validates the publishing settings and parses `topic_arn`. Ignores the connection settings.
    pub(crate) fn parse_publish_settings(&self) -> Result<Topics, Vec<ConfigError>> {
        let mut errors = Vec::new();

        let topics = Topics::parse(&self.topic_arn);
        if let Err(problem) = &topics {
            errors.push(ConfigError::new("topic_arn", problem.as_str()));
        }

        errors.extend(self.limits().check());

        if self.tenant_header.is_some() && self.is_fifo() {
            let problem = "requires a standard topic; FIFO topics group messages by aggregate ID";
            errors.push(ConfigError::new("tenant_header", problem));
        }

        match topics {
            Ok(topics) if errors.is_empty() => Ok(topics),
            _ => Err(errors),
        }
    }

    /// Validates the connection settings and resolves the region and endpoint. Error messages never include
    /// credentials.
    ///
    /// An invalid ARN has no region, so this fails, possibly with an empty list: `parse_publish_settings` reports that
    /// error.
    pub(crate) fn resolve_destination(&self) -> Result<Destination, Vec<ConfigError>> {
        let arn_region = self.arn_region();

        let mut region_errors = Vec::new();
        if let (Some(given), Some(in_arn)) = (self.region.as_deref(), arn_region)
            && given != in_arn
        {
            let problem = format!("must match the region in topic_arn, `{in_arn}`, got `{given}`");
            region_errors.push(ConfigError::new("region", problem));
        }

        // An ARN names no endpoint. Without `endpoint_url`, the SDK chooses the region's own.
        let default_endpoint = None;
        self.connection_settings().destination(arn_region.map(str::to_owned), default_endpoint, region_errors)
    }
}

#[cfg(test)]
mod tests;
