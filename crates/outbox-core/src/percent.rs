//! Finds mistakes in the percent-encoding and the separators of URLs.

/// Whether every `%` is followed by two hexadecimal digits. Parsers disagree on other uses of `%`, which can silently
/// change a password.
#[must_use]
pub fn is_percent_encoded(text: &str) -> bool {
    text.split('%').skip(1).all(starts_with_two_hex_digits)
}

/// Whether a URL of a list has a `/` before its first `@`. That `/` ends the host, but is probably part of a password.
#[must_use]
pub fn has_slash_in_login(urls: &str) -> bool {
    urls.split("://").skip(1).filter_map(|url| url.split_once('@')).any(|(login, _)| login.contains('/'))
}

/// Whether a name in a URL runs into an option, as `app;pwd=x` does. An error that quotes the name would show the option.
#[must_use]
pub fn runs_into_option(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    let has_option = name.split_once([';', '&']).is_some_and(|(_, rest)| rest.contains('='));
    has_option || name.contains("password=") || name.contains("pwd=")
}

pub(crate) const fn starts_with_two_hex_digits(text: &str) -> bool {
    match text.as_bytes() {
        [first, second, ..] => first.is_ascii_hexdigit() && second.is_ascii_hexdigit(),
        _ => false,
    }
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
