//! Publisher configuration, its defaults and its validation.
//!
//! Some settings refer to the way the relay retries. An event has a limited number of attempts, after which it is
//! blocked, and a failure that is not the event's fault uses none. An unconfirmed event may have arrived, and
//! is sent again.

mod connecting;
mod problems;
mod requests;

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use outbox_core::wire::Format;
use outbox_core::{ConfigError, units};
use serde::Deserialize;

pub(crate) use self::connecting::ConnectionSettings;
pub(crate) use self::requests::RequestSettings;
use crate::topic::Endpoint;

/// The default request timeout. Standard Webhooks recommends 15 to 30 seconds. Together with the wait for a connection,
/// this stays below the relay's publish timeout of 30 s.
pub const DEFAULT_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// The default connect timeout, which allows for slow DNS resolution as well as the handshake.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default limit on concurrent requests, each of which uses one connection. It suits a modest receiver and allows
/// 640 events per second at 50 ms per request.
pub const DEFAULT_MAX_IN_FLIGHT: usize = 32;
/// The default body size limit, equal to nginx's default `client_max_body_size`.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 1024 * 1024;

/// Webhook publisher settings. Durations and sizes are strings with units when deserialized.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct WebhookConfig {
    /// The endpoint, as `https://host/path`. Path and query are always redacted. No default.
    ///
    /// The path may contain `{event_type}`, `{aggregate_type}`, `{aggregate_id}` and `{header:NAME}`. Their values are
    /// percent-encoded, so they cannot add path segments.
    pub url: String,
    /// Up to eight Standard Webhooks signing secrets, separated by whitespace. Each is `whsec_` followed by the base64
    /// of 24 to 64 bytes.
    ///
    /// Each request carries one signature per secret, to allow rotation. No default.
    pub secret: String,
    /// Whether requests are signed. Default [`Signing::Standard`].
    pub signing: Signing,
    /// What error statuses mean. Default [`Responses::Webhook`].
    pub responses: Responses,
    /// The header `authorization` of each request, such as `Bearer …`. Default none.
    pub authorization: Option<String>,
    /// Endpoint that issues bearer tokens with the OAuth 2.0 client credentials grant. Mutually exclusive with
    /// `authorization`. The proxy, address and TLS settings apply to it as they do to `url`. Default none.
    pub oauth_token_url: Option<String>,
    /// OAuth client ID. Required with `oauth_token_url`. Default none.
    pub oauth_client_id: Option<String>,
    /// OAuth client secret. Required with `oauth_token_url`. Default none.
    pub oauth_client_secret: Option<String>,
    /// Space-separated scopes to request from `oauth_token_url`. Default none.
    pub oauth_scope: Option<String>,
    /// HTTP proxy that tunnels every connection with `CONNECT`: `http://` or `https://`, with an optional
    /// percent-encoded user and password. Cannot be combined with [`PrivateAddresses::Refuse`]. Default none.
    pub proxy_url: Option<String>,
    /// Additional headers for every request. Values are treated as secrets and override event headers of the same name.
    /// Default none.
    pub headers: BTreeMap<String, String>,
    /// Time from obtaining a connection to receiving the response headers, after which the event is unconfirmed. A low
    /// value causes duplicates when the destination is slow; a high value delays detection of lost acknowledgements.
    /// Default [`DEFAULT_REQUEST_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub request_timeout: Duration,
    /// Total timeout for DNS resolution, connecting, the proxy tunnel and the TLS handshake. Default
    /// [`DEFAULT_CONNECT_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub connect_timeout: Duration,
    /// Maximum concurrent requests, each on its own connection, 1 to 1024. A low value limits throughput; a high value
    /// can overload the receiver. Default [`DEFAULT_MAX_IN_FLIGHT`].
    pub max_in_flight: usize,
    /// Sends batches: every request's body is a JSON array of up to this many events, 1 to 1000. Order holds if the
    /// endpoint applies a request in order and stops at its first failure. Default none: one event is the body.
    pub max_batch_events: Option<usize>,
    /// With `max_batch_events`, a 2xx response acknowledges a batch only if its header `events-handled` is the number
    /// of events in the request. Otherwise the events wait. With `false`, **an endpoint that ignores arrays loses
    /// events**. Default `true`.
    pub confirm_batches: bool,
    /// Maximum body size; a larger event is rejected before sending. Default [`DEFAULT_MAX_MESSAGE_BYTES`].
    #[serde(deserialize_with = "units::bytes")]
    pub max_message_bytes: usize,
    /// Whether connections may go to non-public IP addresses. Default [`PrivateAddresses::Allow`].
    pub private_addresses: PrivateAddresses,
    /// Where `http://` is accepted. Default [`PlainHttp::Loopback`].
    pub plain_http: PlainHttp,
    /// PEM file of CA certificates to trust in addition to the system's. Default none.
    pub ca_file: Option<PathBuf>,
    /// PEM file of the client certificate and its chain; requires `key_file`. Default none.
    pub cert_file: Option<PathBuf>,
    /// PEM file of the client's private key; requires `cert_file`. Default none.
    pub key_file: Option<PathBuf>,
    /// The message format. Not deserialized, because the route sets it. Default [`Format::Plain`].
    #[serde(skip)]
    pub format: Format,
}

