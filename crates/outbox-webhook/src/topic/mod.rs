//! The endpoint's URL template, and the topics derived from it. The host is fixed; the path may contain event fields.
//!
//! Some services put a secret in the path or query, so the URL is never shown. Logs and errors use a masked form,
//! which has `*` for each literal path segment and no query. The masked URL of an event is its topic. For example:
//!
//! ```text
//! template  https://example.com/hooks/s3cret/{aggregate_type}?key=k
//! request   https://example.com/hooks/s3cret/order?key=k
//! topic     https://example.com/*/*/order
//! ```

mod placeholder;

use std::net::IpAddr;

use hyper::Uri;
use hyper::http::uri::{Authority, PathAndQuery, Scheme};
use outbox_core::{Envelope, is_percent_encoded};
use sha2::{Digest as _, Sha256};
use tokio_rustls::rustls::pki_types::ServerName;

use self::placeholder::Placeholder;

/// The maximum length of the path and query. RFC 9110, section 4.1, recommends that recipients support at least 8000
/// octets; longer URLs are not portable.
const MAX_PATH_BYTES: usize = 8000;

const INVALID_SHAPE: &str = "must look like https://host/path";
const HAS_LOGIN: &str = "must not contain a user or password; set `authorization`";
const INVALID_PATH: &str = "its path is not valid in a URL";

/// A parsed URL whose path may hold placeholders.
#[derive(Clone)]
pub(crate) struct Endpoint {
    scheme: Scheme,
    authority: Authority,
    path: Vec<Part>,
    query: String,
    /// The URL of every event, if the path has no placeholders.
    static_uri: Option<Uri>,
}

impl Endpoint {
    /// Parses a URL template. Errors never quote the URL, whose path and query may be secret.
    pub(crate) fn parse(url: &str) -> Result<Self, String> {
        let (scheme, rest) = url.split_once("://").ok_or(INVALID_SHAPE)?;
        let scheme = match scheme {
            "https" => Scheme::HTTPS,
            "http" => Scheme::HTTP,
            _ => return Err("must be https:// or http://".to_owned()),
        };

        let authority_end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
        let (authority, rest) = rest.split_at(authority_end);
        let authority = parse_authority(authority)?;
        if !has_valid_port(&authority) {
            // In `https://user:pass/word@host`, the authority seems to be `user:pass`, with `pass` as its port.
            let problem = if rest.contains('@') { HAS_LOGIN } else { "must have a port of 1 to 65535, or none" };
            return Err(problem.to_owned());
        }

        if rest.contains('#') {
            return Err("must not have a fragment (`#`): it is never sent".to_owned());
        }
        let (path, query) = rest.split_once('?').unwrap_or((rest, ""));
        if query.contains(['{', '}']) {
            return Err("must not have placeholders in its query: they are allowed in the path only".to_owned());
        }
        let path = parse_path(if path.is_empty() { "/" } else { path })?;

        let mut endpoint = Self { scheme, authority, path, query: query.to_owned(), static_uri: None };
        endpoint.check_path_and_query()?;
        endpoint.static_uri = endpoint.uri_with(|_| Err(String::new())).ok();
        Ok(endpoint)
    }

    fn check_path_and_query(&self) -> Result<(), String> {
        if !self.literals().all(is_encoded) || !is_encoded(&self.query) {
            return Err("has a character that must be percent-encoded".to_owned());
        }

        // Check the path as it is written, with its placeholders unexpanded. `uri` checks it again for each event.
        let template = self.path_and_query(|placeholder| Ok(placeholder.as_str().to_owned()))?;
        if template.len() > MAX_PATH_BYTES {
            return Err(format!("must have at most {MAX_PATH_BYTES} bytes after the host, got {}", template.len()));
        }
        if has_dot_segment(&template) {
            return Err("must not have `.` or `..` as a segment of its path".to_owned());
        }
        Ok(())
    }

    /// Whether the connection is encrypted.
    pub(crate) fn is_https(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }

