//! Extracts the `Retry-After` delay, a batch's confirmation and a redacted body excerpt from a response. No I/O.

use std::time::{Duration, SystemTime};

use hyper::HeaderMap;
use hyper::header::{DATE, RETRY_AFTER};

/// The maximum length of the response body excerpt in an error message.
pub(crate) const MAX_EXCERPT_BYTES: usize = 1024;
/// The minimum length of a value to redact. Shorter values would match ordinary words.
pub(crate) const MIN_SECRET_BYTES: usize = 8;

/// Parses `Retry-After`, which is either a number of seconds or an HTTP date.
///
/// A date is interpreted relative to the response's `Date` header, if valid, so clock skew does not matter.
pub(crate) fn retry_after(headers: &HeaderMap, now: SystemTime) -> Option<Duration> {
    let text = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    if !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()) {
        return Some(Duration::from_secs(text.parse().unwrap_or(u64::MAX)));
    }

    let until = httpdate::parse_http_date(text).ok()?;
    let sent_at = response_date(headers).unwrap_or(now);
    Some(until.duration_since(sent_at).unwrap_or_default())
}

fn response_date(headers: &HeaderMap) -> Option<SystemTime> {
    let text = headers.get(DATE)?.to_str().ok()?;
    httpdate::parse_http_date(text).ok()
}

/// Parses `events-handled`, the number of events that the endpoint has found in a batch.
pub(crate) fn events_handled(headers: &HeaderMap) -> Option<usize> {
    headers.get("events-handled")?.to_str().ok()?.parse().ok()
}

/// Returns an excerpt of the response `body`: one line of at most 1 KiB, with `secrets` redacted. Returns `None` for a
/// blank body. The excerpt may quote the event, so it must not be logged.
pub(crate) fn excerpt<'a>(body: &[u8], secrets: impl IntoIterator<Item = &'a String>) -> Option<String> {
    let text = String::from_utf8_lossy(body).replace(|c: char| c.is_control() || c == char::REPLACEMENT_CHARACTER, " ");

    // Collapse whitespace before searching for secrets. Extra whitespace would hide them from the search but not from a
    // reader.
    let mut line = collapse_whitespace(&text);
    for secret in secrets {
        redact(&mut line, &collapse_whitespace(secret));
    }

    // Truncate after redacting, because a partial secret would not be recognized.
    line.truncate(line.floor_char_boundary(MAX_EXCERPT_BYTES));
    if line.is_empty() { None } else { Some(format!("\"{line}\"")) }
}

/// Replaces each occurrence of `secret` in `line` with `***`.
fn redact(line: &mut String, secret: &str) {
    if secret.len() < MIN_SECRET_BYTES {
        return;
    }

    *line = line.replace(secret, "***");

    // The body was read only up to a limit, so it may end with the first part of a secret. Try the longest part first.
    for length in (MIN_SECRET_BYTES..secret.len()).rev() {
        if secret.get(..length).is_some_and(|prefix| line.ends_with(prefix)) {
            line.truncate(line.len() - length);
            line.push_str("***");
            return;
        }
    }
}

pub(crate) fn collapse_whitespace(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retry_after_parses_seconds_and_dates() {
        let now = httpdate::parse_http_date("Sun, 06 Nov 1994 08:49:37 GMT").unwrap();
        let check = |value: &str, date: Option<&str>, expected: Option<u64>| {
            let mut headers = HeaderMap::new();
            headers.insert(RETRY_AFTER, value.parse().unwrap());
            if let Some(date) = date {
                headers.insert(DATE, date.parse().unwrap());
            }
            assert_eq!(retry_after(&headers, now), expected.map(Duration::from_secs), "{value} {date:?}");
        };
        check("120", None, Some(120));
        check(" 0 ", None, Some(0));
        check("99999999999999999999999", None, Some(u64::MAX));
        check("Sun, 06 Nov 1994 08:50:37 GMT", None, Some(60));
        check("Sun, 06 Nov 1994 08:49:36 GMT", None, Some(0));
        // The receiver's clock is a year ahead, so the delay must be relative to its `Date` header.
        check("Mon, 06 Nov 1995 08:50:37 GMT", Some("Mon, 06 Nov 1995 08:50:07 GMT"), Some(30));
        check("Sun, 06 Nov 1994 08:50:37 GMT", Some("nonsense"), Some(60));
        check("-1", None, None);
        check("1.5", None, None);
        check("soon", None, None);
        check("", None, None);
        assert_eq!(retry_after(&HeaderMap::new(), now), None);
    }

    #[test]
    fn excerpt_of_a_response_body_omits_secrets() {
        let secrets = ["sk-hunter2hunter2", "v1", "Bearer hunter2"].map(str::to_owned);
        let check = |body: &[u8], expected: Option<&str>| assert_eq!(excerpt(body, &secrets).as_deref(), expected);
        check(b"", None);
        check(b" \r\n\0 ", None);
        check(b"amount must\r\nbe\x1b[31m positive", Some("\"amount must be [31m positive\""));
        check(b"bad key sk-hunter2hunter2 for v1", Some("\"bad key *** for v1\""));
        check(b"\xff\xfenot utf-8", Some("\"not utf-8\""));
        check(b"bad Bearer\r\n hunter2 here", Some("\"bad *** here\""));
        let cut = format!("bad{}sk-hunter2hunt", " ".repeat(2000));
        check(cut.as_bytes(), Some("\"bad ***\""));
        let long = excerpt("é".repeat(5000).as_bytes(), &[]).unwrap();
        assert_eq!(long.len(), MAX_EXCERPT_BYTES + 2);
    }
}
