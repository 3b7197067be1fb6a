//! Console sessions and protection against cross-site request forgery (CSRF). Pure.
//!
//! A user signs in with one of the API's tokens, and gets a cookie that is signed with that token. The server stores
//! nothing. The cookie does not reveal the token, works on every relay that has the token, and stops working when the
//! token is rotated. The user's role is that of the token whose signature matches.
//!
//! The cookie's value is `EXPIRY.NAME.SIGNATURE`. The expiry is a Unix time, and the user's name is in base64. The
//! signature is the HMAC of these two claims, in base64.

use std::time::{Duration, SystemTime};

use axum::http::header::{COOKIE, HOST, ORIGIN};
use axum::http::{HeaderMap, StatusCode};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD as BASE64;
use hmac::Mac as _;

use crate::admin::token::Token;
use crate::http::api::{Access, ApiError, Role};

const LIFETIME: Duration = Duration::from_secs(12 * 3_600);
const COOKIE_NAME: &str = "outbox_session";

/// The session cookie's attributes. `Path` is omitted, so the browser limits the cookie to the directory of the sign-in
/// form, wherever the console is mounted.
const ATTRIBUTES: &str = "HttpOnly; SameSite=Lax";

const OTHER_ORIGIN: &str =
    "Origin: the form did not come from this console; a reverse proxy must preserve the Host header";

/// The sender of an authorized request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct User {
    pub(super) role: Role,
    /// The name given at sign-in or by the application.
    pub(super) name: Option<String>,
    /// Whether the user signed in here, and can therefore sign out.
    pub(super) has_session: bool,
}

impl User {
    pub(super) fn can_write(&self) -> bool {
        self.role == Role::Operator
    }

    /// The name for the audit log.
    pub(super) fn actor(&self) -> String {
        self.name.clone().unwrap_or_else(|| "console".to_owned())
    }
}

/// Identifies the sender by a valid session cookie, or else by a bearer token.
pub(super) fn authenticate(access: &Access<'_>, headers: &HeaderMap, now: SystemTime) -> Result<User, ApiError> {
    if let Some(user) = session_cookies(headers).find_map(|session| verify(access, session, now)) {
        return Ok(user);
    }

    let role = access.check(headers)?;
    Ok(User { role, name: None, has_session: false })
}

/// Returns the `Set-Cookie` value of a new session, or `None` if `offered` is not a configured token.
pub(super) fn new_cookie(
    access: &Access<'_>,
    headers: &HeaderMap,
    offered: &str,
    name: &str,
    now: SystemTime,
) -> Option<String> {
    let (_, token) = access.find_token(|token| token.is(offered.as_bytes()))?;

    let claims = format!("{}.{}", unix_seconds(now + LIFETIME), BASE64.encode(name));
    let signature = BASE64.encode(token.sign(&claims)?.finalize().into_bytes());
    Some(format!("{}={claims}.{signature}; {ATTRIBUTES}", cookie_name(headers)))
}

/// The `Set-Cookie` value that removes the session from the browser.
pub(super) fn expired_cookie(headers: &HeaderMap) -> String {
    format!("{}=; {ATTRIBUTES}; Max-Age=0", cookie_name(headers))
}

/// A browser shares cookies among the ports of a host. The name has the request's port, so that one console's session
/// does not replace another's.
fn cookie_name(headers: &HeaderMap) -> String {
    let host = headers.get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    match host.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok()) {
        Some(port) => format!("{COOKIE_NAME}_{port}"),
        None => COOKIE_NAME.to_owned(),
    }
}

/// Rejects a form that another origin submitted.
pub(super) fn require_same_origin(headers: &HeaderMap) -> Result<(), ApiError> {
    if is_same_origin(headers) { Ok(()) } else { Err(ApiError::new(StatusCode::FORBIDDEN, OTHER_ORIGIN)) }
}

/// Whether a page of this console sent the request.
///
/// `Sec-Fetch-Site` says so directly, but browsers send it only over HTTPS and to localhost. Otherwise this compares
/// `Host` with `Origin`, which browsers send with every POST.
fn is_same_origin(headers: &HeaderMap) -> bool {
    if let Some(site) = headers.get("sec-fetch-site") {
        return site == "same-origin";
    }

    let Some(origin) = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok()) else { return false };
    let Some((_scheme, origin_host)) = origin.split_once("://") else { return false };
    headers.get(HOST).is_some_and(|host| host == origin_host)
}

