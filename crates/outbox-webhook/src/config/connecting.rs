//! Validates the settings that determine how the publisher connects: addresses, TLS, the proxy and OAuth.
//!
//! The functions here add what they find to `problems` and carry on, so that all errors are reported at once. The
//! values that they return are used only if there are no problems in the end.

use outbox_core::ConfigError;
use outbox_tls::Files;

use super::problems::Problems;
use super::{PlainHttp, PrivateAddresses, WebhookConfig};
use crate::auth::TokenProvider;
use crate::auth::grant::TokenRequest;
use crate::connection::address_policy::{self, AddressPolicy};
use crate::connection::proxy::Proxy;
use crate::connection::{Connector, Network};
use crate::topic::Endpoint;

/// The validated connection settings.
pub(crate) struct ConnectionSettings {
    /// The addresses that the endpoint's host may resolve to.
    pub(crate) policy: AddressPolicy,
    pub(crate) network: Network,
    /// `None` without OAuth.
    pub(crate) tokens: Option<TokenProvider>,
}

pub(super) fn parse(config: &WebhookConfig) -> Result<ConnectionSettings, Vec<ConfigError>> {
    let mut problems = Problems::default();
    let proxy = parse_proxy(config, &mut problems);
    let token_request = parse_oauth(config, &mut problems);

    // `WebhookConfig::request_settings` reports an invalid URL, so here it only skips the checks that need the URL.
    let endpoint = Endpoint::parse(&config.url).ok();
    if let Some(endpoint) = &endpoint {
        check_tls_files_are_used(config, endpoint, token_request.as_ref(), proxy.as_ref(), &mut problems);
        check_address(config, "url", endpoint, &mut problems);
    }

    let policy = match &endpoint {
        Some(endpoint) => choose_address_policy(config, endpoint),
        // A placeholder that is never used, because no publisher is built with an invalid URL.
        None => AddressPolicy::Anywhere,
    };

    let files = parse_tls_files(config, &mut problems);
    let network = Network { files, proxy, timeout: config.connect_timeout };

    let mut tokens = None;
    if let Some(token_request) = token_request {
        check_address(config, "oauth_token_url", &token_request.endpoint, &mut problems);

        let token_policy = choose_address_policy(config, &token_request.endpoint);
        let connector = Connector::new(&token_request.endpoint, token_policy, &network);
        tokens = Some(TokenProvider::new(token_request, connector, config.request_timeout));
    }

    if problems.is_empty() { Ok(ConnectionSettings { policy, network, tokens }) } else { Err(problems.into_errors()) }
}

/// Returns an error for each setting that cannot work with an HTTP client supplied by the application.
pub(super) fn check_supplied_client(config: &WebhookConfig) -> Vec<ConfigError> {
    let mut problems = Problems::default();
    if config.private_addresses == PrivateAddresses::Refuse {
        let problem = "cannot be enforced for a supplied client; filter addresses in its connector";
        problems.add("private_addresses", problem);
    }

    let unsupported = [
        ("proxy_url", &config.proxy_url),
        ("oauth_token_url", &config.oauth_token_url),
        ("oauth_client_id", &config.oauth_client_id),
        ("oauth_client_secret", &config.oauth_client_secret),
        ("oauth_scope", &config.oauth_scope),
    ];
    for (field, value) in unsupported {
        if value.is_some() {
            problems.add(field, "is not supported with a supplied client");
        }
    }

    problems.into_errors()
}

/// Returns the proxy, if one is configured and its URL is valid.
fn parse_proxy(config: &WebhookConfig, problems: &mut Problems) -> Option<Proxy> {
    let url = config.proxy_url.as_ref()?;

    if config.private_addresses == PrivateAddresses::Refuse {
        let problem = "cannot be enforced with proxy_url, because the proxy resolves the host; block private \
                       addresses in the proxy and set \"allow\"";
        problems.add("private_addresses", problem);
    }

    problems.ok_or_add("proxy_url", Proxy::parse(url))
}

/// Returns the token request, if OAuth is configured and its URL is valid.
fn parse_oauth(config: &WebhookConfig, problems: &mut Problems) -> Option<TokenRequest> {
    let Some(url) = &config.oauth_token_url else {
        reject_options_without_token_url(config, problems);
        return None;
    };

    let id = config.oauth_client_id.as_deref().unwrap_or_default();
    let secret = config.oauth_client_secret.as_deref().unwrap_or_default();
    for (field, value) in [("oauth_client_id", id), ("oauth_client_secret", secret)] {
        if value.is_empty() {
            problems.add(field, "is required with oauth_token_url");
        }
    }

    if config.authorization.is_some() {
        problems.add("authorization", "cannot be combined with oauth_token_url");
    }

    problems.ok_or_add("oauth_token_url", TokenRequest::new(url, id, secret, config.oauth_scope.as_deref()))
}

