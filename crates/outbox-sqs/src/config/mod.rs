//! Publisher configuration, its defaults and its validation.
//!
//! Publishing never creates a queue. Only the publisher's `provision` method does, which `outbox-relay provision`
//! calls.

use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use outbox_aws::connection::{Destination, Settings, Url, shown as redacted_url};
use outbox_aws::limits::Limits;
use outbox_core::wire::Format;
use outbox_core::{ConfigError, units};
use serde::Deserialize;

/// The default request timeout. SQS normally responds within tens of milliseconds.
///
/// A publish may first wait equally long for a free request slot. The total of 20 s is below the relay's publish
/// timeout of 30 s.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The default connect timeout, which allows for slow DNS resolution and the three round trips of TCP and TLS.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// The default limit on concurrent requests, each of which uses one connection. At 10 events per request, it allows 640
/// events in flight.
pub const DEFAULT_MAX_IN_FLIGHT: usize = 64;
/// The SQS size limit for both a message and a batch:
/// <https://docs.aws.amazon.com/AWSSimpleQueueService/latest/APIReference/API_SendMessageBatch.html>.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 1024 * 1024;

const MIN_RETENTION: Duration = Duration::from_secs(60);
const MAX_RETENTION: Duration = Duration::from_secs(14 * 86_400);
/// A generous limit: a queue URL holds only a host, an account number and a name of up to 80 characters.
const MAX_URL_BYTES: usize = 2048;
/// SQS requires the name of a FIFO queue to end with this suffix.
const FIFO_SUFFIX: &str = ".fifo";
const AWS_DOMAINS: [&str; 3] = [".amazonaws.com", ".amazonaws.com.cn", ".api.aws"];

/// Queue, connection and concurrency settings. Durations and sizes are strings with units when deserialized.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct SqsConfig {
    /// The URL of an existing queue, as returned by `GetQueueUrl`. The publisher never creates queues. A `.fifo` suffix
    /// identifies a FIFO queue. Required.
    pub queue_url: String,
    /// The AWS region for request signing. Default: the region in `queue_url`, if that is an AWS URL.
    pub region: Option<String>,
    /// Endpoint override, `https://` or `http://`, for a VPC endpoint or an SQS-compatible server. Default: the host
    /// of `queue_url`, or the regional endpoint for a legacy `queue.amazonaws.com` URL.
    pub endpoint_url: Option<String>,
    /// The access key; requires `secret_access_key`. Default none: then a credentials provider is needed
    /// ([`SqsPublisher::connect_with`](crate::SqsPublisher::connect_with)).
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
    /// throughput; a high value uses more connections. The relay sends less while SQS throttles. Default
    /// [`DEFAULT_MAX_IN_FLIGHT`].
    pub max_in_flight: usize,
    /// Maximum size of a message, including attributes, and of a whole batch, 1 KiB to 1 MiB. A larger event is
    /// rejected before sending. Must not exceed the queue's `MaximumMessageSize`. Default
    /// [`DEFAULT_MAX_MESSAGE_BYTES`].
    #[serde(deserialize_with = "units::bytes")]
    pub max_message_bytes: usize,
    /// Name of the header whose value is sent as `MessageGroupId`, which enables fair queuing between tenants. Standard
    /// queues only. Default none.
    pub tenant_header: Option<String>,
    /// How long a queue that `provision` creates keeps unread messages, 1 minute to 14 days. Default 14 days.
    #[serde(deserialize_with = "units::duration")]
    pub retention: Duration,
    /// The message format. Not deserialized, because the route sets it. Default [`Format::Plain`].
    #[serde(skip)]
    pub format: Format,
}

impl Default for SqsConfig {
    fn default() -> Self {
        Self {
            queue_url: String::new(),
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
            retention: MAX_RETENTION,
            format: Format::default(),
        }
    }
}

