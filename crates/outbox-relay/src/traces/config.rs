//! Where spans go, checked before anything is sent.

use std::fmt;
use std::net::IpAddr;

use hyper::Uri;
use hyper::header::HeaderValue;

use crate::{ConfigError, Errors};

/// Where OTLP over HTTP takes spans, below the endpoint.
const PATH: &str = "/v1/traces";

/// Trace export settings.
#[derive(Clone)]
#[non_exhaustive]
pub struct TracesConfig {
    /// The collector, such as `http://127.0.0.1:4318`. `/v1/traces` is appended if absent.
    pub endpoint: String,
    /// Header `authorization` of each request, such as `Bearer …`. Refused over plain HTTP to a remote host. Default:
    /// none.
    pub authorization: Option<String>,
    /// Supplies a rotated value of `authorization` for each request. Used only if `authorization` is set. Default `None`.
    pub authorization_source: Option<outbox_core::SecretSource>,
    /// The attribute `service.name` of all spans. Default `outbox-relay`.
    pub service_name: String,
}

/// What a request needs.
#[derive(Debug)]
pub(super) struct Target {
    pub(super) uri: Uri,
    pub(super) authorization: Option<HeaderValue>,
}

impl TracesConfig {
    /// Creates a configuration without authentication.
    pub fn new(endpoint: impl Into<String>) -> Self {
        Self {
            endpoint: endpoint.into(),
            authorization: None,
            authorization_source: None,
            service_name: env!("CARGO_PKG_NAME").to_owned(),
        }
    }

    /// Adds the header `authorization`.
    #[must_use]
    pub fn with_authorization(mut self, value: impl Into<String>) -> Self {
        self.authorization = Some(value.into());
        self
    }

    /// Sets `service.name`.
    #[must_use]
    pub fn with_service_name(mut self, name: impl Into<String>) -> Self {
        self.service_name = name.into();
        self
    }

    /// Validates the settings individually and in combination. Errors never contain secrets.
    ///
    /// # Errors
    /// Returns all validation errors.
    pub fn validate(&self) -> Result<(), Errors<ConfigError>> {
        self.target()?;
        Ok(())
    }

    pub(super) fn target(&self) -> Result<Target, Vec<ConfigError>> {
        let mut errors = Vec::new();
        let mut wrong = |field, problem: &str| errors.push(ConfigError::new(field, problem));
        let uri = address(&self.endpoint).map_err(|problem| wrong("endpoint", problem)).ok();
        let authorization = self.authorization.as_deref().and_then(|text| {
            let value = HeaderValue::from_str(text).ok().filter(|value| !value.is_empty() && value.to_str().is_ok());
            match value {
                Some(mut value) => {
                    value.set_sensitive(true);
                    Some(value)
                }
                None => {
                    wrong("authorization", "must be visible ASCII characters, on one line");
                    None
                }
            }
        });
        if self.authorization.is_some() && uri.as_ref().is_some_and(|uri| !is_private(uri)) {
            wrong("authorization", "would be sent unencrypted to a remote host; use an endpoint with `https://`");
        }
        match uri {
            Some(uri) if errors.is_empty() => Ok(Target { uri, authorization }),
            _ => Err(errors),
        }
    }
}

fn address(endpoint: &str) -> Result<Uri, &'static str> {
    const SHAPE: &str = "must be a URL such as `http://127.0.0.1:4318`";
    // Of the whole text: the parser drops what follows a `#`, and takes a login with `/` or `#` in it for a host and a path.
    if endpoint.contains('@') {
        return Err("must not contain credentials; use `authorization`");
    }
    if endpoint.contains(['?', '#']) {
        return Err("must not contain a query (`?`) or fragment (`#`)");
    }
    let uri: Uri = endpoint.parse().map_err(|_| SHAPE)?;
    let authority = uri.authority().filter(|authority| !authority.host().is_empty()).ok_or(SHAPE)?;
    match uri.scheme_str() {
        Some("http" | "https") => {}
        Some(_) => return Err("must begin with `http://` or `https://`: OTLP over gRPC is not supported"),
        None => return Err(SHAPE),
    }
    // It takes anything for a port, too.
    if authority.as_str() != authority.host() && authority.port_u16().is_none() {
        return Err(SHAPE);
    }
    let path = uri.path().trim_end_matches('/');
    let path = if path.ends_with(PATH) { path.to_owned() } else { format!("{path}{PATH}") };
    let mut parts = uri.into_parts();
    parts.path_and_query = Some(path.parse().map_err(|_| SHAPE)?);
    Uri::from_parts(parts).map_err(|_| SHAPE)
}

/// Whether nobody else can read what goes there.
fn is_private(uri: &Uri) -> bool {
    let host = uri.host().unwrap_or_default().trim_matches(['[', ']']);
    uri.scheme_str() == Some("https")
        || host == "localhost"
        || host.parse::<IpAddr>().is_ok_and(|address| address.is_loopback())
}

/// Without the login.
impl fmt::Debug for TracesConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TracesConfig").field("service_name", &self.service_name).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn wrong(config: &TracesConfig) -> Vec<String> {
        config.validate().err().into_iter().flatten().map(|error| error.field.into_owned()).collect()
    }

    #[test]
    fn an_endpoint_is_a_base_or_the_whole_address() {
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
            assert_eq!(wrong(&TracesConfig::new(endpoint)), ["endpoint"], "{endpoint}");
        }
    }

    #[test]
    fn a_login_goes_only_where_nobody_else_reads_it_and_never_shows() {
        let with = |endpoint: &str| TracesConfig::new(endpoint).with_authorization("Bearer geheim");
        for endpoint in ["http://127.0.0.1:4318", "http://localhost", "http://[::1]:4318", "https://example.com"] {
            assert_eq!(wrong(&with(endpoint)), Vec::<&str>::new(), "{endpoint}");
            assert!(!format!("{:?} {:?}", with(endpoint), with(endpoint).target()).contains("geheim"));
        }
        assert_eq!(wrong(&with("http://collector:4318")), ["authorization"]);
        let two_lines = TracesConfig::new("http://localhost").with_authorization("geheim\nx: y");
        assert!(!format!("{:?}", two_lines.validate()).contains("geheim"));
        assert_eq!(wrong(&two_lines), ["authorization"]);
    }
}