fn reject_options_without_token_url(config: &WebhookConfig, problems: &mut Problems) {
    let options = [
        ("oauth_client_id", &config.oauth_client_id),
        ("oauth_client_secret", &config.oauth_client_secret),
        ("oauth_scope", &config.oauth_scope),
    ];
    for (field, value) in options {
        if value.is_some() {
            problems.add(field, "is not used without oauth_token_url");
        }
    }
}

/// Rejects TLS files that no connection would use.
fn check_tls_files_are_used(
    config: &WebhookConfig,
    endpoint: &Endpoint,
    token_request: Option<&TokenRequest>,
    proxy: Option<&Proxy>,
    problems: &mut Problems,
) {
    // A TLS connection to the endpoint or to the token endpoint uses all of the files.
    let used_by_endpoint = endpoint.is_https();
    let used_by_oauth = token_request.is_some_and(|token_request| token_request.endpoint.is_https());
    // A TLS connection to a proxy uses `ca_file`, but never presents a client certificate.
    let used_by_proxy = proxy.is_some_and(|proxy| proxy.endpoint.is_https()) && config.cert_file.is_none();
    let are_used = used_by_endpoint || used_by_oauth || used_by_proxy;

    let has_files = config.ca_file.is_some() || config.cert_file.is_some() || config.key_file.is_some();
    if has_files && !are_used {
        problems.add("url", "must be https:// when ca_file, cert_file or key_file is set");
    }
}

fn parse_tls_files(config: &WebhookConfig, problems: &mut Problems) -> Files {
    let identity = match (&config.cert_file, &config.key_file) {
        (Some(cert), Some(key)) => Some((cert.clone(), key.clone())),
        (None, None) => None,
        _ => {
            problems.add("cert_file", "must be set together with key_file");
            None
        }
    };

    Files { ca: config.ca_file.clone(), identity }
}

/// Returns the addresses that the endpoint's host may resolve to. `private_addresses` prevails over `plain_http`.
fn choose_address_policy(config: &WebhookConfig, endpoint: &Endpoint) -> AddressPolicy {
    match config.private_addresses {
        PrivateAddresses::Refuse => AddressPolicy::Public,
        PrivateAddresses::Allow if needs_loopback(config, endpoint) => AddressPolicy::Loopback,
        PrivateAddresses::Allow => AddressPolicy::Anywhere,
    }
}

/// Checks the URL in `field` against `plain_http` and against `private_addresses`.
///
/// If both checks apply, no address can satisfy them. The URL is then rejected here or, for `localhost`, at each
/// connection.
fn check_address(config: &WebhookConfig, field: &'static str, endpoint: &Endpoint, problems: &mut Problems) {
    if needs_loopback(config, endpoint) {
        check_loopback(config, field, endpoint, problems);
    }
    if config.private_addresses == PrivateAddresses::Refuse {
        check_public(field, endpoint, problems);
    }
}

/// Whether the endpoint is unencrypted, and `plain_http` allows that only within this machine.
fn needs_loopback(config: &WebhookConfig, endpoint: &Endpoint) -> bool {
    !endpoint.is_https() && config.plain_http == PlainHttp::Loopback
}

/// Rejects an `http://` URL whose requests could leave this machine.
fn check_loopback(config: &WebhookConfig, field: &'static str, endpoint: &Endpoint, problems: &mut Problems) {
    const REMEDY: &str = "plain_http = \"anywhere\" allows it, unencrypted";

    // Behind a proxy, even `localhost` may be another machine.
    if config.proxy_url.is_some() {
        problems.add(field, format!("must be https:// with proxy_url; {REMEDY}"));
        return;
    }

    let is_local = endpoint.host().eq_ignore_ascii_case("localhost")
        || endpoint.address().is_some_and(address_policy::is_loopback);
    if !is_local {
        problems.add(field, format!("must be https:// unless the host is localhost; {REMEDY}"));
    }
}

/// Rejects a URL with a non-public IP address. A hostname is checked at each connection instead.
fn check_public(field: &'static str, endpoint: &Endpoint, problems: &mut Problems) {
    if let Some(address) = endpoint.address()
        && let Some(description) = AddressPolicy::Public.rejection_reason(address)
    {
        problems.add(field, format!("points to {description}, which private_addresses = \"refuse\" excludes"));
    }
}
