//! Parses PEM. The parser's own errors list the bytes of a malformed line, which can be a whole private key, so none of
//! them leaves this module.

use std::fmt;

use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

/// `-----BEGIN` in base64, without the last character, which depends on what follows.
const BEGIN_IN_BASE64: &str = "LS0tLS1CRUdJT";

/// Why PEM is unusable. It holds nothing of the input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PemError {
    problem: &'static str,
    likely_cause: &'static str,
}

impl fmt::Display for PemError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.problem, self.likely_cause)
    }
}

impl std::error::Error for PemError {}

/// Parses all certificates, and skips other sections.
///
/// # Errors
/// Fails if there is no certificate or a section is malformed.
pub fn certificates(pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, PemError> {
    let problem = match CertificateDer::pem_slice_iter(pem).collect::<Result<Vec<_>, _>>() {
        Ok(found) if found.is_empty() => "no certificate in PEM",
        Ok(found) => return Ok(found),
        Err(_) => "malformed PEM",
    };
    Err(PemError { problem, likely_cause: likely_cause(pem) })
}

/// Parses the first private key.
///
/// # Errors
/// Fails if there is no unencrypted key, or a section up to it is malformed.
pub fn private_key(pem: &[u8]) -> Result<PrivateKeyDer<'static>, PemError> {
    PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| PemError { problem: "no private key in PEM", likely_cause: likely_cause(pem) })
}

/// Recognizes the usual ways in which PEM is damaged on its way through editors, shells and secret stores.
fn likely_cause(pem: &[u8]) -> &'static str {
    let text = String::from_utf8_lossy(pem);
    let text = text.trim();

    if text.is_empty() {
        "it is empty"
    } else if text.contains('\0') {
        "it is in another format, such as DER, or UTF-16 without a byte order mark; save it as PEM in UTF-8"
    } else if text.starts_with(BEGIN_IN_BASE64) {
        "it is encoded in base64 once too often; decode it"
    } else if text.starts_with('{') || !text.contains("-----BEGIN") {
        "it is in another format; PEM starts with `-----BEGIN`"
    } else if text.starts_with(['"', '\'']) {
        "it is in quotes; remove them"
    } else if text.contains(r"\n") {
        r"its line breaks are escaped; replace each `\n` with a line break"
    } else if text.lines().any(|line| line.contains("-----BEGIN") && line.contains("-----END")) {
        "its line breaks are missing"
    } else if !text.contains("-----END") {
        "it is truncated"
    } else if text.contains("ENCRYPTED") {
        "it is encrypted; decrypt it with `openssl pkey`"
    } else {
        "it holds something else, or is damaged"
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "-----BEGIN PRIVATE KEY-----\nc2VjcmV0\n-----END PRIVATE KEY-----\n";

    #[test]
    fn error_names_the_damage() {
        for (pem, cause) in [
            (String::new(), "empty"),
            (KEY.chars().flat_map(|c| [c, '\0']).collect(), "UTF-16"),
            ("LS0tLS1CRUdJTiBQUklWQVRF".to_owned(), "base64"),
            (format!(r#"{{"private_key": {KEY:?}}}"#), "another format"),
            (format!("\"{KEY}\""), "quotes"),
            (KEY.replace('\n', r"\n"), "escaped"),
            (KEY.replace('\n', " "), "line breaks are missing"),
            (KEY[..34].to_owned(), "truncated"),
            (KEY.replace("PRIVATE", "ENCRYPTED PRIVATE"), "encrypted"),
            (KEY.replace("PRIVATE", "PUBLIC"), "something else"),
        ] {
            for error in [private_key(pem.as_bytes()).unwrap_err(), certificates(pem.as_bytes()).unwrap_err()] {
                assert!(error.to_string().contains(cause), "{pem}: {error}");
            }
        }
        assert!(private_key(KEY.replace('\n', "\r\n").as_bytes()).is_ok());
    }
}
