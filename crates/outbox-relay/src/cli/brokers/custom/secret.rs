//! Secrets in the config type of a custom publisher.

use std::fmt;

/// A field that holds a secret. It can also be set as `<key>_file`, is reloaded when that file changes, and is redacted
/// from errors and `check --show`. It must be a field of the config type itself, or an `Option` that is.
#[derive(Clone, Default, PartialEq, Eq, serde::Deserialize)]
pub struct Secret(String);

impl Secret {
    /// Returns the secret.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl From<String> for Secret {
    fn from(secret: String) -> Self {
        Self(secret)
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("***")
    }
}
