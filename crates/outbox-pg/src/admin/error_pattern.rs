//! Groups error texts that differ only in sizes, IDs or times. Pure.
//!
//! A pattern is an error text in which each word that contains a digit is replaced by `*`. HTTP status codes and
//! the host and port of a URL are kept, because they tell causes apart.

/// The words after which a number of three digits is a status code.
const BEFORE_STATUS: [&str; 3] = ["returned ", "status ", "HTTP "];

/// What `*` stands for, as a PostgreSQL regular expression. An error can also contain a literal `*`.
const VARIABLE: &str = r"(?:\*|[A-Za-z_-]*[0-9][A-Za-z0-9_-]*)";

/// Returns the pattern of an error text.
pub(crate) fn of(error: &str) -> String {
    let mut pattern = String::with_capacity(error.len());
    let mut rest = error;

    while let Some(start) = rest.find(is_in_word) {
        pattern.push_str(&rest[..start]);
        rest = &rest[start..];

        let end = rest.find(|c| !is_in_word(c)).unwrap_or(rest.len());
        let word = &rest[..end];
        rest = &rest[end..];

        let has_digit = word.bytes().any(|byte| byte.is_ascii_digit());
        if has_digit && !is_status_code(word, &pattern) && !ends_in_host(&pattern) {
            pattern.push('*');
        } else {
            pattern.push_str(word);
        }
    }
    pattern + rest
}

/// Returns a PostgreSQL regular expression for the errors that have this pattern.
pub(crate) fn regular_expression(pattern: &str) -> String {
    let mut expression = "^".to_owned();
    for c in pattern.chars() {
        match c {
            '*' => expression.push_str(VARIABLE),
            _ if c.is_ascii_punctuation() => expression.extend(['\\', c]),
            _ => expression.push(c),
        }
    }
    expression + "$"
}

const fn is_in_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || matches!(c, '_' | '-')
}

fn is_status_code(word: &str, text_before: &str) -> bool {
    let is_three_digits = word.len() == 3 && word.bytes().all(|byte| byte.is_ascii_digit());
    is_three_digits && BEFORE_STATUS.iter().any(|prefix| text_before.ends_with(prefix))
}

/// Whether the word after this text belongs to the host or port of a URL.
fn ends_in_host(text: &str) -> bool {
    text.trim_end_matches(|c| is_in_word(c) || ".:[]".contains(c)).ends_with("://")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_pattern_replaces_sizes_and_ids_with_wildcards_but_keeps_status_codes() {
        for (error, pattern) in [
            ("", ""),
            ("the body has 1048577 bytes, 1048576 allowed", "the body has * bytes, * allowed"),
            ("a returned 422: {\"id\":\"req_7fK2\"}", "a returned 422: {\"id\":\"*\"}"),
            ("event 0190a6e4-abcd-7000-8000-000000000001: ż 404", "event *: ż *"),
            ("http://10.0.0.1:80/a/7 at http://[::1]:80: 5", "http://10.0.0.1:80/a/* at http://[::1]:80: *"),
            ("status 12345 *", "status * *"),
        ] {
            assert_eq!(of(error), pattern);
        }
    }

    #[test]
    fn error_pattern_treats_every_character_except_the_star_literally() {
        assert_eq!(regular_expression(r"(a|\b) *."), format!(r"^\(a\|\\b\) {VARIABLE}\.$"));
    }
}
