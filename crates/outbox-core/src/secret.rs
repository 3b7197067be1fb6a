//! Secrets that change at run time, and their removal from error messages.

use std::cmp::Reverse;
use std::fmt;
use std::sync::Arc;

use crate::wire::percent_decode;

/// Secrets shorter than this are redacted only as whole words, because they also occur inside ordinary words.
const MIN_SUBSTRING_BYTES: usize = 8;

/// Supplies the current value of a secret that can be rotated while the process runs.
#[derive(Clone)]
pub struct SecretSource(Arc<Supplier>);

type Supplier = dyn Fn() -> String + Send + Sync;

impl SecretSource {
    /// Wraps a function. It is called from async code, so it must return quickly: read a local file or a cached value.
    pub fn new(current: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self(Arc::new(current))
    }

    /// Returns the current value.
    #[must_use]
    pub fn current(&self) -> String {
        (self.0)()
    }
}

/// Two sources are equal only if one is a clone of the other.
impl PartialEq for SecretSource {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SecretSource {}

impl fmt::Debug for SecretSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretSource").finish_non_exhaustive()
    }
}

/// Replaces known secrets with `***` in text that a server or a client library produced.
#[derive(Clone, Default)]
pub struct Redactor {
    /// The secrets, longest first, so that a secret containing another is removed whole.
    secrets: Vec<String>,
}

impl Redactor {
    /// Registers a secret.
    pub fn add(&mut self, secret: &str) {
        if !secret.is_empty() {
            self.secrets.push(secret.to_owned());
            self.secrets.sort_by_key(|secret| Reverse(secret.len()));
        }
    }

    /// Registers the password of each URL in a list, both as written and percent-decoded. If a URL has a user name but
    /// no password, the user name is registered instead, because it may be an access token.
    pub fn add_urls(&mut self, urls: &str) {
        for after_scheme in urls.split("://").skip(1) {
            let Some(secret) = url_secret(after_scheme) else { continue };
            self.add(secret);
            self.add(&String::from_utf8_lossy(&percent_decode(secret.as_bytes())));
        }
    }

    /// Returns the text without the registered secrets.
    #[must_use]
    pub fn redact(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for secret in &self.secrets {
            text = redact_secret(&text, secret);
        }
        text
    }
}

impl fmt::Debug for Redactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redactor").finish_non_exhaustive()
    }
}

/// Returns the password of a URL that lacks its scheme, or the user name if there is no password.
fn url_secret(after_scheme: &str) -> Option<&str> {
    let authority = after_scheme.split(['/', '?']).next()?;
    let (userinfo, _host) = authority.rsplit_once('@')?;

    match userinfo.split_once(':') {
        Some((_user, password)) => Some(password),
        None => Some(userinfo),
    }
}

fn redact_secret(text: &str, secret: &str) -> String {
    let mut redacted = String::new();
    let mut copied_until = 0;

    for (start, _) in text.match_indices(secret) {
        let end = start + secret.len();
        let is_inside_word =
            text[..start].ends_with(char::is_alphanumeric) || text[end..].starts_with(char::is_alphanumeric);
        if is_inside_word && secret.len() < MIN_SUBSTRING_BYTES {
            continue;
        }

        redacted.push_str(&text[copied_until..start]);
        redacted.push_str("***");
        copied_until = end;
    }

    redacted.push_str(&text[copied_until..]);
    redacted
}

#[cfg(test)]
mod tests {
    use super::Redactor;

    #[test]
    fn redacts_every_password_and_keeps_ordinary_words() {
        let mut redactor = Redactor::default();
        redactor.add_urls("amqp://u:use@a/%2f,amqp://u:use%40s3cret@b,nats://t0ken@c");
        let text = "user refused: 'use', xuse@s3cret, use%40s3cret, t0ken";
        assert_eq!(redactor.redact(text), "user refused: '***', x***, ***, ***");
    }
}
