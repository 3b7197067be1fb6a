//! Examines the current secrets of a `[route.<broker>]` table, to notice when they change and to keep them out of
//! errors.
//!
//! For most keys, `Table::read_text` returns the current secret, even if that comes from a file. The exceptions are the
//! files that a publisher reads itself, such as `ca_file` or the `password_file` of NATS. Their keys hold only the
//! path, so the functions here read those files too.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use outbox_core::Redactor;

use super::keys::{Key, Kind};
use super::secret_file;
use super::table::Table;

/// Returns a hash of the table's text values and of the files that they name, to detect a changed secret or
/// certificate.
pub(crate) fn digest(table: &Table) -> u64 {
    let mut hasher = DefaultHasher::new();
    for key in table.definition().keys {
        match (key.kind, table.read_text(key.name)) {
            (Kind::Path, Some(path)) if is_file(&path) => std::fs::read(path).ok().hash(&mut hasher),
            (_, value) => value.hash(&mut hasher),
        }
    }
    hasher.finish()
}

/// Returns a redactor for the table's current secrets.
pub(crate) fn redactor(table: &Table) -> Redactor {
    let broker = table.definition();

    let mut redactor = Redactor::default();
    for key in broker.keys {
        let Some(value) = table.read_text(key.name) else { continue };

        if broker.url_keys.contains(&key.name) {
            redactor.add_urls(&value);
        } else if is_path_of_secret(key, broker.keys) && is_file(&value) {
            let secret = secret_file::read(&value).unwrap_or_default();
            redactor.add(&secret);
        } else if key.is_secret() {
            redactor.add(&value);
        } else if key.name == "oauth_token_url"
            && let Some((_, query)) = value.split_once('?')
        {
            redactor.add(query);
        }
    }
    redactor
}

/// Whether the key is the file of another, secret key, as `password_file` is of `password`.
///
/// `Kind::Path` cannot decide this: it includes files such as `ca_file`, and no key of a custom publisher has it.
fn is_path_of_secret(key: &Key, all_keys: &[Key]) -> bool {
    let Some(secret) = key.name.strip_suffix("_file") else { return false };
    all_keys.iter().any(|other| other.name == secret && other.is_secret())
}

/// Whether the path is a regular file. Reading a pipe here would block, or consume data meant for the publisher.
fn is_file(path: &str) -> bool {
    std::path::Path::new(path).is_file()
}
