//! Locates or downloads `valkey-server`.

use std::path::PathBuf;
use std::process::Command;

use super::URL_VARIABLE;
use crate::packages::conda;
use crate::process::{installed, run};
use crate::{Result, ServiceError, cache};

const PROGRAM: &str = "valkey-server";
/// The major version installed from conda-forge.
const MAJOR: u32 = 9;
/// The oldest major version of Redis that can replace Valkey, which is a fork of Redis 7.
const OLDEST_REDIS: u32 = 7;
/// The download's directory in the cache.
const PREFIX: &str = "valkey";

/// A `valkey-server` or `redis-server` executable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binary {
    /// The path of the executable.
    pub path: PathBuf,
    /// Its version, such as `9.1.0`.
    pub version: String,
}

impl Binary {
    /// Searches for an installed Valkey, the download of `cargo xtask services up` and an installed Redis, in order.
    ///
    /// # Errors
    /// Fails if no server is found.
    pub fn find() -> Result<Self> {
        let downloaded = cache::base_dir().join(PREFIX).join("bin").join(PROGRAM);
        let is_recent =
            |redis: &Self| redis.version.split('.').next().and_then(|major| major.parse().ok()) >= Some(OLDEST_REDIS);
        let redis = || installed("redis-server").filter_map(Self::at).find(is_recent);
        installed(PROGRAM).chain([downloaded]).find_map(Self::at).or_else(redis).ok_or_else(|| {
            ServiceError::new(format!(
                "Valkey is not installed: set {URL_VARIABLE} to a running server (enough for tests without a private \
                 server), or put `{PROGRAM}` on the PATH, or run `cargo xtask services up`"
            ))
        })
    }

    /// Reads the version from output such as `Valkey server v=9.1.0 sha=30d80890:0`.
    fn at(path: PathBuf) -> Option<Self> {
        let output = run(Command::new(&path).arg("--version")).ok()?;
        let printed = String::from_utf8_lossy(&output.stdout);
        let version = printed.split_whitespace().find_map(|word| word.strip_prefix("v="))?.to_owned();
        Some(Self { path, version })
    }
}

/// Installs Valkey from conda-forge, unless [`Binary::find`] finds it. Does not need root.
///
/// # Errors
/// Fails if Valkey is not installed and `micromamba` cannot download it.
pub fn download(progress: &dyn Fn(&str)) -> Result<Binary> {
    if let Ok(binary) = Binary::find() {
        return Ok(binary);
    }
    progress(&format!("Valkey {MAJOR}: downloading with micromamba"));
    conda(&[&format!("{PROGRAM}={MAJOR}")], &cache::make_base_dir()?.join(PREFIX)).map_err(|error| {
        let advice = format!("install micromamba, or put `{PROGRAM}` on the PATH");
        ServiceError::new(format!("Valkey could not be downloaded ({advice}): {error}"))
    })?;
    Binary::find()
}