    /// Returns the host in the form that a resolver expects, without the brackets of an IPv6 address.
    pub(crate) fn host(&self) -> &str {
        bare_host(&self.authority)
    }

    /// Returns the host as an IP address if it is an IP literal.
    pub(crate) fn address(&self) -> Option<IpAddr> {
        self.host().parse().ok()
    }

    pub(crate) fn port(&self) -> u16 {
        self.authority.port_u16().unwrap_or(if self.is_https() { 443 } else { 80 })
    }

    /// Returns the host and any port as the URL has them, which is the value of a `Host` header.
    pub(crate) fn authority(&self) -> &str {
        self.authority.as_str()
    }

    /// Returns the scheme, host and port, which are safe to log.
    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.authority)
    }

    /// Identifies the endpoint by its origin and a hash of its path, which is too short to reveal a secret in the path.
    /// The query is left out, because it often holds a token that is rotated.
    pub(crate) fn identity(&self) -> String {
        let path = self.literals().collect::<Vec<_>>().join("{}");
        let hash = Sha256::digest(path);
        let short = hash.iter().take(3).fold(0_u32, |short, byte| (short << 8) | u32::from(*byte));
        format!("{} path #{short:06x}", self.origin())
    }

    /// Returns the literal path segments and query components, which may be secret and must be redacted from errors.
    pub(crate) fn secrets(&self) -> Vec<String> {
        let segments = self.literals().flat_map(|text| text.split('/'));
        let query_components = self.query.split(['&', '=']);
        segments.chain(query_components).map(str::to_owned).collect()
    }

    /// Whether every event goes to the same URL.
    pub(crate) fn is_static(&self) -> bool {
        self.path.iter().all(|part| matches!(part, Part::Literal(_)))
    }

    /// Renders the URL for an event.
    ///
    /// # Errors
    /// Fails if a placeholder cannot be rendered, or if the path is too long, invalid or contains a dot segment.
    pub(crate) fn uri(&self, event: &Envelope) -> Result<Uri, String> {
        match &self.static_uri {
            Some(uri) => Ok(uri.clone()),
            None => self.uri_with(|placeholder| placeholder.render_percent_encoded(event)),
        }
    }

    /// Returns the URL, with each placeholder replaced by `expand`.
    fn uri_with(&self, expand: impl Fn(&Placeholder) -> Result<String, String>) -> Result<Uri, String> {
        let path_and_query = self.path_and_query(expand)?;

        if path_and_query.len() > MAX_PATH_BYTES {
            return Err(format!("its path has {} bytes, {MAX_PATH_BYTES} are allowed", path_and_query.len()));
        }
        if has_dot_segment(&path_and_query) {
            return Err("the path would contain a `.` or `..` segment, which allows path traversal".to_owned());
        }

        let path_and_query: PathAndQuery = path_and_query.parse().map_err(|_| INVALID_PATH)?;
        Uri::builder()
            .scheme(self.scheme.clone())
            .authority(self.authority.clone())
            .path_and_query(path_and_query)
            .build()
            .map_err(|_| INVALID_PATH.to_owned())
    }

    /// Returns the event's topic, which is the unit that the relay pauses after a URL-specific error. It is the URL
    /// with each literal part of the path replaced by `*`, because some services put a secret there. Events have the
    /// same topic exactly when they have the same URL. A placeholder that cannot be rendered becomes `*` too; such an
    /// event has no URL, and is rejected.
    pub(crate) fn topic(&self, event: &Envelope) -> String {
        self.masked_with(|placeholder| placeholder.render_percent_encoded(event).unwrap_or_else(|_| "*".to_owned()))
    }

    /// Returns the URL template with literal path parts masked and placeholders unexpanded.
    pub(crate) fn masked_template(&self) -> String {
        self.masked_with(|placeholder| placeholder.as_str().to_owned())
    }

    /// Returns the origin and the masked path, with each placeholder replaced by `expand`.
    fn masked_with(&self, expand: impl Fn(&Placeholder) -> String) -> String {
        let mut shown = self.origin();
        for part in &self.path {
            match part {
                Part::Literal(text) => push_masked(&mut shown, text),
                Part::Placeholder(placeholder) => shown.push_str(&expand(placeholder)),
            }
        }
        shown
    }

    /// Returns the path and query, with each placeholder replaced by `expand`.
    fn path_and_query(&self, expand: impl Fn(&Placeholder) -> Result<String, String>) -> Result<String, String> {
        let mut expanded = String::new();
        for part in &self.path {
            match part {
                Part::Literal(text) => expanded.push_str(text),
                Part::Placeholder(placeholder) => expanded.push_str(&expand(placeholder)?),
            }
        }

        if !self.query.is_empty() {
            expanded.push('?');
            expanded.push_str(&self.query);
        }
        Ok(expanded)
    }

    /// Returns the literal parts of the path.
    fn literals(&self) -> impl Iterator<Item = &str> {
        self.path.iter().filter_map(|part| match part {
            Part::Literal(text) => Some(text.as_str()),
            Part::Placeholder(_) => None,
        })
    }
}

