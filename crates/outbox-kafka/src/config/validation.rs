//! Validates the configuration, and reports every problem rather than only the first.

use std::time::Duration;

use outbox_core::wire::Format;
use outbox_core::{ConfigError, TopicTemplate, units};

use super::bootstrap::{BootstrapServer, Scheme};
use super::{Compression, KafkaConfig, RESERVED_BYTES, SaslMechanism, parse_extension};
use crate::converter::Converter;
use crate::topic;

const MAX_BROKERS: usize = 100;
const MIN_TIMEOUT: Duration = Duration::from_millis(100);
const MAX_TIMEOUT: Duration = Duration::from_secs(3600);
/// 2 KiB: the 1 KiB that is reserved for a record's key, headers and framing, and as much for its payload.
const MIN_MESSAGE_BYTES: usize = 2 * RESERVED_BYTES;
/// The upper limit of `max_message_bytes`. It bounds memory, because a message is held up to three times: by the relay,
/// in the client's buffer and in a request.
const MAX_MESSAGE_BYTES: usize = 256 * 1024 * 1024;

/// Validates the publishing settings and returns the parsed topic template.
pub(super) fn parse_publish_settings(config: &KafkaConfig) -> Result<TopicTemplate, Vec<ConfigError>> {
    let mut problems = Problems::default();
    check_timeouts(config, &mut problems);
    check_sizes(config, &mut problems);
    check_encoding(config, &mut problems);
    check_provisioning(config, &mut problems);

    match topic::parse(&config.topic) {
        Ok(template) if problems.errors.is_empty() => Ok(template),
        Ok(_) => Err(problems.errors),
        Err(problem) => {
            problems.add("topic", problem);
            Err(problems.errors)
        }
    }
}

/// Validates the connection settings. Errors never contain a value that might be a secret.
pub(super) fn validate_connection_settings(config: &KafkaConfig) -> Result<(), Vec<ConfigError>> {
    let mut problems = Problems::default();
    check_brokers(config, &mut problems);
    check_client_id(&config.client_id, &mut problems);
    check_tls_files(config, &mut problems);
    check_sasl(config, &mut problems);

    if problems.errors.is_empty() { Ok(()) } else { Err(problems.errors) }
}

/// The problems found so far.
#[derive(Default)]
struct Problems {
    errors: Vec<ConfigError>,
}

impl Problems {
    fn add(&mut self, field: &'static str, problem: impl Into<String>) {
        self.errors.push(ConfigError::new(field, problem));
    }
}

fn check_timeouts(config: &KafkaConfig, problems: &mut Problems) {
    for (field, value) in [("confirm_timeout", config.confirm_timeout), ("connect_timeout", config.connect_timeout)] {
        if !(MIN_TIMEOUT..=MAX_TIMEOUT).contains(&value) {
            problems.add(field, format!("must be 100ms to 1h, got {}", units::format_duration(value)));
        }
    }

    if config.confirm_timeout < config.connect_timeout {
        let minimum = units::format_duration(config.connect_timeout);
        problems.add("confirm_timeout", format!("must be at least connect_timeout ({minimum})"));
    }
}

fn check_sizes(config: &KafkaConfig, problems: &mut Problems) {
    if !(MIN_MESSAGE_BYTES..=MAX_MESSAGE_BYTES).contains(&config.max_message_bytes) {
        problems.add("max_message_bytes", format!("must be 2KiB to 256MiB, got {} bytes", config.max_message_bytes));
    }
    if config.topic_max_bytes.is_some_and(|bytes| bytes < MIN_MESSAGE_BYTES) {
        problems.add("topic_max_bytes", "must be at least 2KiB");
    }
}

fn check_encoding(config: &KafkaConfig, problems: &mut Problems) {
    if config.compression == Compression::Zstd && !cfg!(feature = "zstd") {
        problems.add("compression", "`zstd` requires the `zstd` feature of outbox-kafka");
    }

    if config.format != Format::Debezium {
        if config.value_converter != Converter::String {
            problems.add("value_converter", "requires the `debezium` format");
        }
        if config.id_header.is_some() {
            problems.add("id_header", "requires the `debezium` format");
        }
    }
}

fn check_provisioning(config: &KafkaConfig, problems: &mut Problems) {
    if config.partitions == Some(0) {
        problems.add("partitions", "must be at least 1");
    }
    if config.replicas == Some(0) {
        problems.add("replicas", "must be at least 1");
    }

    if config.retention == Some(Duration::ZERO) {
        problems.add("retention", "must be more than 0");
    }
    if config.retention_bytes == Some(0) {
        problems.add("retention_bytes", "must be more than 0");
    }

    for name in &config.provision_topics {
        let is_topic_name = topic::parse(name).is_ok_and(|template| template.is_static());
        if !is_topic_name {
            problems.add("provision_topics", format!("{name:?} must be a topic's name, without placeholders"));
        }
    }
}

fn check_brokers(config: &KafkaConfig, problems: &mut Problems) {
    let count = config.brokers.len();
    if !(1..=MAX_BROKERS).contains(&count) {
        problems.add("brokers", format!("must be 1 to {MAX_BROKERS} brokers, got {count}"));
    }

    for (index, entry) in config.brokers.iter().enumerate() {
        let number = index + 1;
        let server = BootstrapServer::parse(entry);
        if !server.has_valid_address() {
            problems.add("brokers", format!("entry {number} must look like host:port"));
        }

        let Some(scheme) = server.scheme else { continue };
        for setting in missing_settings(scheme, config) {
            problems.add("brokers", format!("entry {number} starts with {}://, which requires {setting}", scheme.name));
        }
    }
}

