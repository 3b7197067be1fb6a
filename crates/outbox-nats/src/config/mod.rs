//! Publisher configuration, its defaults and its validation.
//!
//! `provision` is the publisher's method that creates a missing stream, which `outbox-relay provision` calls. The
//! settings from `stream_subjects` to `duplicate_window` describe that stream.

mod address;

use std::fmt;
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use outbox_core::wire::Format;
use outbox_core::{ConfigError, OnUnroutable, TopicSyntax, TopicTemplate, units};
use serde::Deserialize;

use self::address::Servers;
use crate::auth::Credentials;

/// The default server URL: the standard port on localhost.
pub const DEFAULT_URL: &str = "nats://localhost:4222";
/// The default subject template. It has two tokens so that streams and consumers can filter by aggregate type, event
/// type or both.
pub const DEFAULT_TOPIC: &str = "{aggregate_type}.{event_type}";
/// The default acknowledgement timeout, which gives a loaded stream several seconds.
///
/// A publish may connect (5 s), wait for room under `max_in_flight` (10 s) and wait for the acknowledgement (10 s).
/// That is 25 s, which is below the relay's publish timeout of 30 s.
pub const DEFAULT_CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// The default connect timeout, which allows for slow DNS resolution as well as the handshake.
pub const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// The default body size limit, equal to the server's default `max_payload`:
/// <https://docs.nats.io/running-a-nats-service/configuration>.
pub const DEFAULT_MAX_MESSAGE_BYTES: usize = 1024 * 1024;
/// The default limit on unacknowledged events. It is about one second of work for a stream that flushes each message to
/// disk (about 1,250 messages per second).
pub const DEFAULT_MAX_IN_FLIGHT: usize = 1000;

/// The default of the server's `max_control_line`. The server closes the connection on a longer protocol line.
const MAX_CONTROL_LINE_BYTES: usize = 4096;
/// The room in a protocol line for everything but the subject: the reply subject and two size fields.
const RESERVED_LINE_BYTES: usize = 96;
pub(crate) const MAX_SUBJECT_BYTES: usize = MAX_CONTROL_LINE_BYTES - RESERVED_LINE_BYTES;
/// The maximum length of `inbox_prefix`. Every reply subject starts with it, and must fit [`RESERVED_LINE_BYTES`].
const MAX_INBOX_PREFIX_BYTES: usize = 40;
/// The upper limit of `max_in_flight`. The client library buffers this many messages per subscription, including the
/// acknowledgements in the reply inbox.
const MAX_IN_FLIGHT: usize = 65_536;
/// The longest `max_age` and `duplicate_window`: 36,500 days.
const MAX_PERIOD_SECS: u64 = 36_500 * 86_400;
pub(crate) const VALID_TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(3600);
/// The largest `max_payload` that a server accepts.
const MAX_MESSAGE_BYTES: usize = 64 * 1024 * 1024;

/// A space ends a subject in the protocol, so templates must not contain one, just as they must not contain wildcards.
const SUBJECT: TopicSyntax = TopicSyntax::new(MAX_SUBJECT_BYTES).with_separator('.').with_wildcards(&['*', '>', ' ']);

