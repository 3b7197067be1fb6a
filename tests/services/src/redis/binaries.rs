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

/// The major version of Redis itself that [`download_redis`] provides.
const REDIS_MAJOR: u32 = 8;
const REDIS_PROGRAM: &str = "redis-server";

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
        let redis = || installed(REDIS_PROGRAM).filter_map(Self::at).find(|redis| redis.major() >= Some(OLDEST_REDIS));
        installed(PROGRAM).chain([downloaded]).find_map(Self::at).or_else(redis).ok_or_else(|| {
            ServiceError::new(format!(
                "Valkey is not installed: set {URL_VARIABLE} to a running server (enough for tests without a private \
                 server), or put `{PROGRAM}` on the PATH, or run `cargo xtask services up`"
            ))
        })
    }

    fn major(&self) -> Option<u32> {
        self.version.split('.').next()?.parse().ok()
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

/// Installs Redis 8 from conda-forge, unless it is installed. With `appendfsync everysec`, it keeps a `WAITAOF` waiting
/// about ten times as long as Valkey 9 does.
///
/// # Errors
/// Fails if Redis 8 is not installed and `micromamba` cannot download it.
pub fn download_redis(progress: &dyn Fn(&str)) -> Result<Binary> {
    let target = cache::make_base_dir()?.join(format!("redis-{REDIS_MAJOR}"));
    let find = || {
        let paths = installed(REDIS_PROGRAM).chain([target.join("bin").join(REDIS_PROGRAM)]);
        paths.filter_map(Binary::at).find(|redis| redis.major() == Some(REDIS_MAJOR))
    };
    if let Some(binary) = find() {
        return Ok(binary);
    }

    progress(&format!("Redis {REDIS_MAJOR}: downloading with micromamba"));
    conda(&[&format!("{REDIS_PROGRAM}={REDIS_MAJOR}")], &target)?;
    find().ok_or_else(|| ServiceError::new(format!("the download has no `{REDIS_PROGRAM}` that runs")))
}
