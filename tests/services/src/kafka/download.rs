//! Downloads the default version of Apache Kafka with Maven and records its class data sharing archive.

use std::path::{Path, PathBuf};

use super::binaries::{VERSION, download_dir, find};
use super::{Kafka, Options};
use crate::cache::{move_into_place, staging_path};
use crate::java::{self, Profile, class_archive};
use crate::{Result, ServiceError};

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
        ServiceError::new(format!("Kafka could not be downloaded (install Maven and Java 25 or newer): {error}"))
    })?;
    if let Err(error) = archive_classes(&home) {
        progress(&format!("Apache Kafka {VERSION}: continuing without class data sharing: {error}"));
    }
    Ok(home)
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