/// Omits the credentials.
impl fmt::Debug for SqsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SqsConfig")
            .field("queue_url", &redacted_url(&self.queue_url))
            .field("region", &self.region)
            .field("endpoint_url", &self.endpoint_url.as_deref().map(redacted_url))
            .field("request_timeout", &self.request_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("max_in_flight", &self.max_in_flight)
            .field("max_message_bytes", &self.max_message_bytes)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

impl SqsConfig {
    /// Creates a default configuration for a queue.
    pub fn new(queue_url: impl Into<String>) -> Self {
        Self { queue_url: queue_url.into(), ..Self::default() }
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

    /// Sets [`retention`](Self::retention).
    #[must_use]
    pub const fn with_retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Returns the region that signs requests: `region`, or else the region in `queue_url`.
    #[must_use]
    pub fn signing_region(&self) -> Option<&str> {
        self.region.as_deref().or_else(|| self.region_in_url())
    }

    /// Returns the region that `queue_url` names, if it is a valid AWS URL.
    fn region_in_url(&self) -> Option<&str> {
        let url = Url::parse(&self.queue_url)?;
        aws_region(&url)
    }

    /// Returns the last segment of `queue_url`. Unlike `Url::parse`, it also finds a name in an invalid URL.
    pub(crate) fn queue_name(&self) -> &str {
        let path = self.queue_url.split('?').next().unwrap_or_default();
        path.trim_end_matches('/').rsplit('/').next().unwrap_or_default()
    }

    /// Whether the queue is a FIFO queue. A valid URL ends with the queue's name.
    pub(crate) fn is_fifo(&self) -> bool {
        self.queue_url.ends_with(FIFO_SUFFIX)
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

    /// Validates the publishing settings. Ignores the connection settings.
    pub(crate) fn validate_publish_settings(&self) -> Vec<ConfigError> {
        let mut errors = Vec::new();

        if let Err(problem) = check_queue_url(&self.queue_url) {
            errors.push(ConfigError::new("queue_url", problem));
        }

        if !(MIN_RETENTION..=MAX_RETENTION).contains(&self.retention) {
            errors.push(ConfigError::new("retention", "must be 1m to 14d"));
        }

        errors.extend(self.limits().check());

        if self.tenant_header.is_some() && self.is_fifo() {
            let problem = "requires a standard queue; FIFO queues group messages by aggregate ID";
            errors.push(ConfigError::new("tenant_header", problem));
        }

        errors
    }

    /// Validates the connection settings and resolves the region and endpoint. Error messages never include
    /// credentials.
    ///
    /// If an invalid `queue_url` leaves the region unknown, this fails, possibly with an empty list:
    /// `validate_publish_settings` reports the URL.
    pub(crate) fn resolve_destination(&self) -> Result<Destination, Vec<ConfigError>> {
        let mut region_errors = Vec::new();
        if let Err(problem) = self.check_region() {
            region_errors.push(ConfigError::new("region", problem));
        }

        let region = self.signing_region().map(str::to_owned);
        let default_endpoint = Url::parse(&self.queue_url).and_then(|url| custom_endpoint(&url));
        self.connection_settings().destination(region, default_endpoint, region_errors)
    }

    /// Checks the setting `region` against the region in `queue_url`.
    fn check_region(&self) -> Result<(), String> {
        match (self.region.as_deref(), self.region_in_url()) {
            (Some(""), _) => Err("must not be empty".to_owned()),
            (Some(given), Some(found)) if given != found => {
                Err(format!("must match the region in queue_url, `{found}`, got `{given}`"))
            }
            // If the URL is invalid, the mistake is there and not in `region`.
            (None, None) if is_queue_url(&self.queue_url) => {
                Err("must be set because queue_url contains no region".to_owned())
            }
            _ => Ok(()),
        }
    }
}

fn check_queue_url(url: &str) -> Result<(), String> {
    if url.contains(['{', '}']) {
        return Err("must be one URL: use a route for each queue instead of a template".to_owned());
    }
    if url.len() > MAX_URL_BYTES {
        return Err(format!("must be at most {MAX_URL_BYTES} bytes, got {}", url.len()));
    }
    if !is_queue_url(url) {
        let example = "https://sqs.eu-west-1.amazonaws.com/123456789012/orders";
        return Err(format!("must be the URL of a queue such as {example}"));
    }
    Ok(())
}

/// Whether the URL is valid and ends with a name.
fn is_queue_url(url: &str) -> bool {
    Url::parse(url).is_some_and(|url| !url.last_segment.is_empty())
}

/// Returns the endpoint that a queue URL names, such as a FIPS, dual-stack or VPC endpoint, or an SQS-compatible
/// server. Returns `None` for the standard regional endpoint, which the SDK selects by itself.
fn custom_endpoint(url: &Url<'_>) -> Option<String> {
    if is_regional_endpoint(url.authority) {
        return None;
    }

    // An AWS host is always reached over HTTPS, whichever scheme the URL has.
    let is_aws_host = aws_region(url).is_some();
    let scheme = if is_aws_host { "https" } else { url.scheme };
    Some(format!("{scheme}://{}", url.authority))
}

fn is_regional_endpoint(authority: &str) -> bool {
    let host = authority.strip_suffix(".cn").unwrap_or(authority);
    let Some(subdomain) = host.strip_suffix(".amazonaws.com") else { return false };

    // `sqs.REGION` is the regional endpoint. `queue` and `REGION.queue` are its legacy names.
    let labels: Vec<&str> = subdomain.split('.').collect();
    matches!(labels.as_slice(), ["sqs", _] | ["queue"] | [_, "queue"])
}

/// Extracts the region from a host such as `sqs.eu-west-1.amazonaws.com`, including FIPS and VPC endpoints.
fn aws_region<'a>(url: &Url<'a>) -> Option<&'a str> {
    let is_aws = AWS_DOMAINS.iter().any(|domain| url.authority.ends_with(domain));
    if !is_aws {
        return None;
    }

    // The region follows the service's label, such as `sqs` or `sqs-fips`.
    url.authority.split('.').skip_while(|label| !label.starts_with("sqs")).nth(1)
}

#[cfg(test)]
mod tests;