impl Default for WebhookConfig {
    fn default() -> Self {
        Self {
            url: String::new(),
            secret: String::new(),
            signing: Signing::Standard,
            responses: Responses::Webhook,
            authorization: None,
            oauth_token_url: None,
            oauth_client_id: None,
            oauth_client_secret: None,
            oauth_scope: None,
            proxy_url: None,
            headers: BTreeMap::new(),
            request_timeout: DEFAULT_REQUEST_TIMEOUT,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            max_batch_events: None,
            confirm_batches: true,
            max_message_bytes: DEFAULT_MAX_MESSAGE_BYTES,
            private_addresses: PrivateAddresses::Allow,
            plain_http: PlainHttp::Loopback,
            ca_file: None,
            cert_file: None,
            key_file: None,
            format: Format::default(),
        }
    }
}

/// Omits signing secrets, header values and the URL's path, which some services use as a secret.
impl fmt::Debug for WebhookConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let url = match Endpoint::parse(&self.url) {
            Ok(endpoint) => endpoint.masked_template(),
            Err(_) => "not valid".to_owned(),
        };

        f.debug_struct("WebhookConfig")
            .field("url", &url)
            .field("signing", &self.signing)
            .field("responses", &self.responses)
            .field("headers", &self.headers.keys())
            .field("request_timeout", &self.request_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("max_in_flight", &self.max_in_flight)
            .field("max_batch_events", &self.max_batch_events)
            .field("confirm_batches", &self.confirm_batches)
            .field("max_message_bytes", &self.max_message_bytes)
            .field("private_addresses", &self.private_addresses)
            .field("plain_http", &self.plain_http)
            .field("format", &self.format)
            .finish_non_exhaustive()
    }
}

impl WebhookConfig {
    /// Creates a default configuration for a URL and secret.
    pub fn new(url: impl Into<String>, secret: impl Into<String>) -> Self {
        Self { url: url.into(), secret: secret.into(), ..Self::default() }
    }

    /// Sends without a signature; the secret is not used.
    #[must_use]
    pub const fn unsigned(mut self) -> Self {
        self.signing = Signing::None;
        self
    }

    /// Sets what error statuses mean.
    #[must_use]
    pub const fn with_responses(mut self, responses: Responses) -> Self {
        self.responses = responses;
        self
    }

    /// Sets the header `authorization`.
    #[must_use]
    pub fn with_authorization(mut self, value: impl Into<String>) -> Self {
        self.authorization = Some(value.into());
        self
    }

    /// Authenticates with bearer tokens fetched from `url` with a client ID and secret.
    #[must_use]
    pub fn with_oauth_client(
        mut self,
        url: impl Into<String>,
        id: impl Into<String>,
        secret: impl Into<String>,
    ) -> Self {
        self.oauth_token_url = Some(url.into());
        self.oauth_client_id = Some(id.into());
        self.oauth_client_secret = Some(secret.into());
        self
    }

