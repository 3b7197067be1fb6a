//! Entry point for fuzzing the handling of HTTP responses. Compiled only with the `fuzzing` feature.

use std::time::SystemTime;

use hyper::HeaderMap;
use hyper::header::{DATE, HeaderValue, RETRY_AFTER};

use crate::response::{MAX_EXCERPT_BYTES, MIN_SECRET_BYTES, collapse_whitespace, excerpt, retry_after};

/// Parses `headers` as `Retry-After` and `Date`, and builds the redacted excerpt of `body`.
///
/// # Panics
/// Panics if the excerpt is too long or contains the secret.
pub fn answer(headers: [&[u8]; 2], secret: &str, body: &[u8]) {
    let mut map = HeaderMap::new();
    for (name, value) in [RETRY_AFTER, DATE].into_iter().zip(headers) {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            map.insert(name, value);
        }
    }
    let _ = retry_after(&map, SystemTime::UNIX_EPOCH);

    let shown = excerpt(body, [&secret.to_owned()]).unwrap_or_default();
    assert!(shown.len() <= MAX_EXCERPT_BYTES + 2, "{} bytes", shown.len());

    // Search only inside the quotation marks. Skip secrets that contain `*`, which could match the redaction marker.
    let quoted = shown.strip_prefix('"').and_then(|shown| shown.strip_suffix('"')).unwrap_or_default();
    let secret = collapse_whitespace(secret);
    let is_secret = secret.len() >= MIN_SECRET_BYTES && !secret.contains('*');
    assert!(!is_secret || !quoted.contains(&secret), "{quoted:?} shows {secret:?}");
}
