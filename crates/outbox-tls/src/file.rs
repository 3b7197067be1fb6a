//! Reads a file that a setting names. A secret is easily set in place of its path, so errors quote only likely paths.

use std::io;
use std::path::Path;

use encoding_rs::Encoding;

use crate::text;

/// Replaces the name of a file for which [`may_be_secret`] is true.
pub const HIDDEN_NAME: &str = "the file (name hidden because it may be the secret)";

/// The extensions by which any name counts as a path.
const EXTENSIONS: [&str; 7] = ["cer", "creds", "crt", "json", "key", "pem", "txt"];

/// The largest file. A bundle of all public CA certificates has less than 1 MiB.
const MAX_BYTES: u64 = 16 * 1024 * 1024;

/// Reads a PEM file, and [decodes](text::decode) it.
///
/// # Errors
/// Returns the I/O error, prefixed with the path unless that [may be a secret](may_be_secret).
pub fn read(file: &Path) -> io::Result<Vec<u8>> {
    read_bytes(file).map(decode_pem)
}

/// Like [`read`], for a client library that takes a path. Returns `None` unless the file starts with a byte order mark.
/// Give the library the path then, so that it notices when the file is replaced.
#[must_use]
pub fn read_if_marked(file: &Path) -> Option<Vec<u8>> {
    // A pipe can be read only once.
    if !file.is_file() {
        return None;
    }

    let bytes = read_bytes(file).ok()?;
    Encoding::for_bom(&bytes)?;
    Some(decode_pem(bytes))
}

/// Reads a text file, and [decodes](text::decode) it.
///
/// # Errors
/// Fails as [`read`] does, and if the file has another encoding.
pub fn read_text(file: &Path) -> io::Result<String> {
    text::decode(&read_bytes(file)?).map_err(|error| with_name(file, &error))
}

/// Leaves other encodings to the parser, because it skips the comments around PEM, which are sometimes in Latin-1.
fn decode_pem(bytes: Vec<u8>) -> Vec<u8> {
    text::decode(&bytes).map_or(bytes, String::into_bytes)
}

fn read_bytes(file: &Path) -> io::Result<Vec<u8>> {
    // tidy: certificates are renewed while a relay runs, so adapters reload them
    let opened = std::fs::File::open(file);
    opened.and_then(|opened| text::read_bytes(opened, MAX_BYTES)).map_err(|error| with_name(file, &error))
}

fn with_name(file: &Path, error: &io::Error) -> io::Error {
    let name = if may_be_secret(file) { HIDDEN_NAME.into() } else { file.to_string_lossy() };
    io::Error::new(error.kind(), format!("{name}: {error}"))
}

/// Whether `file` neither exists nor looks like a path.
#[must_use]
pub fn may_be_secret(file: &Path) -> bool {
    !file.exists() && !looks_like_path(file)
}

fn looks_like_path(file: &Path) -> bool {
    let name = file.to_string_lossy();
    if name.contains(char::is_control) || name.contains("://") {
        return false;
    }
    if file.extension().is_some_and(|found| EXTENSIONS.iter().any(|known| found == *known)) {
        return true;
    }

    // One in 64 secrets in base64, such as AWS's keys, starts with a slash. Paths rarely have capitals and no dot.
    let is_base64 = name.chars().all(|c| c.is_ascii_alphanumeric() || "+/=".contains(c));
    if is_base64 && name.contains(char::is_uppercase) {
        return false;
    }

    let is_in_directory = file.has_root() && file.ancestors().count() > 2;
    is_in_directory || name.starts_with("./") || name.starts_with("../")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn comment_in_latin_1_does_not_spoil_pem() {
        let pem = b"# Caf\xe9\n-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
        assert_eq!(crate::certificates(&decode_pem(pem.to_vec())).unwrap().len(), 1);
    }

    #[test]
    fn missing_file_is_named_unless_the_name_may_be_a_secret() {
        let is_named = |name: &str| read(Path::new(name)).unwrap_err().to_string().contains(name);

        for path in ["/run/secrets/missing", "./missing", "../missing", "missing.pem", "/Users/me/my-token", "src"] {
            assert!(is_named(path), "{path}");
        }
        for secret in
            ["hunter2", ".hunter2", "/hunter2!", "/K7MDENG/bPxRfiCY+z", "amqp://u:pw@host/a.key", "/a\n/b.pem"]
        {
            assert!(!is_named(secret), "{secret}");
        }
    }
}
