//! Validates the SASL settings and builds the client's authentication and TLS configuration.

use std::path::Path;

use krafka::KrafkaError;
use krafka::auth::{AuthConfig, ClientCredentials, OAuthBearerToken, OidcTokenProvider, TlsConfig};
use outbox_core::ConfigError;

use crate::config::{KafkaConfig, SaslMechanism};

/// Reports missing credentials and credentials that the mechanism would ignore. Errors never contain their values.
pub(crate) fn check(config: &KafkaConfig) -> Vec<ConfigError> {
    let mut errors = Vec::new();
    let mut need = |ok: bool, field: &'static str, problem: &str| {
        if !ok {
            errors.push(ConfigError::new(field, problem.to_owned()));
        }
    };
    let password =
        matches!(config.sasl, SaslMechanism::Plain | SaslMechanism::ScramSha256 | SaslMechanism::ScramSha512);
    let oauth = config.sasl == SaslMechanism::OAuthBearer;
    let oidc = oauth && config.oauth_token_url.is_some();
    let iam = config.sasl == SaslMechanism::AwsMskIam;
    let unused = match config.sasl {
        SaslMechanism::None => "needs `sasl` to name a mechanism",
        _ => "is not used by the configured authentication method",
    };
    for (field, value, used, missing) in [
        ("username", &config.username, password, "is needed by `sasl`"),
        ("password", &config.password, password, "is needed by `sasl`"),
        ("token", &config.token, oauth && !oidc, "is required unless `oauth_token_url` is set"),
        ("oauth_client_id", &config.oauth_client_id, oidc, "is required with `oauth_token_url`"),
        ("oauth_client_secret", &config.oauth_client_secret, oidc, "is required with `oauth_token_url`"),
        ("aws_region", &config.aws_region, iam, "is required for `aws-msk-iam`"),
    ] {
        need(!used || !text(value).is_empty(), field, missing);
        need(used || value.is_none(), field, unused);
    }
    if let Some(url) = &config.oauth_token_url {
        need(oauth, "oauth_token_url", unused);
        let valid = url.strip_prefix("https://").is_some_and(|rest| !rest.is_empty() && !rest.contains('@'));
        need(valid, "oauth_token_url", "must be an https:// URL without a username or password");
    }
    need(oidc || config.oauth_scope.is_none(), "oauth_scope", unused);
    need(oauth || config.oauth_extensions.is_empty(), "oauth_extensions", unused);
    let valid = extensions(config).count() == config.oauth_extensions.len();
    need(valid, "oauth_extensions", "entries must be name=value; a name consists of letters and is not `auth`");
    need(!iam || config.tls, "tls", "must be true for `aws-msk-iam`");
    errors
}

/// Builds the security settings from a validated config.
pub(crate) fn security(config: &KafkaConfig, msk_iam: Option<&AuthConfig>) -> krafka::Result<AuthConfig> {
    let (user, password) = (text(&config.username), text(&config.password));
    let auth = match config.sasl {
        SaslMechanism::None => AuthConfig::plaintext(),
        SaslMechanism::Plain => AuthConfig::sasl_plain(user, password),
        SaslMechanism::ScramSha256 => AuthConfig::sasl_scram_sha256(user, password),
        SaslMechanism::ScramSha512 => AuthConfig::sasl_scram_sha512(user, password),
        SaslMechanism::OAuthBearer => oauthbearer(config)?,
        SaslMechanism::AwsMskIam => {
            msk_iam.cloned().ok_or_else(|| KrafkaError::config("no AWS credentials provider"))?
        }
    };
    Ok(if config.tls { auth.with_tls(tls(config)) } else { auth })
}

fn oauthbearer(config: &KafkaConfig) -> krafka::Result<AuthConfig> {
    let Some(url) = &config.oauth_token_url else {
        let token = OAuthBearerToken::new(text(&config.token));
        let token = extensions(config).fold(token, |token, (name, value)| token.with_extension(name, value));
        return Ok(AuthConfig::sasl_oauthbearer_token(token));
    };
    let mut provider = OidcTokenProvider::builder(url)
        .credentials(ClientCredentials::secret(text(&config.oauth_client_id), text(&config.oauth_client_secret)))
        .request_timeout(config.connect_timeout)
        .native_roots();
    if let Some(scope) = &config.oauth_scope {
        provider = provider.scope(scope);
    }
    if let Some(file) = &config.ca_file {
        provider = provider.ca_cert(file.to_string_lossy());
    }
    for (name, value) in extensions(config) {
        provider = provider.sasl_extension(name, value);
    }
    Ok(AuthConfig::sasl_oauthbearer_provider(provider.build()?))
}

/// The well-formed SASL extensions.
fn extensions(config: &KafkaConfig) -> impl Iterator<Item = (&str, &str)> {
    config.oauth_extensions.iter().filter_map(|entry| {
        let (name, value) = entry.split_once('=')?;
        let valid = !matches!(name, "" | "auth") && name.chars().all(|c| c.is_ascii_alphabetic()) && !value.is_empty();
        valid.then_some((name, value))
    })
}

fn text(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}

/// Trusts the system's CA certificates and `ca_file`. The client reads the files when it connects.
fn tls(config: &KafkaConfig) -> TlsConfig {
    // Paths that are not UTF-8 were refused with the config.
    let text = |path: &Path| path.to_string_lossy().into_owned();
    let mut tls = TlsConfig::new().with_native_roots();
    if let Some(file) = &config.ca_file {
        tls = tls.with_ca_cert(text(file));
    }
    if let (Some(cert), Some(key)) = (&config.cert_file, &config.key_file) {
        tls = tls.with_client_cert(text(cert), text(key));
    }
    tls
}