/// NATS publisher settings. Durations and sizes are strings with units when deserialized.
#[derive(Clone, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct NatsConfig {
    /// `nats://user:password@host:port`, or `tls://` to require TLS. Separate the URLs of several cluster nodes with
    /// commas. The user and password are URL-encoded, and a user without a password is treated as a token. Default
    /// [`DEFAULT_URL`].
    pub url: String,
    /// Subject template, at most 4,000 bytes when rendered. A stream must capture the subject, and only `provision`
    /// creates one. Default [`DEFAULT_TOPIC`].
    pub topic: String,
    /// The message format. Not deserialized, because the route sets it. Default [`Format::Plain`].
    #[serde(skip)]
    pub format: Format,
    /// The stream that must store the events. Publishing to any other stream fails. Default none: any stream.
    pub expected_stream: Option<String>,
    /// The subjects of the stream that `provision` creates. Default: all that share the first token of `topic`.
    pub stream_subjects: Vec<String>,
    /// The replicas of the stream that `provision` creates, 1 to 5. Default: 3 in a cluster, otherwise 1.
    pub replicas: Option<u8>,
    /// How long that stream keeps events, even unread ones. Default unlimited.
    #[serde(deserialize_with = "units::some_duration")]
    pub max_age: Option<Duration>,
    /// The size at which that stream refuses events until older ones expire. Default unlimited.
    #[serde(deserialize_with = "units::some_bytes")]
    pub max_bytes: Option<usize>,
    /// How long that stream drops repeated events. Default 10 minutes, or `max_age` if that is shorter.
    #[serde(deserialize_with = "units::some_duration")]
    pub duplicate_window: Option<Duration>,
    /// File with a user's JWT and seed (`nsc generate creds`), reloaded on every connect. Default none.
    pub creds_file: Option<PathBuf>,
    /// The username. Requires `password` or `password_file`. Default none.
    pub user: Option<String>,
    /// The password for `user`. Default none.
    pub password: Option<String>,
    /// File that holds the password, reloaded on every connect. Default none.
    pub password_file: Option<PathBuf>,
    /// An authentication token, as an alternative to `user`. Default none.
    pub token: Option<String>,
    /// File that holds the token, reloaded on every connect. Default none.
    pub token_file: Option<PathBuf>,
    /// The seed of a user NKey (`SU…`), for servers that list the public key and need no JWT. A secret. Default none.
    pub nkey: Option<String>,
    /// Starts TLS before the server's greeting, for servers with `handshake_first`. Needs `tls://`. Default `false`.
    pub tls_first: bool,
    /// The subject prefix for acknowledgements, for users who may not subscribe to `_INBOX.>`. Default `_INBOX`.
    pub inbox_prefix: String,
    /// PEM file of CA certificates to trust in addition to the system's. Needs `tls://`. Default none.
    pub ca_file: Option<PathBuf>,
    /// PEM file of the client certificate and its chain; requires `key_file`. Default none.
    pub cert_file: Option<PathBuf>,
    /// PEM file of the client's private key; requires `cert_file`. Default none.
    pub key_file: Option<PathBuf>,
    /// How long to wait for the stream to acknowledge an event. After that, the event fails as `Unconfirmed`.
    ///
    /// A low value causes duplicates when the destination is slow; a high value delays detection of lost
    /// acknowledgements. The stream drops duplicates only within its duplicate window. Default
    /// [`DEFAULT_CONFIRM_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub confirm_timeout: Duration,
    /// Total connection timeout across all servers, and the timeout for probes. Default [`DEFAULT_CONNECT_TIMEOUT`].
    #[serde(deserialize_with = "units::duration")]
    pub connect_timeout: Duration,
    /// Maximum body size; a larger event is rejected before sending. Headers and body together must fit the server's
    /// `max_payload` as well, which the server advertises. Default [`DEFAULT_MAX_MESSAGE_BYTES`].
    #[serde(deserialize_with = "units::bytes")]
    pub max_message_bytes: usize,
    /// Maximum unacknowledged events across all calls, 1 to 65536. A low value limits throughput; a high value causes
    /// timeouts on a slow stream. Default [`DEFAULT_MAX_IN_FLIGHT`].
    pub max_in_flight: usize,
    /// How to handle an event that a stream with interest retention would drop. Default [`OnUnroutable::Pause`].
    pub on_unroutable: OnUnroutable,
    /// Whether to send several events of an aggregate at once to streams with `allow_batched`. If `false`, each
    /// aggregate delivers one event per round trip. Default `true`.
    pub ordered_batches: bool,
}

impl Default for NatsConfig {
    fn default() -> Self {
        Self {
            url: DEFAULT_URL.to_owned(),
            topic: DEFAULT_TOPIC.to_owned(),
            format: Format::default(),
            expected_stream: None,
            stream_subjects: Vec::new(),
            replicas: None,
            max_age: None,
            max_bytes: None,
            duplicate_window: None,
            creds_file: None,
            user: None,
            password: None,
            password_file: None,
            token: None,
            token_file: None,
            nkey: None,
            tls_first: false,
            inbox_prefix: "_INBOX".to_owned(),
            ca_file: None,
            cert_file: None,
            key_file: None,
            confirm_timeout: DEFAULT_CONFIRM_TIMEOUT,
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            max_message_bytes: DEFAULT_MAX_MESSAGE_BYTES,
            max_in_flight: DEFAULT_MAX_IN_FLIGHT,
            on_unroutable: OnUnroutable::default(),
            ordered_batches: true,
        }
    }
}

/// Omits the URL, credentials and other connection settings.
impl fmt::Debug for NatsConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NatsConfig")
            .field("topic", &self.topic)
            .field("format", &self.format)
            .field("expected_stream", &self.expected_stream)
            .field("confirm_timeout", &self.confirm_timeout)
            .field("connect_timeout", &self.connect_timeout)
            .field("max_message_bytes", &self.max_message_bytes)
            .field("on_unroutable", &self.on_unroutable)
            .field("max_in_flight", &self.max_in_flight)
            .field("ordered_batches", &self.ordered_batches)
            .finish_non_exhaustive()
    }
}

