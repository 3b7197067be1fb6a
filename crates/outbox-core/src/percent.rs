//! Validation of percent-encoding in URLs.

/// Whether every `%` is followed by two hexadecimal digits. Parsers disagree on other uses of `%`, which can silently
/// change a password.
#[must_use]
pub fn is_percent_encoded(text: &str) -> bool {
    let is_hex = |byte: Option<&u8>| byte.is_some_and(u8::is_ascii_hexdigit);
    text.split('%').skip(1).all(|after| is_hex(after.as_bytes().first()) && is_hex(after.as_bytes().get(1)))
}

/// Whether a URL of a list has a `/` before its first `@`. That `/` ends the host, but is probably part of a password.
#[must_use]
pub fn has_slash_in_login(urls: &str) -> bool {
    urls.split("://").skip(1).filter_map(|url| url.split_once('@')).any(|(login, _)| login.contains('/'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn percent_sign_requires_two_hex_digits() {
        for valid in ["", "a", "%2f", "a%2Fb%25", "%00"] {
            assert!(is_percent_encoded(valid), "{valid}");
        }
        for invalid in ["%", "%z", "%zz", "%2", "a%2g", "%%25", "%25%", "%é"] {
            assert!(!is_percent_encoded(invalid), "{invalid}");
        }
    }
}
