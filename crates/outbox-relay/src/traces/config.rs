//! The settings for sending traces to an OpenTelemetry collector over OTLP/HTTP, and their validation.

use std::collections::BTreeMap;
use std::fmt;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;

use hyper::Uri;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderName, HeaderValue};
use opentelemetry::KeyValue;
use opentelemetry_sdk::Resource;
use outbox_tls::rustls::RootCertStore;

use crate::{ConfigError, Errors};

/// The OTLP/HTTP path for spans, relative to the endpoint.
const PATH: &str = "/v1/traces";

const NOT_A_URL: &str = "must be a URL such as `http://127.0.0.1:4318`";
const NOT_A_HEADER_VALUE: &str = "must be visible ASCII characters, on one line";
/// The error for credentials that would travel over plain HTTP.
const EXPOSED: &str = "would be sent unencrypted to a remote host; use an endpoint with `https://`";

/// Trace export settings.
#[derive(Clone)]
#[non_exhaustive]
pub struct TracesConfig {
    /// The collector, such as `http://127.0.0.1:4318`. `/v1/traces` is appended if absent.
    pub endpoint: String,
    /// Uses `endpoint` without appending `/v1/traces`. Default `false`.
    pub exact_endpoint: bool,
    /// Header `authorization` of each request, such as `Bearer …`. Refused over plain HTTP to a remote host. Default:
    /// none.
    pub authorization: Option<String>,
    // `authorization` is the value that gets validated. It is also sent if a rotated value is not a valid header.
    /// Supplies a rotated value of `authorization` for each request. Used only if `authorization` is set. Default
    /// `None`.
    pub authorization_source: Option<outbox_core::SecretSource>,
    /// A PEM file with the only CA certificates to trust for an `https://` endpoint. It is read once. Default: the
    /// system's CA certificates.
    pub ca_file: Option<PathBuf>,
    /// The attribute `service.name` of all spans. Default `outbox-relay`.
    pub service_name: String,
    /// Additional request headers, treated as secrets. The `authorization` field overrides a header of that name here.
    /// Like the field, such a header is refused over plain HTTP to a remote host. Default: none.
    pub headers: Vec<(String, String)>,
    /// Additional resource attributes, such as `service.instance.id`. `service_name` takes precedence. Default: none.
    pub resource_attributes: BTreeMap<String, String>,
}

impl TracesConfig {
    /// Creates a configuration without authentication.
    pub fn new(endpoint: impl Into<String>) -> Self {
        Self {
            endpoint: endpoint.into(),
            exact_endpoint: false,
            authorization: None,
            authorization_source: None,
            ca_file: None,
            service_name: env!("CARGO_PKG_NAME").to_owned(),
            headers: Vec::new(),
            resource_attributes: BTreeMap::new(),
        }
    }

    /// Adds the header `authorization`.
    #[must_use]
    pub fn with_authorization(mut self, value: impl Into<String>) -> Self {
        self.authorization = Some(value.into());
        self
    }

    /// Trusts only the CA certificates in a PEM file.
    #[must_use]
    pub fn with_ca_file(mut self, file: impl Into<PathBuf>) -> Self {
        self.ca_file = Some(file.into());
        self
    }

    /// Sets `service.name`.
    #[must_use]
    pub fn with_service_name(mut self, name: impl Into<String>) -> Self {
        self.service_name = name.into();
        self
    }

    /// Adds a request header.
    #[must_use]
    pub fn with_header(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        self.headers.push((name.into(), value.into()));
        self
    }

    /// Sets a resource attribute.
    #[must_use]
    pub fn with_resource_attribute(mut self, key: impl Into<String>, value: impl Into<String>) -> Self {
        self.resource_attributes.insert(key.into(), value.into());
        self
    }

    /// Validates the settings individually and in combination. Errors never contain secrets.
    ///
    /// # Errors
    /// Returns all validation errors.
    pub fn validate(&self) -> Result<(), Errors<ConfigError>> {
        // Building the target checks every setting.
        self.target()?;
        Ok(())
    }

    /// Returns the OpenTelemetry resource attributes, which describe this process in every export request.
    pub(super) fn resource(&self) -> Resource {
        let attributes = self.resource_attributes.clone().into_iter().map(|(key, value)| KeyValue::new(key, value));
        Resource::builder_empty()
            .with_attribute(KeyValue::new("service.version", env!("CARGO_PKG_VERSION")))
            .with_attributes(attributes)
            .with_service_name(self.service_name.clone())
            .build()
    }