/// Returns the settings that `scheme` implies and `config` lacks.
fn missing_settings(scheme: Scheme, config: &KafkaConfig) -> Vec<&'static str> {
    let has_sasl = config.sasl != SaslMechanism::None;

    let mut missing = Vec::new();
    if scheme.uses_tls != config.uses_tls() {
        missing.push(if scheme.uses_tls { "`tls = true`" } else { "`tls = false`" });
    }
    if scheme.uses_sasl != has_sasl {
        missing.push(if scheme.uses_sasl { "a `sasl` mechanism" } else { "`sasl = \"none\"`" });
    }
    missing
}

fn check_client_id(client_id: &str, problems: &mut Problems) {
    if !(1..=255).contains(&client_id.len()) || client_id.contains(char::is_control) {
        problems.add("client_id", "must be 1 to 255 bytes without control characters");
    }
}

fn check_tls_files(config: &KafkaConfig, problems: &mut Problems) {
    let files = [("ca_file", &config.ca_file), ("cert_file", &config.cert_file), ("key_file", &config.key_file)];
    for (field, path) in files {
        let Some(path) = path else { continue };
        if !config.uses_tls() {
            problems.add(field, "needs `tls = true`");
        }
        if path.to_str().is_none() {
            problems.add(field, "must be a UTF-8 path");
        }
    }

    if config.cert_file.is_some() != config.key_file.is_some() {
        problems.add("cert_file", "must be set together with key_file");
    }
}

/// The credentials that the SASL mechanism needs. Several mechanisms share a kind, and OAuth has two.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CredentialKind {
    None,
    Password,
    /// An OAuth token from the configuration.
    FixedToken,
    /// OAuth tokens from `oauth_token_url`.
    FetchedToken,
    AwsIam,
}

impl CredentialKind {
    const fn of(config: &KafkaConfig) -> Self {
        match config.sasl {
            SaslMechanism::None => Self::None,
            SaslMechanism::Plain | SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512 => Self::Password,
            SaslMechanism::OAuthBearer if config.oauth_token_url.is_some() => Self::FetchedToken,
            SaslMechanism::OAuthBearer => Self::FixedToken,
            SaslMechanism::AwsMskIam => Self::AwsIam,
        }
    }

    const fn is_oauth(self) -> bool {
        matches!(self, Self::FixedToken | Self::FetchedToken)
    }

    const fn missing_credential_problem(self) -> &'static str {
        match self {
            Self::FixedToken => "is required unless `oauth_token_url` is set",
            Self::FetchedToken => "is required with `oauth_token_url`",
            Self::AwsIam => "is required for `aws-msk-iam`",
            _ => "is required by `sasl`",
        }
    }

    const fn unused_setting_problem(self) -> &'static str {
        match self {
            Self::None => "needs `sasl` to name a mechanism",
            _ => "is not used by the configured authentication method",
        }
    }
}

/// Reports missing credentials and credentials that the mechanism would ignore. Errors never contain their values.
fn check_sasl(config: &KafkaConfig, problems: &mut Problems) {
    let kind = CredentialKind::of(config);
    check_credentials(config, kind, problems);
    check_oauth_options(config, kind, problems);

    if kind == CredentialKind::AwsIam && !config.uses_tls() {
        problems.add("tls", "must be true for `aws-msk-iam`");
    }

    // A scheme such as `SASL_PLAINTEXT://` states the choice too.
    let sends_secret = matches!(config.sasl, SaslMechanism::Plain | SaslMechanism::OAuthBearer);
    let mut servers = config.brokers.iter().map(|entry| BootstrapServer::parse(entry));
    if sends_secret && config.tls.is_none() && servers.any(|server| server.scheme.is_none() && !server.is_loopback()) {
        problems.add("tls", "must be set for a remote broker, because false sends the password or token unencrypted");
    }
}

/// Requires the credentials of this kind, and rejects those of every other.
fn check_credentials(config: &KafkaConfig, kind: CredentialKind, problems: &mut Problems) {
    let credentials = [
        ("username", &config.username, CredentialKind::Password),
        ("password", &config.password, CredentialKind::Password),
        ("token", &config.token, CredentialKind::FixedToken),
        ("oauth_client_id", &config.oauth_client_id, CredentialKind::FetchedToken),
        ("oauth_client_secret", &config.oauth_client_secret, CredentialKind::FetchedToken),
        ("aws_region", &config.aws_region, CredentialKind::AwsIam),
    ];

    for (field, value, used_by) in credentials {
        if used_by == kind && value.as_deref().is_none_or(str::is_empty) {
            problems.add(field, kind.missing_credential_problem());
        } else if used_by != kind && value.is_some() {
            problems.add(field, kind.unused_setting_problem());
        }
    }
}

fn check_oauth_options(config: &KafkaConfig, kind: CredentialKind, problems: &mut Problems) {
    if let Some(url) = &config.oauth_token_url {
        if !kind.is_oauth() {
            problems.add("oauth_token_url", kind.unused_setting_problem());
        }
        if !is_https_without_credentials(url) {
            problems.add("oauth_token_url", "must be an https:// URL without a username or password");
        }
    }

    if kind != CredentialKind::FetchedToken && config.oauth_scope.is_some() {
        problems.add("oauth_scope", kind.unused_setting_problem());
    }

    if !kind.is_oauth() && !config.oauth_extensions.is_empty() {
        problems.add("oauth_extensions", kind.unused_setting_problem());
    }
    let has_malformed_extension = config.oauth_extensions.iter().any(|entry| parse_extension(entry).is_none());
    if has_malformed_extension {
        problems.add("oauth_extensions", "entries must be name=value; a name consists of letters and is not `auth`");
    }
}

fn is_https_without_credentials(url: &str) -> bool {
    url.strip_prefix("https://").is_some_and(|rest| !rest.is_empty() && !rest.contains('@'))
}