    /// Sets the scopes to request from the token endpoint.
    #[must_use]
    pub fn with_oauth_scope(mut self, scope: impl Into<String>) -> Self {
        self.oauth_scope = Some(scope.into());
        self
    }

    /// Connects through an HTTP proxy.
    #[must_use]
    pub fn with_proxy_url(mut self, url: impl Into<String>) -> Self {
        self.proxy_url = Some(url.into());
        self
    }

    /// Adds a header to each request.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.insert(name.into(), value.into());
        self
    }

    /// Sets how long a request may take once it has a connection.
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

    /// Sends up to this many events in each request, as a JSON array.
    #[must_use]
    pub const fn with_max_batch_events(mut self, events: usize) -> Self {
        self.max_batch_events = Some(events);
        self
    }

    /// Sets [`confirm_batches`](Self::confirm_batches).
    #[must_use]
    pub const fn with_confirm_batches(mut self, confirm: bool) -> Self {
        self.confirm_batches = confirm;
        self
    }

    /// Sets the maximum body size.
    #[must_use]
    pub const fn with_max_message_bytes(mut self, bytes: usize) -> Self {
        self.max_message_bytes = bytes;
        self
    }

    /// Sets whether connections may go to addresses that are not public.
    #[must_use]
    pub const fn with_private_addresses(mut self, private: PrivateAddresses) -> Self {
        self.private_addresses = private;
        self
    }

    /// Sets where `http://` is accepted.
    #[must_use]
    pub const fn with_plain_http(mut self, plain: PlainHttp) -> Self {
        self.plain_http = plain;
        self
    }

    /// Trusts the CA certificates in a PEM file in addition to the system's.
    #[must_use]
    pub fn with_ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Authenticates with a client certificate (PEM) and its private key (PEM).
    #[must_use]
    pub fn with_client_certificate(mut self, cert: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.cert_file = Some(cert.into());
        self.key_file = Some(key.into());
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Validates and parses the request settings, including the signing secrets. Errors never include a secret.
    pub(crate) fn request_settings(&self) -> Result<RequestSettings, Vec<ConfigError>> {
        requests::parse(self)
    }

    /// Validates and parses the connection settings, including the proxy and the token endpoint.
    pub(crate) fn connection_settings(&self) -> Result<ConnectionSettings, Vec<ConfigError>> {
        connecting::parse(self)
    }

    /// Fails with an error for each setting that cannot work with an HTTP client supplied by the application.
    pub(crate) fn check_supplied_client(&self) -> Result<(), Vec<ConfigError>> {
        let errors = connecting::check_supplied_client(self);
        if errors.is_empty() { Ok(()) } else { Err(errors) }
    }
}

/// Whether requests are signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Signing {
    /// Standard Webhooks signatures, one per key in `secret`. The default.
    #[default]
    Standard,
    /// No signature, for endpoints that authenticate with a secret URL, a header or a client certificate.
    None,
}

/// What the endpoint's error statuses mean.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Responses {
    /// The endpoint is a third party's, so most errors may also be an outage. They use attempts only while other events
    /// succeed. The default.
    #[default]
    Webhook,
    /// The endpoint is your own handler, which answers 503 during an outage. 422 rejects an event at once, and
    /// other errors, such as 500, always use an attempt.
    Handler,
}

/// Whether connections may go to non-public IP addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PrivateAddresses {
    /// Allows non-public addresses. This is the default, because the operator chooses the host and it is usually
    /// internal.
    #[default]
    Allow,
    /// Refuses loopback, private, link-local (metadata services), shared, multicast and reserved addresses in IPv4,
    /// IPv6 and IPv4 embedded in IPv6. The address of each connection is checked.
    Refuse,
}

/// Where `http://` is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PlainHttp {
    /// Only on loopback; the address is checked at each connection. The default.
    #[default]
    Loopback,
    /// Any host. Intermediaries can read and modify events; signatures provide no confidentiality.
    Anywhere,
}

#[cfg(test)]
mod tests;