impl NatsConfig {
    /// Creates a default configuration for a server (or cluster) and subject.
    pub fn new(url: impl Into<String>, topic: impl Into<String>) -> Self {
        Self { url: url.into(), topic: topic.into(), ..Self::default() }
    }

    /// Sets the subject template.
    #[must_use]
    pub fn with_topic(mut self, topic: impl Into<String>) -> Self {
        self.topic = topic.into();
        self
    }

    /// Sets the subjects of the stream that `provision` creates.
    #[must_use]
    pub fn with_stream_subjects(mut self, subjects: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.stream_subjects = subjects.into_iter().map(Into::into).collect();
        self
    }

    /// Sets the replicas of the stream that `provision` creates.
    #[must_use]
    pub const fn with_replicas(mut self, replicas: u8) -> Self {
        self.replicas = Some(replicas);
        self
    }

    /// Sets [`max_age`](Self::max_age).
    #[must_use]
    pub const fn with_max_age(mut self, age: Duration) -> Self {
        self.max_age = Some(age);
        self
    }

    /// Sets [`max_bytes`](Self::max_bytes).
    #[must_use]
    pub const fn with_max_bytes(mut self, bytes: usize) -> Self {
        self.max_bytes = Some(bytes);
        self
    }

    /// Sets [`duplicate_window`](Self::duplicate_window).
    #[must_use]
    pub const fn with_duplicate_window(mut self, window: Duration) -> Self {
        self.duplicate_window = Some(window);
        self
    }

    /// Sets the message format.
    #[must_use]
    pub fn with_format(mut self, format: Format) -> Self {
        self.format = format;
        self
    }

    /// Authenticates with the seed of a user NKey.
    #[must_use]
    pub fn with_nkey(mut self, seed: impl Into<String>) -> Self {
        self.nkey = Some(seed.into());
        self
    }

    /// Starts TLS before the server's greeting.
    #[must_use]
    pub const fn with_tls_first(mut self) -> Self {
        self.tls_first = true;
        self
    }

    /// Sets the subject prefix for acknowledgements.
    #[must_use]
    pub fn with_inbox_prefix(mut self, prefix: impl Into<String>) -> Self {
        self.inbox_prefix = prefix.into();
        self
    }

    /// Sets the stream that must store the events.
    #[must_use]
    pub fn with_expected_stream(mut self, stream: impl Into<String>) -> Self {
        self.expected_stream = Some(stream.into());
        self
    }