/// A piece of the path.
#[derive(Clone)]
enum Part {
    Literal(String),
    Placeholder(Placeholder),
}

/// Parses `host[:port]` and validates the host.
fn parse_authority(text: &str) -> Result<Authority, &'static str> {
    if text.contains(['{', '}']) {
        return Err("must name one host: placeholders are allowed in the path only");
    }
    if text.contains('@') {
        return Err(HAS_LOGIN);
    }

    let authority = text.parse::<Authority>().map_err(|_| INVALID_SHAPE)?;
    if ServerName::try_from(bare_host(&authority)).is_err() {
        return Err("must name a host or its address");
    }
    Ok(authority)
}

/// Returns the host without the brackets of an IPv6 address.
fn bare_host(authority: &Authority) -> &str {
    let host = authority.host();
    host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host)
}

/// Whether the port is absent or 1 to 65535.
fn has_valid_port(authority: &Authority) -> bool {
    // The authority parser accepts any text as a port and reports a non-numeric port as absent.
    let after_host = authority.as_str().strip_prefix(authority.host()).unwrap_or_default();
    after_host.is_empty() || authority.port_u16().is_some_and(|port| port != 0)
}

/// Splits a path into literal text and placeholders.
fn parse_path(path: &str) -> Result<Vec<Part>, String> {
    let mut parts = Vec::new();
    let mut rest = path;

    while !rest.is_empty() {
        if rest.starts_with('{') {
            let closing = rest.find('}').ok_or("has a `{` without `}` in its path")?;
            let (text, after) = rest.split_at(closing + 1);
            parts.push(Part::Placeholder(Placeholder::parse(text, MAX_PATH_BYTES)?));
            rest = after;
        } else {
            let (literal, after) = rest.split_at(rest.find('{').unwrap_or(rest.len()));
            parts.push(Part::Literal(literal.to_owned()));
            rest = after;
        }
    }

    Ok(parts)
}

/// Appends literal path text with each segment replaced by `*`.
fn push_masked(shown: &mut String, text: &str) {
    for (index, segment) in text.split('/').enumerate() {
        if index > 0 {
            shown.push('/');
        }
        if !segment.is_empty() {
            shown.push('*');
        }
    }
}

/// Whether literal URL text contains only characters and escapes that RFC 3986 allows in a path or query.
fn is_encoded(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "%-._~!$&'()*+,;=:@/?".contains(c);
    is_percent_encoded(text) && text.chars().all(is_allowed)
}

/// Whether the path contains a `.` or `..` segment, including percent-encoded forms.
fn has_dot_segment(path: &str) -> bool {
    let path = path.split('?').next().unwrap_or(path);
    path.split('/').any(|segment| {
        let plain = segment.replace("%2e", ".").replace("%2E", ".");
        plain == "." || plain == ".."
    })
}

#[cfg(test)]
mod tests;
