//! Builds the client's authentication and TLS configuration.

use krafka::KrafkaError;
use krafka::auth::{AuthConfig, ClientCredentials, OAuthBearerToken, OidcTokenProvider};

use crate::config::{KafkaConfig, SaslMechanism};
use crate::tls::tls_config;

/// The client has no type for this error.
const INVALID_TOKEN_RESPONSE: &str = "returned a body that is not a valid OAuth token response";

/// Builds the security settings from a validated config.
pub(crate) fn security(config: &KafkaConfig, msk_iam: Option<&AuthConfig>) -> krafka::Result<AuthConfig> {
    let user = or_empty(&config.username);
    let password = or_empty(&config.password);

    let auth = match config.sasl {
        SaslMechanism::None => AuthConfig::plaintext(),
        SaslMechanism::Plain => AuthConfig::sasl_plain(user, password),
        SaslMechanism::ScramSha256 => AuthConfig::sasl_scram_sha256(user, password),
        SaslMechanism::ScramSha512 => AuthConfig::sasl_scram_sha512(user, password),
        SaslMechanism::OAuthBearer => match &config.oauth_token_url {
            Some(url) => fetched_tokens(url, config)?,
            None => fixed_token(config),
        },
        SaslMechanism::AwsMskIam => {
            msk_iam.cloned().ok_or_else(|| KrafkaError::config("no AWS credentials provider"))?
        }
    };

    Ok(if config.uses_tls() { auth.with_tls(tls_config(config)) } else { auth })
}

/// Replaces an error of connecting that can quote a secret. The client quotes a malformed line of a PEM file, which can
/// be a whole key, a token endpoint's response that it cannot parse, and that endpoint's URL with its query.
pub(crate) fn without_secrets(error: KrafkaError, config: &KafkaConfig) -> KrafkaError {
    let identity = config.cert_file.clone().zip(config.key_file.clone());
    let files = outbox_tls::Files { ca: config.ca_file.clone(), identity };
    if let Err(problem) = files.check() {
        return KrafkaError::config(problem.to_string());
    }

    if error.to_string().contains(INVALID_TOKEN_RESPONSE) {
        return KrafkaError::auth(format!("`oauth_token_url` {INVALID_TOKEN_RESPONSE}"));
    }

    if let Some(url) = &config.oauth_token_url
        && let Some((address, _query)) = url.split_once('?')
        && error.to_string().contains(url)
    {
        return KrafkaError::auth(error.to_string().replace(url, &format!("{address}?***")));
    }
    error
}

/// Authenticates with the OAuth token from the configuration.
fn fixed_token(config: &KafkaConfig) -> AuthConfig {
    let mut token = OAuthBearerToken::new(or_empty(&config.token));
    for (name, value) in config.sasl_extensions() {
        token = token.with_extension(name, value);
    }

    AuthConfig::sasl_oauthbearer_token(token)
}

/// Authenticates with OAuth tokens that the client fetches from `url`.
fn fetched_tokens(url: &str, config: &KafkaConfig) -> krafka::Result<AuthConfig> {
    let client_id = or_empty(&config.oauth_client_id);
    let client_secret = or_empty(&config.oauth_client_secret);
    let mut provider = OidcTokenProvider::builder(url)
        .credentials(ClientCredentials::secret(client_id, client_secret))
        .request_timeout(config.connect_timeout)
        .native_roots();

    if let Some(scope) = &config.oauth_scope {
        provider = provider.scope(scope);
    }
    if let Some(file) = &config.ca_file {
        provider = match outbox_tls::read_if_marked(file) {
            Some(pem) => provider.ca_cert_pem(pem),
            None => provider.ca_cert(file.to_string_lossy()),
        };
    }
    for (name, value) in config.sasl_extensions() {
        provider = provider.sasl_extension(name, value);
    }

    Ok(AuthConfig::sasl_oauthbearer_provider(provider.build()?))
}

/// Reads an optional credential. Validation has ensured that those the mechanism uses are set.
fn or_empty(value: &Option<String>) -> &str {
    value.as_deref().unwrap_or_default()
}
