//! Parses a list of server URLs into addresses and credentials. Performs no I/O.

use async_nats::ServerAddr;

use crate::auth::Credentials;

/// The error text for a malformed URL. It does not quote the URL, which may contain a password.
const EXPECTED: &str = "must look like nats://user:password@host:4222 or tls://host:4222, several separated by commas";
const SLASH_IN_LOGIN: &str = "has a `/` before its `@`; write `%2F` for a `/` in the user, password or token";
const STRAY_PERCENT: &str = "has a `%` that is not followed by two hexadecimal digits; write `%25` for a literal `%`";

/// The servers to connect to. Credentials are stripped from the addresses so that they cannot be logged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Servers {
    pub(crate) addresses: Vec<ServerAddr>,
    /// Whether the URLs use `tls://`. Schemes cannot be mixed.
    pub(crate) tls: bool,
}

impl Servers {
    /// Formats the hosts and ports for logs and error messages.
    pub(crate) fn describe(&self) -> String {
        self.hosts_and_ports().join(", ")
    }

    pub(crate) fn hosts_and_ports(&self) -> Vec<String> {
        self.addresses.iter().map(|address| format!("{}:{}", address.host(), address.port())).collect()
    }
}

/// Parses a comma-separated list of `nats://user:password@host:port` or `tls://…` URLs.
///
/// # Errors
/// Returns a description of the problem that does not contain the URL.
pub(crate) fn parse(urls: &str) -> Result<(Servers, Option<Credentials>), String> {
    let mut addresses = Vec::new();
    let mut schemes = Vec::new();
    let mut credentials = None;

    for url in urls.split(',').map(str::trim) {
        check_escaping(url)?;
        let scheme = scheme_of(url)?;
        let address = address_of(url)?;

        let found = credentials_of(&address)?;
        if credentials.is_none() {
            credentials = found;
        } else if found.is_some() && found != credentials {
            return Err("must name the same user and password for all servers".to_owned());
        }

        addresses.push(without_credentials(scheme, &address)?);
        schemes.push(scheme);
    }

    let tls = schemes.contains(&"tls");
    if tls && schemes.contains(&"nats") {
        return Err("must be tls:// for all servers or for none".to_owned());
    }
    Ok((Servers { addresses, tls }, credentials))
}

fn check_escaping(url: &str) -> Result<(), &'static str> {
    if !outbox_core::is_percent_encoded(url) {
        return Err(STRAY_PERCENT);
    }
    if outbox_core::unstable::has_slash_in_login(url) {
        return Err(SLASH_IN_LOGIN);
    }
    Ok(())
}

fn scheme_of(url: &str) -> Result<&str, &'static str> {
    match url.split_once("://") {
        Some((scheme @ ("nats" | "tls"), _)) => Ok(scheme),
        _ => Err(EXPECTED),
    }
}

/// Parses a URL that has a host, and no path, query or fragment.
fn address_of(url: &str) -> Result<ServerAddr, &'static str> {
    let address: ServerAddr = url.parse().map_err(|_| EXPECTED)?;

    let has_path = !matches!(address.clone().into_inner().path(), "" | "/");
    if address.host().is_empty() || has_path || url.contains(['?', '#']) {
        return Err(EXPECTED);
    }
    Ok(address)
}

fn without_credentials(scheme: &str, address: &ServerAddr) -> Result<ServerAddr, &'static str> {
    let host = address.host();
    let port = address.port();

    let is_ipv6 = host.contains(':');
    let url = if is_ipv6 { format!("{scheme}://[{host}]:{port}") } else { format!("{scheme}://{host}:{port}") };
    url.parse().map_err(|_| EXPECTED)
}

fn credentials_of(address: &ServerAddr) -> Result<Option<Credentials>, &'static str> {
    match (address.username(), address.password()) {
        (None, None) => Ok(None),
        (None, Some(_)) => Err("has a password without a user"),
        // Like the NATS tools, treat a user without a password as a token.
        (Some(token), None) => Ok(Some(Credentials::Token(decode_login(token)?))),
        (Some(user), Some(password)) => {
            Ok(Some(Credentials::Password { user: decode_login(user)?, password: decode_login(password)? }))
        }
    }
}

fn decode_login(text: &str) -> Result<String, &'static str> {
    percent_decoded(text).ok_or("user and password must be UTF-8, percent-encoded")
}

fn percent_decoded(text: &str) -> Option<String> {
    String::from_utf8(outbox_core::wire::percent_decode(text.as_bytes())).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_stripped_from_addresses() {
        let check = |urls: &str, hosts: &str, tls: bool, credentials: Option<Credentials>| {
            let (servers, found) = parse(urls).unwrap();
            assert_eq!((servers.describe().as_str(), servers.tls, found), (hosts, tls, credentials), "{urls}");
            let bare = servers.addresses.iter().all(|address| !address.has_user_pass() && address.password().is_none());
            assert!(bare, "{servers:?}");
        };
        let password = |user: &str, password: &str| {
            Some(Credentials::Password { user: user.to_owned(), password: password.to_owned() })
        };
        check("nats://localhost", "localhost:4222", false, None);
        check("tls://a:4333", "a:4333", true, None);
        check("nats://u:p@a:1, nats://b:2", "a:1, b:2", false, password("u", "p"));
        check("nats://u:p@a:1,nats://u:p@b:2", "a:1, b:2", false, password("u", "p"));
        check("nats://u%40x:p%25%3Aq@[::1]:4222", "::1:4222", false, password("u@x", "p%:q"));
        check("nats://s3cr3t@a/", "a:4222", false, Some(Credentials::Token("s3cr3t".to_owned())));
    }

    #[test]
    fn invalid_url_is_rejected_without_quoting_it() {
        let check = |urls: &str, problem: &str| assert_eq!(parse(urls).unwrap_err(), problem, "{urls}");
        for urls in ["", "localhost:4222", "http://a", "ws://a", "nats://", "nats://a/x", "nats://a?b=c", "nats://a,"] {
            check(urls, EXPECTED);
        }
        check("nats://a,tls://b", "must be tls:// for all servers or for none");
        check("nats://u:p@a,nats://u:q@b", "must name the same user and password for all servers");
        for urls in ["nats://u:p/q@a", "nats://u:12/q@a", "nats://a,nats://to/ken@b"] {
            check(urls, SLASH_IN_LOGIN);
        }
        check("nats://:p@a", "has a password without a user");
        check("nats://u:%ff@a", "user and password must be UTF-8, percent-encoded");
    }

    #[test]
    fn only_complete_percent_escapes_are_decoded() {
        let check = |text: &str, plain: Option<&str>| assert_eq!(percent_decoded(text).as_deref(), plain);
        check("a%2Fb%20", Some("a/b "));
        check("100%", Some("100%"));
        check("%4", Some("%4"));
        check("%zz%", Some("%zz%"));
        check("%C3%BC", Some("ü"));
        check("%C3", None);
    }
}
