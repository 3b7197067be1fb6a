//! Locates Apache Kafka, or downloads it with Maven.

use std::fs;
use std::path::{Path, PathBuf};

use super::{Kafka, Options, URL_VARIABLE};
use crate::install::{base_dir, move_into_place, staging_path};
use crate::java::{self, Profile, class_archive};
use crate::{Result, ServiceError};

/// The version that is downloaded.
pub const VERSION: &str = "4.4.0";

/// The oldest version that the Kafka publisher is tested with.
pub const OLDEST_VERSION: &str = "3.6.2";

/// Selects another Kafka installation: a directory with the JAR files in `libs`.
pub const HOME_VARIABLE: &str = "OUTBOX_TEST_KAFKA_HOME";

/// Returns the installation named by [`HOME_VARIABLE`], or else the downloaded one.
///
/// # Errors
/// Fails if neither installation exists.
pub fn find() -> Result<PathBuf> {
    let named = std::env::var_os(HOME_VARIABLE).and_then(|home| fs::canonicalize(home).ok());
    named.into_iter().chain([download_dir()]).find(|home| home.join("libs").is_dir()).ok_or_else(|| {
        ServiceError::new(format!(
            "Kafka is not installed: set {URL_VARIABLE} to a running broker, or run `cargo xtask services up`"
        ))
    })
}

/// Downloads Apache Kafka with Maven unless it is already installed, and returns the installation directory.
///
/// # Errors
/// Fails if Maven or Java is not installed, or the download fails.
pub fn download(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    if let Ok(home) = find() {
        return Ok(home);
    }
    let home = download_dir();
    progress(&format!("Apache Kafka {VERSION}: downloading with Maven (about 45 MB)"));
    java::download(&home, include_str!("pom.xml"), &format!("kafka.version={VERSION}")).map_err(|error| {
        ServiceError::new(format!("Kafka could not be downloaded (install Maven and Java 17 or newer): {error}"))
    })?;
    if let Err(error) = archive_classes(&home) {
        progress(&format!("Apache Kafka {VERSION}: continuing without class data sharing: {error}"));
    }
    Ok(home)
}

/// Returns the installation of a specific version, downloading it if necessary.
pub(super) fn version(version: &str) -> Result<PathBuf> {
    let home = base_dir().join(format!("kafka-{version}"));
    if !home.join("libs").is_dir() {
        java::download(&home, include_str!("pom.xml"), &format!("kafka.version={version}"))?;
    }
    Ok(home)
}

fn download_dir() -> PathBuf {
    base_dir().join(format!("kafka-{VERSION}"))
}

/// Runs a broker once to record a class data sharing archive, which halves the CPU time of later starts.
///
/// The archive contains the paths of the JAR files, so they must already be in their final location.
fn archive_classes(home: &Path) -> Result<()> {
    let archive = class_archive(home);
    let partial = staging_path(&archive);
    let mut broker = Kafka::start(Options { profile: Profile::RecordClasses(partial.clone()), ..Options::default() })?;
    broker.create_topic("warm-up", 1)?;
    broker.stop()?;
    move_into_place(&partial, &archive)
}
