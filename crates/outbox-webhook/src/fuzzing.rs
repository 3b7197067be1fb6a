//! A door for `fuzz/`: what an endpoint answers. Only there with the feature `fuzzing`.

use std::time::SystemTime;

use hyper::HeaderMap;
use hyper::header::{DATE, HeaderValue, RETRY_AFTER};

use crate::response::{MAX_EXCERPT_BYTES, MIN_SECRET_BYTES, collapse_whitespace, excerpt, retry_after};

/// Reads the headers `Retry-After` and `Date`, and what may be shown of the body.
///
/// # Panics
/// When the excerpt is too long, or shows the secret.
pub fn answer(headers: [&[u8]; 2], secret: &str, event: &[u8], body: &[u8]) {
    let mut map = HeaderMap::new();
    for (name, value) in [RETRY_AFTER, DATE].into_iter().zip(headers) {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            map.insert(name, value);
        }
    }
    let _ = retry_after(&map, SystemTime::UNIX_EPOCH);
    let shown = excerpt(body, event, [&secret.to_owned()]).unwrap_or_default();
    assert!(shown.len() <= MAX_EXCERPT_BYTES + 2, "{} bytes", shown.len());
    // Between its quotation marks. What stands in place of a secret may look like another one.
    let quoted = shown.strip_prefix('"').and_then(|shown| shown.strip_suffix('"')).unwrap_or_default();
    let secret = collapse_whitespace(secret);
    let is_secret = secret.len() >= MIN_SECRET_BYTES && !secret.contains('*');
    assert!(!is_secret || !quoted.contains(&secret), "{quoted:?} shows {secret:?}");
}
