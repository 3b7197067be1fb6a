//! Wildcard patterns for aggregate types and event types. `*` is the only special character.

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::MAX_NAME_BYTES;

/// A case-sensitive pattern for aggregate types or event types. `*` matches zero or more characters; all other
/// characters are literal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Pattern(String);

impl Pattern {
    /// Validates a pattern.
    ///
    /// # Errors
    /// Returns [`InvalidPattern`] if it could never match a name.
    pub fn new(text: impl Into<String>) -> Result<Self, InvalidPattern> {
        let text = text.into();
        if text.is_empty() {
            return Err(InvalidPattern::Empty);
        }
        if text.contains('\0') {
            return Err(InvalidPattern::Nul);
        }

        let literal_bytes = text.bytes().filter(|byte| *byte != b'*').count();
        if literal_bytes > MAX_NAME_BYTES || text.len() > 2 * MAX_NAME_BYTES {
            return Err(InvalidPattern::Long { bytes: text.len() });
        }

        Ok(Self(text))
    }

    /// Returns the original string.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the pattern matches `name`.
    #[must_use]
    pub fn matches(&self, name: &str) -> bool {
        // The pattern has the form `prefix*middle*suffix`, where the middle may contain more wildcards.
        let Some((prefix, rest)) = self.0.split_once('*') else { return self.0 == name };
        let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));

        let Some(after_prefix) = name.strip_prefix(prefix) else { return false };
        let Some(mut unmatched) = after_prefix.strip_suffix(suffix) else { return false };

        // Matching each literal part at its earliest position leaves the most input for the remaining parts.
        for literal in middle.split('*') {
            let Some(start) = unmatched.find(literal) else { return false };
            unmatched = &unmatched[start + literal.len()..];
        }

        true
    }

    /// Whether the pattern matches every name that `other` matches.
    #[must_use]
    pub fn covers(&self, other: &Self) -> bool {
        // It is enough to match the text of `other` as if it were a name. Each `*` in that text can be matched only by
        // a wildcard of `self`, and that wildcard also matches whatever the `*` stands for.
        self.matches(&other.0)
    }

    /// Whether some name could match both patterns.
    #[must_use]
    pub fn overlaps(&self, other: &Self) -> bool {
        let ours = self.0.as_bytes();
        let theirs = other.0.as_bytes();

        // Dynamic programming over suffixes: `row[j]` is whether some name matches both `ours[i..]` and `theirs[j..]`.
        // `next_row` is the same for `ours[i + 1..]`.
        let mut next_row = vec![false; theirs.len() + 1];
        for i in (0..=ours.len()).rev() {
            let mut row = vec![false; theirs.len() + 1];
            for j in (0..=theirs.len()).rev() {
                row[j] = match (ours.get(i), theirs.get(j)) {
                    (None, None) => true,
                    // A wildcard either ends here, or absorbs the next byte of the other pattern.
                    (Some(b'*'), _) | (_, Some(b'*')) => {
                        let overlaps_without_ours = i < ours.len() && next_row[j];
                        let overlaps_without_theirs = j < theirs.len() && row[j + 1];
                        overlaps_without_ours || overlaps_without_theirs
                    }
                    (Some(our), Some(their)) => our == their && next_row[j + 1],
                    (Some(_), None) | (None, Some(_)) => false,
                };
            }
            next_row = row;
        }

        next_row[0]
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl TryFrom<String> for Pattern {
    type Error = InvalidPattern;

    fn try_from(text: String) -> Result<Self, InvalidPattern> {
        Self::new(text)
    }
}

impl From<Pattern> for String {
    fn from(pattern: Pattern) -> Self {
        pattern.0
    }
}

/// A pattern validation error.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[non_exhaustive]
pub enum InvalidPattern {
    /// The pattern is empty. Names are never empty, so it could not match.
    #[error("is empty; use `*` to match all names")]
    Empty,
    /// The pattern exceeds the maximum name length.
    #[error("has {bytes} bytes; names are limited to {MAX_NAME_BYTES}")]
    Long {
        /// The pattern's length in bytes.
        bytes: usize,
    },
    /// The pattern contains NUL, which PostgreSQL cannot store.
    #[error("must not contain NUL")]
    Nul,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pattern(text: &str) -> Pattern {
        Pattern::new(text).unwrap()
    }

    #[test]
    fn star_is_the_only_wildcard() {
        let check = |text: &str, name: &str, matches: bool| {
            assert_eq!(pattern(text).matches(name), matches, "{text} {name}");
        };
        check("order.placed", "order.placed", true);
        check("order.placed", "order.Placed", false);
        check("order.placed", "order.placed.late", false);
        check("order.*", "order.placed", true);
        check("order.*", "order.", true);
        check("order.*", "order", false);
        check("*", "", true);
        check("*", "anything at all", true);
        check("*.placed", "order.placed", true);
        check("*.placed", ".placed", true);
        check("o*r", "or", true);
        check("o*r", "o", false);
        check("a*a", "a", false);
        check("a*b*c", "abc", true);
        check("a*b*c", "aXbYbZc", true);
        check("a*b*c", "acb", false);
        check("a**b", "ab", true);
        check("ab*ba", "aba", false);
        check("żó*ć", "żółć", true);
        for special in ["a.b", "a?b", "a%b", "a_b", "a\\b", "a[b]", "a|b", "a+b", "a\nb"] {
            check(special, special, true);
            check(special, "aXb", false);
            check(special, "a", false);
        }
    }

    #[test]
    fn covers_and_overlaps_compare_the_sets_of_names_that_two_patterns_match() {
        let check = |ours: &str, theirs: &str, covers: bool, overlaps: bool| {
            let (a, b) = (pattern(ours), pattern(theirs));
            assert_eq!(a.covers(&b), covers, "{ours} covers {theirs}");
            assert_eq!((a.overlaps(&b), b.overlaps(&a)), (overlaps, overlaps), "{ours} overlaps {theirs}");
        };
        check("*", "order", true, true);
        check("*", "*", true, true);
        check("**", "*", true, true);
        check("order", "*", false, true);
        check("order", "order", true, true);
        check("order", "invoice", false, false);
        check("order.*", "order.placed*", true, true);
        check("order.placed*", "order.*", false, true);
        check("order.*", "*.placed", false, true);
        check("order.*", "invoice.*", false, false);
        check("a*a", "a", false, false);
        check("a*b", "*ab", false, true);
        check("a*b", "b*a", false, false);
        check("*x*", "*y*", false, true);
    }

    #[test]
    fn reject_empty_oversized_and_nul_patterns() {
        assert_eq!(Pattern::new(""), Err(InvalidPattern::Empty));
        assert_eq!(Pattern::new("a\0"), Err(InvalidPattern::Nul));
        assert_eq!(Pattern::new("x".repeat(256)), Err(InvalidPattern::Long { bytes: 256 }));
        assert_eq!(Pattern::new("*".repeat(511)), Err(InvalidPattern::Long { bytes: 511 }));
        assert!(Pattern::new(format!("*{}", "x".repeat(255))).is_ok());
    }
}