/// Returns the values of a request's session cookies.
fn session_cookies(headers: &HeaderMap) -> impl Iterator<Item = &str> {
    let prefix = format!("{}=", cookie_name(headers));
    headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|header| header.as_bytes().split(|byte| *byte == b';'))
        .filter_map(|cookie| str::from_utf8(cookie).ok())
        .filter_map(move |cookie| cookie.trim().strip_prefix(prefix.as_str()))
}

/// Returns the user of a session that a current token has signed and that has not expired.
fn verify(access: &Access<'_>, session: &str, now: SystemTime) -> Option<User> {
    let (claims, signature) = session.rsplit_once('.')?;
    let signature = BASE64.decode(signature).ok()?;
    let (role, _) = access.find_token(|token| has_signed(token, claims, &signature))?;

    let (expiry, name) = claims.split_once('.')?;
    let expiry: u64 = expiry.parse().ok()?;
    if unix_seconds(now) >= expiry {
        return None;
    }

    let name = String::from_utf8(BASE64.decode(name).ok()?).ok()?;
    Some(User { role, name: Some(name), has_session: true })
}

fn has_signed(token: &Token, claims: &str, signature: &[u8]) -> bool {
    token.sign(claims).is_some_and(|expected| expected.verify_slice(signature).is_ok())
}

fn unix_seconds(time: SystemTime) -> u64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
        pairs.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect()
    }

    #[test]
    fn session_keeps_its_role_until_it_expires_or_the_token_changes() {
        let secrets = ["operator-0123456789", "reader-0123456789", "rotated-0123456789"];
        let [operator, reader, rotated] = secrets.map(|text| Token::new(text.to_owned()).unwrap());
        let access = Access { token: Some(&operator), read_token: Some(&reader) };
        let now = SystemTime::now();
        let user =
            |access: &Access<'_>, cookie: &str, now| authenticate(access, &headers(&[("cookie", cookie)]), now).ok();
        assert_eq!(new_cookie(&access, &HeaderMap::new(), secrets[2], "Zoë", now), None);
        for (secret, role) in secrets.into_iter().zip([Role::Operator, Role::Reader]) {
            let cookie = new_cookie(&access, &HeaderMap::new(), secret, "Zoë", now).unwrap();
            assert!(!cookie.contains(secret));
            assert_eq!(
                user(&access, &cookie, now),
                Some(User { role, name: Some("Zoë".to_owned()), has_session: true })
            );
            assert_eq!(user(&access, &cookie, now + LIFETIME), None);
            assert_eq!(user(&access, &cookie.replacen('=', "=9", 1), now), None);
            assert_eq!(user(&Access { token: Some(&rotated), read_token: None }, &cookie, now), None);
        }
    }

    #[test]
    fn consoles_on_two_ports_of_a_host_keep_their_own_sessions() {
        let token = Token::new("operator-0123456789".to_owned()).unwrap();
        let access = Access { token: Some(&token), read_token: None };
        let now = SystemTime::now();
        let sessions = [("localhost:9464", "ada"), ("localhost:9465", "bob")];

        let cookies = sessions.map(|(host, name)| {
            new_cookie(&access, &headers(&[("host", host)]), "operator-0123456789", name, now).unwrap()
        });
        let sent = cookies.join("; ");

        for (host, name) in sessions {
            let user = authenticate(&access, &headers(&[("host", host), ("cookie", &sent)]), now).unwrap();
            assert_eq!(user.name.as_deref(), Some(name));
        }
    }

    #[test]
    fn form_submissions_are_accepted_only_from_the_same_origin() {
        for (name, value, accepted) in [
            ("origin", "http://localhost:9464", true),
            ("origin", "http://localhost:3000", false),
            ("origin", "null", false),
            ("sec-fetch-site", "same-origin", true),
            ("sec-fetch-site", "same-site", false),
            ("accept", "*/*", false),
        ] {
            let result = require_same_origin(&headers(&[("host", "localhost:9464"), (name, value)]));
            assert_eq!(result.is_ok(), accepted, "{name}: {value}");
        }
    }
}
