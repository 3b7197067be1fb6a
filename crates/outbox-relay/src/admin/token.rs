//! The bearer token of the admin API.

use std::fmt;

use outbox_core::SecretSource;
use ring::hmac;
use subtle::ConstantTimeEq as _;

/// The minimum token length, which rejects tokens that are easy to guess.
const MIN_BYTES: usize = 16;

/// The maximum token length, because servers and proxies limit the length of headers.
const MAX_BYTES: usize = 512;

/// A secret with a redacting `Debug`.
#[derive(Clone)]
pub(crate) struct Token {
    text: String,
    source: Option<SecretSource>,
}

impl Token {
    /// Validates the token. The error never quotes it.
    pub(crate) fn new(text: String) -> Result<Self, String> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must be visible ASCII characters without spaces, on one line".to_owned());
        }
        if !(MIN_BYTES..=MAX_BYTES).contains(&text.len()) {
            return Err(format!("must have {MIN_BYTES} to {MAX_BYTES} characters, got {}", text.len()));
        }
        Ok(Self { text, source: None })
    }

    /// Reads the token from `source` on each use, so that it can be rotated. While the source supplies an invalid
    /// token, none is accepted.
    pub(crate) fn with_source(self, source: Option<SecretSource>) -> Self {
        Self { source, ..self }
    }

    /// Compares in constant time, revealing only the length.
    pub(crate) fn is(&self, offered: &[u8]) -> bool {
        match &self.source {
            Some(source) => Self::new(source.current()).is_ok_and(|token| token.is(offered)),
            None => self.text.as_bytes().ct_eq(offered).into(),
        }
    }

    /// The key that signs console sessions; `None` while the source supplies an invalid token.
    pub(crate) fn signing_key(&self) -> Option<hmac::Key> {
        match &self.source {
            Some(source) => Self::new(source.current()).ok()?.signing_key(),
            None => Some(hmac::Key::new(hmac::HMAC_SHA256, self.text.as_bytes())),
        }
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_requires_an_exact_match_and_is_redacted() {
        let token = Token::new("0123456789abcdef".to_owned()).unwrap();
        assert!(token.is(b"0123456789abcdef"));
        for wrong in ["", "0123456789abcde", "0123456789abcdeF", "0123456789abcdef0"] {
            assert!(!token.is(wrong.as_bytes()), "{wrong}");
        }
        assert_eq!(format!("{token:?}"), "***");
        for (text, problem) in
            [("geheim", "got 6"), ("geheim geheim geheim", "visible"), ("geheimgeheim\nabcd", "visible")]
        {
            let refused = Token::new(text.to_owned()).unwrap_err();
            assert!(refused.contains(problem) && !refused.contains("geheim"), "{refused}");
        }
    }
}
