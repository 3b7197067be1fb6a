//! Parses the `url` of a route, destination or source.

use crate::url::parse::BrokerOptions;

/// Splits a URL into its broker and its options. The error says what is wrong with it.
pub(super) fn parse(text: &str) -> Result<BrokerOptions, String> {
    BrokerOptions::from_url(text).map_err(|errors| {
        // Parsing stops at the first error.
        errors.into_iter().next().map(|error| error.problem).unwrap_or_default()
    })
}
