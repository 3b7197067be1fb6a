//! Configuration errors, collected so that all of them can be reported at once.

use std::borrow::Cow;
use std::error::Error;
use std::fmt;

/// An invalid configuration value. Names the field and the problem, and never contains a secret.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
#[non_exhaustive]
pub struct ConfigError {
    /// The field's name, which is also the key in a config file.
    pub field: Cow<'static, str>,
    /// The problem and the expected value.
    pub problem: String,
}

impl ConfigError {
    /// Creates an error for a field.
    pub fn new(field: impl Into<Cow<'static, str>>, problem: impl Into<String>) -> Self {
        Self { field: field.into(), problem: problem.into() }
    }
}

/// A list of all errors found. Displayed on one line, separated by semicolons.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Errors<E>(Vec<E>);

impl<E> Errors<E> {
    /// Iterates over the errors.
    pub fn iter(&self) -> std::slice::Iter<'_, E> {
        self.0.iter()
    }
}

impl<E: fmt::Display> fmt::Display for Errors<E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, error) in self.0.iter().enumerate() {
            let separator = if index == 0 { "" } else { "; " };
            write!(f, "{separator}{error}")?;
        }
        Ok(())
    }
}

impl<E: Error> Error for Errors<E> {}

impl<E> From<Vec<E>> for Errors<E> {
    fn from(errors: Vec<E>) -> Self {
        Self(errors)
    }
}

impl<E> IntoIterator for Errors<E> {
    type Item = E;
    type IntoIter = std::vec::IntoIter<E>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.into_iter()
    }
}

impl<'e, E> IntoIterator for &'e Errors<E> {
    type Item = &'e E;
    type IntoIter = std::slice::Iter<'e, E>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn display_joins_errors_with_semicolons() {
        let validate = || {
            let window = "must be at least 1, got 0".to_owned();
            Err(vec![ConfigError::new("url", "is missing"), ConfigError::new("window", window)])
        };
        let build = || -> Result<(), Errors<ConfigError>> { Ok(validate()?) };
        let error: Box<dyn Error + Send + Sync> = build().unwrap_err().into();
        assert_eq!(error.to_string(), "url: is missing; window: must be at least 1, got 0");
    }
}
