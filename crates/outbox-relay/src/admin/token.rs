//! The bearer token of the admin API.

use std::fmt;
use std::sync::Arc;

use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;
use subtle::ConstantTimeEq as _;

/// The minimum token length, which rejects tokens that are easy to guess.
const MIN_BYTES: usize = 16;

/// The maximum token length, because servers and proxies limit the length of headers.
const MAX_BYTES: usize = 512;

/// A secret with a redacting `Debug`.
#[derive(Clone)]
pub(crate) struct Token(Arc<Supplier>);

/// Returns the token's text, or the reason that there is none.
type Supplier = dyn Fn() -> Result<String, String> + Send + Sync;

impl Token {
    /// Validates the token. The error never quotes it.
    pub(crate) fn new(text: String) -> Result<Self, String> {
        Self::validate(&text)?;
        Ok(Self::from_supplier(move || Ok(text.clone())))
    }

    /// Calls `supplier` on each use, so that the token can be rotated. While it fails, no token is accepted. It must
    /// [validate](Self::validate) its text.
    pub(crate) fn from_supplier(supplier: impl Fn() -> Result<String, String> + Send + Sync + 'static) -> Self {
        Self(Arc::new(supplier))
    }

    /// Checks that a text can be a token. The error never quotes it.
    pub(crate) fn validate(text: &str) -> Result<(), String> {
        if !text.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err("must be visible ASCII characters without spaces, on one line".to_owned());
        }
        if !(MIN_BYTES..=MAX_BYTES).contains(&text.len()) {
            return Err(format!("must have {MIN_BYTES} to {MAX_BYTES} characters, got {}", text.len()));
        }
        Ok(())
    }

    /// Returns the token's text, or the reason that no token is accepted.
    pub(crate) fn current(&self) -> Result<String, String> {
        (self.0)()
    }

    /// Compares in constant time, revealing only the length.
    pub(crate) fn is(&self, offered: &[u8]) -> bool {
        self.current().is_ok_and(|text| text.as_bytes().ct_eq(offered).into())
    }

    /// Signs the claims of a console session; `None` while the supplier fails.
    pub(crate) fn sign(&self, claims: &str) -> Option<Hmac<Sha256>> {
        let key = Hmac::<Sha256>::new_from_slice(self.current().ok()?.as_bytes()).ok()?;
        Some(key.chain_update(claims))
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
