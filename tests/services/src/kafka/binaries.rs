//! Locates an installation of Apache Kafka.

use std::fs;
use std::path::PathBuf;

use super::URL_VARIABLE;
use crate::cache::base_dir;
use crate::process::homebrew;
use crate::{Result, ServiceError, java};

/// The version that is downloaded.
pub const VERSION: &str = "4.4.0";

/// The oldest version that the Kafka publisher is tested with.
pub const OLDEST_VERSION: &str = "3.6.2";

/// Selects another Kafka installation: a directory with the JAR files in `libs`.
pub const HOME_VARIABLE: &str = "OUTBOX_TEST_KAFKA_HOME";

/// Returns the installation named by [`HOME_VARIABLE`], the downloaded one or Homebrew's, in that order.
///
/// # Errors
/// Fails if no installation exists.
pub fn find() -> Result<PathBuf> {
    let named = std::env::var_os(HOME_VARIABLE).and_then(|home| fs::canonicalize(home).ok());
    let mut homes = named.into_iter().chain([download_dir()]).chain(homebrew("opt/kafka/libexec"));
    homes.find(|home| home.join("libs").is_dir()).ok_or_else(|| {
        ServiceError::new(format!(
            "Kafka is not installed: set {URL_VARIABLE} to a running broker, or run `cargo xtask services up`"
        ))
    })
}

/// Returns the installation of a specific version, downloading it if necessary.
pub(super) fn version(version: &str) -> Result<PathBuf> {
    let home = base_dir().join(format!("kafka-{version}"));
    if !home.join("libs").is_dir() {
        java::download(&home, include_str!("pom.xml"), &format!("kafka.version={version}"))?;
    }
    Ok(home)
}

/// The installation directory of [`VERSION`].
pub(super) fn download_dir() -> PathBuf {
    base_dir().join(format!("kafka-{VERSION}"))
}
