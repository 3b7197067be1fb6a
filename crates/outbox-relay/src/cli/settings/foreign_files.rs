//! Hints for the files that client libraries find and read themselves. At a byte order mark, a library skips the file or
//! its first line, and then reports only that a login or a certificate has failed.
//!
//! They are not errors, because the relay may have no use for the file.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use crate::admin::failure::problem::InvalidInput;

/// Each variable that names such a file, and the file's default path in the home directory.
const FILES: [(&str, Option<&str>); 7] = [
    ("PGPASSFILE", Some(".pgpass")),
    ("SSL_CERT_FILE", None),
    ("AWS_CONFIG_FILE", Some(".aws/config")),
    ("AWS_SHARED_CREDENTIALS_FILE", Some(".aws/credentials")),
    ("AWS_WEB_IDENTITY_TOKEN_FILE", None),
    ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", None),
    ("GOOGLE_APPLICATION_CREDENTIALS", Some(".config/gcloud/application_default_credentials.json")),
];

/// Returns a hint for each file that starts with a byte order mark.
pub(crate) fn with_byte_order_mark(env: &[(OsString, OsString)]) -> Vec<InvalidInput> {
    let value_of = |name: &str| env.iter().find(|(key, _)| key == name).map(|(_, value)| Path::new(value));

    let mut hints = Vec::new();
    for (variable, default) in FILES {
        let file: PathBuf = match (value_of(variable), value_of("HOME"), default) {
            (Some(file), _, _) => file.to_owned(),
            (None, Some(home), Some(default)) => home.join(default),
            _ => continue,
        };

        if outbox_tls::read_if_marked(&file).is_some() {
            let hint = InvalidInput::new(file.display().to_string(), "starts with a byte order mark");
            hints.push(hint.remedy("save it as UTF-8 without one, which its client library requires"));
        }
    }
    hints
}