    /// Validates the settings, and returns where and how to send requests. It continues after an invalid setting, so
    /// that all errors are reported at once.
    pub(super) fn target(&self) -> Result<Target, Vec<ConfigError>> {
        let mut errors = Vec::new();

        let uri = match self.uri() {
            Ok(uri) => Some(uri),
            Err(problem) => {
                errors.push(ConfigError::new("endpoint", problem));
                None
            }
        };

        let mut authorization = None;
        if let Some(text) = &self.authorization {
            match parse_authorization(text) {
                Ok(value) => authorization = Some(value),
                Err(problem) => errors.push(ConfigError::new("authorization", problem)),
            }
        }

        let headers = match parse_headers(&self.headers) {
            Some(headers) => headers,
            None => {
                errors.push(ConfigError::new("headers", "must contain only valid HTTP header names and values"));
                HeaderMap::new()
            }
        };

        let is_exposed = uri.as_ref().is_some_and(|uri| !is_secure(uri));
        if is_exposed && self.authorization.is_some() {
            errors.push(ConfigError::new("authorization", EXPOSED));
        }
        if is_exposed && headers.contains_key(AUTHORIZATION) {
            errors.push(ConfigError::new("headers", format!("`authorization` {EXPOSED}")));
        }

        let Some(uri) = uri else { return Err(errors) };
        let roots = self.roots(&uri).unwrap_or_else(|error| {
            errors.push(ConfigError::new("ca_file", error.to_string()));
            None
        });

        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(Target { uri, roots, authorization, authorization_source: self.authorization_source.clone(), headers })
    }

    fn roots(&self, uri: &Uri) -> io::Result<Option<RootCertStore>> {
        // The connector needs a TLS configuration even for plain HTTP, where it needs no CA certificates.
        if uri.scheme_str() != Some("https") {
            return Ok(Some(RootCertStore::empty()));
        }

        let Some(file) = &self.ca_file else { return Ok(None) };
        outbox_tls::ca_certificates(file, &outbox_tls::read(file)?).map(Some)
    }

    fn uri(&self) -> Result<Uri, &'static str> {
        let uri = parse_endpoint(&self.endpoint)?;
        if self.exact_endpoint { Ok(uri) } else { with_traces_path(uri) }
    }
}

/// The validated URL and headers of export requests.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) uri: Uri,
    /// The CA certificates to trust, or `None` for the system's.
    pub(super) roots: Option<RootCertStore>,
    pub(super) authorization: Option<HeaderValue>,
    pub(super) authorization_source: Option<outbox_core::SecretSource>,
    pub(super) headers: HeaderMap,
}

fn parse_endpoint(endpoint: &str) -> Result<Uri, &'static str> {
    // These two checks use the raw text, because parsing hides both mistakes. The parser drops a fragment, and it reads
    // `https://user:1/x@host` as the host `user`, the port 1 and a path.
    if endpoint.contains('@') {
        return Err("must not contain credentials; use `authorization`");
    }
    if endpoint.contains(['?', '#']) {
        return Err("must not contain a query (`?`) or fragment (`#`)");
    }

    let uri: Uri = endpoint.parse().map_err(|_| NOT_A_URL)?;
    let authority = uri.authority().ok_or(NOT_A_URL)?;
    if authority.host().is_empty() {
        return Err(NOT_A_URL);
    }

    match uri.scheme_str() {
        Some("http" | "https") => {}
        Some(_) => return Err("must begin with `http://` or `https://`: OTLP over gRPC is not supported"),
        None => return Err(NOT_A_URL),
    }

    // The parser accepts a port that is not a number, as in `http://host:abc`.
    let has_port = authority.as_str() != authority.host();
    if has_port && authority.port_u16().is_none() {
        return Err(NOT_A_URL);
    }

    Ok(uri)
}

/// Appends [`PATH`], unless the URI already ends with it.
fn with_traces_path(uri: Uri) -> Result<Uri, &'static str> {
    let mut path = uri.path().trim_end_matches('/').to_owned();
    if !path.ends_with(PATH) {
        path.push_str(PATH);
    }

    let mut parts = uri.into_parts();
    parts.path_and_query = Some(path.parse().map_err(|_| NOT_A_URL)?);
    Uri::from_parts(parts).map_err(|_| NOT_A_URL)
}

