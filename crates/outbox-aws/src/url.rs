//! Parses and redacts the URLs in a configuration.

/// The components of an HTTP or HTTPS URL that has no login, query or fragment.
#[derive(Debug)]
pub struct Url<'a> {
    /// `http` or `https`.
    pub scheme: &'a str,
    /// The host and port.
    pub authority: &'a str,
    /// The last segment of the path, which can be empty.
    pub last_segment: &'a str,
}

impl<'a> Url<'a> {
    /// Parses an `http://` or `https://` URL. Returns `None` if it has a login, a query, a fragment or whitespace.
    #[must_use]
    pub fn parse(url: &'a str) -> Option<Self> {
        let has_blank = url.contains(|c: char| c.is_whitespace() || c.is_control());
        // Reject `@` anywhere in the URL: if a password contains `/`, the `@` appears to be part of the path.
        if has_blank || url.contains(['@', '?', '#']) {
            return None;
        }

        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        if !matches!(scheme, "http" | "https") || authority.is_empty() {
            return None;
        }

        let last_segment = path.rsplit('/').next().unwrap_or_default();
        Some(Self { scheme, authority, last_segment })
    }
}

/// Redacts a URL for `Debug` output. A valid URL contains no password, but this one may not have been validated yet.
#[must_use]
pub fn shown(url: &str) -> &str {
    if url.contains('@') { "(not shown)" } else { url }
}
