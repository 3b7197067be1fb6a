//! Reads an admin token from its file on each use.
//!
//! The other secret files keep their last value while they are unusable. A token must not: an operator who replaces or
//! deletes the file means to revoke it.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::secret_file;
use crate::admin::token::Token;

/// The file that holds the token unless one is configured: `outbox.token` for `outbox.toml`.
pub(crate) fn default_path(config: &Path) -> PathBuf {
    config.with_extension("token")
}

/// Returns the token in the default file of this configuration file, if that exists.
pub(super) fn beside(config: &Path) -> Option<Token> {
    let path = default_path(config);
    if !path.is_file() {
        return None;
    }

    let config = config.to_owned();
    Some(rereading("admin.token_file", move || {
        let text = secret_file::read(&path)?;
        // In a shared directory, another user could have put the file there.
        if !have_one_owner(&path, &config) {
            return Err("must have the same owner as the configuration file".to_owned());
        }
        Ok(text)
    }))
}

/// Returns the token in the file that `key` names.
pub(super) fn named(key: &str, path: PathBuf) -> Token {
    rereading(key, move || secret_file::read(&path))
}

/// Returns a token that calls `read` on each use, and logs each new reason for which it is unusable.
fn rereading(key: &str, read: impl Fn() -> Result<String, String> + Send + Sync + 'static) -> Token {
    let key = key.to_owned();
    let last_problem = Mutex::new(None);

    Token::from_supplier(move || {
        let result = read().and_then(|text| Token::validate(&text).map(|()| text));

        let problem = result.as_ref().err().cloned();
        let previous = std::mem::replace(&mut *last_problem.lock(), problem);
        if let Err(error) = &result
            && previous.as_ref() != Some(error)
        {
            tracing::error!(key, error, "the token file is unusable, so its token is refused");
        }
        result
    })
}

#[cfg(unix)]
fn have_one_owner(token: &Path, config: &Path) -> bool {
    use std::os::unix::fs::MetadataExt as _;

    // A link counts as its creator's, whoever owns its target.
    match (token.symlink_metadata(), config.metadata()) {
        (Ok(token), Ok(config)) => token.uid() == config.uid(),
        _ => false,
    }
}

#[cfg(not(unix))]
fn have_one_owner(_: &Path, _: &Path) -> bool {
    true
}
