//! Secrets that change at run time, and their removal from error messages.

use std::cmp::Reverse;
use std::fmt;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use crate::wire::percent_decode;

/// Secrets shorter than this are redacted only as whole words, because they also occur inside ordinary words.
const MIN_SUBSTRING_BYTES: usize = 8;

/// Supplies the current value of a secret that can be rotated while the process runs.
#[derive(Clone)]
pub struct SecretSource(Arc<AssertUnwindSafe<Supplier>>);

type Supplier = Box<dyn Fn() -> String + Send + Sync>;

impl SecretSource {
    /// Wraps a function. It is called from async code, so it must return quickly: read a local file or a cached value.
    pub fn new(current: impl Fn() -> String + Send + Sync + 'static) -> Self {
        Self(Arc::new(AssertUnwindSafe(Box::new(current))))
    }

    /// Returns the current value.
    #[must_use]
    pub fn current(&self) -> String {
        (self.0.0)()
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
        let authorities = urls.split("://").skip(1).filter_map(|url| url.split(['/', '?']).next());
        for (userinfo, _) in authorities.filter_map(|authority| authority.rsplit_once('@')) {
            let secret = userinfo.split_once(':').map_or(userinfo, |(_, password)| password);
            self.add(secret);
            self.add(&String::from_utf8_lossy(&percent_decode(secret.as_bytes())));
        }
    }

    /// Returns the text without the registered secrets.
    #[must_use]
    pub fn redact(&self, text: &str) -> String {
        self.secrets.iter().fold(text.to_owned(), |text, secret| {
            let (mut redacted, mut copied) = (String::new(), 0);
            for (start, _) in text.match_indices(secret) {
                let end = start + secret.len();
                let in_word =
                    text[..start].ends_with(char::is_alphanumeric) || text[end..].starts_with(char::is_alphanumeric);
                if !in_word || secret.len() >= MIN_SUBSTRING_BYTES {
                    redacted.extend([&text[copied..start], "***"]);
                    copied = end;
                }
            }
            redacted + &text[copied..]
        })
    }
}

impl fmt::Debug for Redactor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Redactor").finish_non_exhaustive()
    }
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