    /// Authenticates with a credentials file.
    #[must_use]
    pub fn with_creds_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.creds_file = Some(file.into());
        self
    }

    /// Authenticates with user and password.
    #[must_use]
    pub fn with_user_and_password(mut self, user: impl Into<String>, password: impl Into<String>) -> Self {
        self.user = Some(user.into());
        self.password = Some(password.into());
        self
    }

    /// Authenticates with user and a password read from a file.
    #[must_use]
    pub fn with_user_and_password_file(mut self, user: impl Into<String>, file: impl Into<PathBuf>) -> Self {
        self.user = Some(user.into());
        self.password_file = Some(file.into());
        self
    }

    /// Authenticates with a token.
    #[must_use]
    pub fn with_token(mut self, token: impl Into<String>) -> Self {
        self.token = Some(token.into());
        self
    }

    /// Authenticates with a token read from a file.
    #[must_use]
    pub fn with_token_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.token_file = Some(file.into());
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

    /// Sets the acknowledgement timeout.
    #[must_use]
    pub const fn with_confirm_timeout(mut self, timeout: Duration) -> Self {
        self.confirm_timeout = timeout;
        self
    }

    /// Sets the connection timeout.
    #[must_use]
    pub const fn with_connect_timeout(mut self, timeout: Duration) -> Self {
        self.connect_timeout = timeout;
        self
    }

    /// Sets the maximum body size.
    #[must_use]
    pub const fn with_max_message_bytes(mut self, bytes: usize) -> Self {
        self.max_message_bytes = bytes;
        self
    }

    /// Enables or disables [ordered batches](Self::ordered_batches).
    #[must_use]
    pub const fn with_ordered_batches(mut self, enabled: bool) -> Self {
        self.ordered_batches = enabled;
        self
    }

    /// Sets how to handle an event that a stream with interest retention would drop.
    #[must_use]
    pub const fn with_on_unroutable(mut self, policy: OnUnroutable) -> Self {
        self.on_unroutable = policy;
        self
    }

    /// Sets the maximum number of unacknowledged events.
    #[must_use]
    pub const fn with_max_in_flight(mut self, events: usize) -> Self {
        self.max_in_flight = events;
        self
    }

    /// Validates the publishing settings and returns the parsed subject template.
    pub(crate) fn parse_publish_settings(&self) -> Result<TopicTemplate, Vec<ConfigError>> {
        let mut errors = self.check_limits();
        if self.expected_stream.as_deref().is_some_and(|stream| !is_name(stream)) {
            let problem = "must be a stream name: printable ASCII without spaces, `.`, `*`, `>`, `/` and `\\`";
            errors.push(ConfigError::new("expected_stream", problem));
        }
        errors.extend(self.check_provisioning());

        match self.parse_topic() {
            Ok(topic) if errors.is_empty() => Ok(topic),
            Ok(_) => Err(errors),
            Err(error) => {
                errors.push(error);
                Err(errors)
            }
        }
    }

    /// Validates the timeouts and the limits on messages.
    fn check_limits(&self) -> Vec<ConfigError> {
        let mut errors = Vec::new();

        for (field, timeout) in [("confirm_timeout", self.confirm_timeout), ("connect_timeout", self.connect_timeout)] {
            if !VALID_TIMEOUTS.contains(&timeout) {
                let problem = format!("must be 100ms to 1h, got {}", units::format_duration(timeout));
                errors.push(ConfigError::new(field, problem));
            }
        }

        if !(1..=MAX_MESSAGE_BYTES).contains(&self.max_message_bytes) {
            let problem = format!("must be 1B to 64MiB, got {} bytes", self.max_message_bytes);
            errors.push(ConfigError::new("max_message_bytes", problem));
        }
        if !(1..=MAX_IN_FLIGHT).contains(&self.max_in_flight) {
            let problem = format!("must be 1 to {MAX_IN_FLIGHT}, got {}", self.max_in_flight);
            errors.push(ConfigError::new("max_in_flight", problem));
        }
        errors
    }

    fn parse_topic(&self) -> Result<TopicTemplate, ConfigError> {
        let topic =
            TopicTemplate::parse(&self.topic, SUBJECT).map_err(|error| ConfigError::new("topic", error.to_string()))?;

        if has_empty_token(&self.topic) {
            let problem =
                format!("must not contain an empty token (a leading or trailing `.`, or `..`), got `{}`", self.topic);
            return Err(ConfigError::new("topic", problem));
        }
        Ok(topic)
    }

    /// Validates the settings of the stream that `provision` creates.
    pub(crate) fn check_provisioning(&self) -> Vec<ConfigError> {
        let mut errors = Vec::new();

        if !self.stream_subjects.iter().all(|subject| is_stream_subject(subject)) {
            let problem = "must be subjects that start with a fixed word, such as `order.>`";
            errors.push(ConfigError::new("stream_subjects", problem));
        }
        if self.replicas.is_some_and(|replicas| !(1..=5).contains(&replicas)) {
            errors.push(ConfigError::new("replicas", "must be 1 to 5"));
        }

        if self.max_age.is_some_and(|age| !is_valid_period(age)) {
            errors.push(ConfigError::new("max_age", "must be 1s to 36500d"));
        }
        if self.max_bytes == Some(0) {
            errors.push(ConfigError::new("max_bytes", "must be more than 0"));
        }

        if let Some(window) = self.duplicate_window {
            if !is_valid_period(window) {
                errors.push(ConfigError::new("duplicate_window", "must be 1s to 36500d"));
            }
            if self.max_age.is_some_and(|age| window > age) {
                errors.push(ConfigError::new("duplicate_window", "must not exceed max_age"));
            }
        }
        errors
    }

    /// Validates the connection settings. Errors never contain a URL or a secret.
    pub(crate) fn parse_connection_settings(&self) -> Result<ConnectParams, Vec<ConfigError>> {
        let mut errors = Vec::new();

        let (servers, url_credentials) = match address::parse(&self.url) {
            Ok((servers, credentials)) => (Some(servers), credentials),
            Err(problem) => {
                errors.push(ConfigError::new("url", problem));
                (None, None)
            }
        };
        errors.extend(self.check_tls(servers.as_ref()));

        if !is_inbox_prefix(&self.inbox_prefix) {
            let problem = format!("must be a subject without wildcards, of at most {MAX_INBOX_PREFIX_BYTES} bytes");
            errors.push(ConfigError::new("inbox_prefix", problem));
        }

        match (servers, self.credentials(url_credentials)) {
            (Some(servers), Ok(credentials)) if errors.is_empty() => Ok(ConnectParams { servers, credentials }),
            (_, Ok(_)) => Err(errors),
            (_, Err(error)) => {
                errors.push(error);
                Err(errors)
            }
        }
    }

    /// Validates the TLS settings. `servers` is `None` if the URL is invalid.
    fn check_tls(&self, servers: Option<&Servers>) -> Vec<ConfigError> {
        let mut errors = Vec::new();

        let is_plaintext = servers.is_some_and(|servers| !servers.tls);
        if is_plaintext && self.tls_first {
            errors.push(ConfigError::new("url", "must be tls:// when tls_first is set"));
        }
        if is_plaintext && (self.ca_file.is_some() || self.cert_file.is_some()) {
            errors.push(ConfigError::new("url", "must be tls:// when ca_file or cert_file is set"));
        }

        if self.cert_file.is_some() != self.key_file.is_some() {
            errors.push(ConfigError::new("cert_file", "must be set together with key_file"));
        }
        errors
    }

    /// Returns the configured credentials, or an error if more than one authentication method is set.
    fn credentials(&self, url_credentials: Option<Credentials>) -> Result<Credentials, ConfigError> {
        // A conflict is reported under the name of the first method that is set. The URL's entry has a description in
        // place of a field name, so it comes last.
        let methods = [
            ("creds_file", self.creds_file.clone().map(Credentials::CredsFile)),
            ("user", self.user_credentials()?),
            ("token", self.token.clone().map(Credentials::Token)),
            ("token_file", self.token_file.clone().map(Credentials::TokenFile)),
            ("nkey", self.nkey.clone().map(Credentials::Nkey)),
            ("the credentials in `url`", url_credentials),
        ];
        let mut configured = methods.into_iter().filter_map(|(name, credentials)| Some((name, credentials?)));
        let Some((field, credentials)) = configured.next() else { return Ok(Credentials::Anonymous) };

        let conflicts: Vec<&str> = configured.map(|(name, _)| name).collect();
        if !conflicts.is_empty() {
            let problem = format!("conflicts with {}; use one authentication method", conflicts.join(" and "));
            return Err(ConfigError::new(field, problem));
        }
        Ok(credentials)
    }

    fn user_credentials(&self) -> Result<Option<Credentials>, ConfigError> {
        match (&self.user, &self.password, &self.password_file) {
            (None, None, None) => Ok(None),
            (Some(user), Some(password), None) => {
                Ok(Some(Credentials::Password { user: user.clone(), password: password.clone() }))
            }
            (Some(user), None, Some(file)) => {
                Ok(Some(Credentials::PasswordFile { user: user.clone(), file: file.clone() }))
            }
            _ => Err(ConfigError::new("user", "must be set together with either password or password_file")),
        }
    }
}

