//! Reads secrets from files, at startup and again after rotation.

use std::path::Path;

use outbox_core::SecretSource;
use parking_lot::Mutex;

const MAX_SECRET_BYTES: u64 = 64 * 1024;

/// Returns the file's content without a byte order mark or trailing line breaks.
pub(super) fn read(path: impl AsRef<Path>) -> Result<String, String> {
    let text = std::fs::File::open(path)
        .and_then(|file| outbox_tls::text::read(file, MAX_SECRET_BYTES))
        .map_err(|error| format!("can't be read: {error}"))?;

    let text = trim(&text);
    if text.is_empty() { Err("is empty".to_owned()) } else { Ok(text.to_owned()) }
}

/// Strips the byte order mark and trailing line breaks that editors and `echo` add.
pub(super) fn trim(text: &str) -> &str {
    text.trim_start_matches('\u{feff}').trim_end_matches(['\r', '\n'])
}

/// Rereads the file on every use. The last value remains in effect while the file is missing or empty, as it briefly is
/// during rotation. A pipe is never read twice.
pub(super) fn source(path: String, initial: String) -> SecretSource {
    let last = Mutex::new(initial);
    SecretSource::new(move || {
        let mut last = last.lock();
        if Path::new(&path).is_file()
            && let Ok(current) = read(&path)
        {
            *last = current;
        }
        last.clone()
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn secret_is_reloaded_from_its_file_and_keeps_the_last_value_if_the_file_is_missing() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let source = super::source(file.path().display().to_string(), "old".to_owned());
        assert_eq!(source.current(), "old");
        std::fs::write(&file, "\u{feff}new\r\n").unwrap();
        assert_eq!(source.current(), "new");
        drop(file);
        assert_eq!(source.current(), "new");
    }
}