/// Accepts only visible ASCII. Marks the value as sensitive, which hides it from `Debug`.
fn parse_authorization(text: &str) -> Result<HeaderValue, &'static str> {
    // `HeaderValue` rejects control characters, but would accept an empty value and bytes above ASCII.
    if text.is_empty() || !text.is_ascii() {
        return Err(NOT_A_HEADER_VALUE);
    }
    let mut value = HeaderValue::from_str(text).map_err(|_| NOT_A_HEADER_VALUE)?;

    value.set_sensitive(true);
    Ok(value)
}

/// Marks every value as sensitive, which hides it from `Debug`.
fn parse_headers(headers: &[(String, String)]) -> Option<HeaderMap> {
    let mut map = HeaderMap::new();
    for (name, value) in headers {
        let name = HeaderName::from_bytes(name.as_bytes()).ok()?;
        let mut value = HeaderValue::from_str(value).ok()?;
        value.set_sensitive(true);
        map.insert(name, value);
    }
    Some(map)
}

/// Whether traffic to the URI is encrypted or stays on loopback.
fn is_secure(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    uri.scheme_str() == Some("https")
        || host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Omits the credentials.
impl fmt::Debug for TracesConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TracesConfig").field("service_name", &self.service_name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invalid(config: &TracesConfig) -> Vec<String> {
        config.validate().err().into_iter().flatten().map(|error| error.field.into_owned()).collect()
    }

    #[test]
    fn endpoint_is_validated_and_v1_traces_is_appended_to_its_path() {
        let check = |endpoint: &str, address: &str| {
            let target = TracesConfig::new(endpoint).target().unwrap();
            assert_eq!(target.uri.to_string(), address, "{endpoint}");
        };
        check("http://127.0.0.1:4318", "http://127.0.0.1:4318/v1/traces");
        check("http://127.0.0.1:4318/", "http://127.0.0.1:4318/v1/traces");
        check("http://[::1]:4318", "http://[::1]:4318/v1/traces");
        check("https://traces.example.com/otlp", "https://traces.example.com/otlp/v1/traces");
        check("https://traces.example.com/otlp/v1/traces", "https://traces.example.com/otlp/v1/traces");
        let odd = [
            "",
            "/v1",
            "collector:4318",
            "grpc://collector",
            "http://",
            "http://a/?key=1",
            "http://a/#b",
            "http://a:b",
        ];
        let logins = ["http://u:p@collector", "https://u:p#q@collector", "https://u:1/q@collector"];
        for endpoint in odd.into_iter().chain(logins) {
            assert_eq!(invalid(&TracesConfig::new(endpoint)), ["endpoint"], "{endpoint}");
        }
    }

    #[test]
    fn endpoint_path_is_unchanged_when_exact_endpoint_is_set() {
        let config = TracesConfig { exact_endpoint: true, ..TracesConfig::new("https://traces.example.com/spans") };
        assert_eq!(config.target().unwrap().uri.to_string(), config.endpoint);
    }

    #[test]
    fn debug_output_hides_header_values() {
        let config = TracesConfig::new("https://traces.example.com").with_header("api-key", "s3cret");
        assert!(!format!("{config:?} {:?}", config.target().unwrap()).contains("s3cret"));
    }

    #[test]
    fn authorization_header_requires_an_https_or_loopback_endpoint_and_is_redacted() {
        let with = |endpoint: &str| TracesConfig::new(endpoint).with_authorization("Bearer geheim");
        for endpoint in ["http://127.0.0.1:4318", "http://localhost", "http://[::1]:4318", "https://example.com"] {
            assert_eq!(invalid(&with(endpoint)), Vec::<&str>::new(), "{endpoint}");
            assert!(!format!("{:?} {:?}", with(endpoint), with(endpoint).target()).contains("geheim"));
        }
        assert_eq!(invalid(&with("http://collector:4318")), ["authorization"]);
        let two_lines = TracesConfig::new("http://localhost").with_authorization("geheim\nx: y");
        assert!(!format!("{:?}", two_lines.validate()).contains("geheim"));
        assert_eq!(invalid(&two_lines), ["authorization"]);
    }

    #[test]
    fn ca_file_is_read_only_for_https() {
        let with = |endpoint: &str| TracesConfig::new(endpoint).with_ca_file("missing.pem");
        assert_eq!(invalid(&with("https://traces.example.com")), ["ca_file"]);
        assert_eq!(invalid(&with("http://traces.example.com")), Vec::<&str>::new());
    }

    #[test]
    fn later_resource_attribute_replaces_an_earlier_one() {
        let config = TracesConfig::new("http://localhost:4318").with_resource_attribute("team", "a");
        assert_eq!(config.with_resource_attribute("team", "b").resource_attributes["team"], "b");
    }
}