/// The validated server addresses and credentials.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConnectParams {
    pub(crate) servers: Servers,
    pub(crate) credentials: Credentials,
}

/// Whether the text is non-empty and has only characters that the name of a stream or consumer may have.
pub(crate) fn is_name(text: &str) -> bool {
    !text.is_empty() && text.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '.' | '*' | '>' | '/' | '\\'))
}

/// Whether a stream can have this subject. Unlike `topic`, it is no template, so it must not have a `{placeholder}`.
fn is_stream_subject(subject: &str) -> bool {
    !has_empty_token(subject) && !subject.starts_with(['*', '>']) && !subject.contains([' ', '\t', '{'])
}

fn is_inbox_prefix(prefix: &str) -> bool {
    prefix.len() <= MAX_INBOX_PREFIX_BYTES && prefix.split('.').all(is_literal_token)
}

fn is_literal_token(token: &str) -> bool {
    !token.is_empty() && token.chars().all(|c| c.is_ascii_graphic() && !matches!(c, '*' | '>'))
}

fn is_valid_period(period: Duration) -> bool {
    (1..=MAX_PERIOD_SECS).contains(&period.as_secs())
}

/// Whether a dot-separated token of the template is empty. A placeholder counts as non-empty, because event fields are
/// never empty.
fn has_empty_token(template: &str) -> bool {
    // Render each placeholder as `x`.
    let mut rendered = String::new();
    let mut in_placeholder = false;
    for c in template.chars() {
        match c {
            '{' => in_placeholder = true,
            '}' => {
                in_placeholder = false;
                rendered.push('x');
            }
            _ if in_placeholder => {}
            _ => rendered.push(c),
        }
    }

    rendered.split('.').any(str::is_empty)
}

#[cfg(test)]
mod tests;
