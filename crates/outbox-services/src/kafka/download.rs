//! Locates Apache Kafka, or downloads it with Maven.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::java::{Profile, class_archive};
use super::{Kafka, Options, URL_VARIABLE};
use crate::install::{base_dir, fresh, make_base_dir, part_of, publish, remove};
use crate::process::run;
use crate::{Result, ServiceError};

/// The version that is downloaded.
pub const VERSION: &str = "4.4.0";

/// Selects another Kafka installation: a directory with the JAR files in `libs`.
pub const HOME_VARIABLE: &str = "OUTBOX_TEST_KAFKA_HOME";

const MAVEN_GOAL: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies";

/// Returns the installation named by [`HOME_VARIABLE`], or else the downloaded one.
///
/// # Errors
/// When neither exists.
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
/// When Maven or Java is missing, or the download fails.
pub fn download(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    if let Ok(home) = find() {
        return Ok(home);
    }
    make_base_dir()?;
    let home = download_dir();
    progress(&format!("Apache Kafka {VERSION}: downloading with Maven (about 45 MB)"));
    let work = fresh(&part_of(&home))?;
    let fetched = fetch_jars(&work).and_then(|()| publish(&work, &home));
    remove(&work)?;
    fetched.map_err(|error| {
        ServiceError::new(format!("Kafka could not be downloaded (install Maven and Java 17 or newer): {error}"))
    })?;
    if let Err(error) = archive_classes(&home) {
        progress(&format!("Apache Kafka {VERSION}: continuing without class data sharing: {error}"));
    }
    Ok(home)
}

fn download_dir() -> PathBuf {
    base_dir().join(format!("kafka-{VERSION}"))
}

fn fetch_jars(dir: &Path) -> Result<()> {
    fs::write(dir.join("pom.xml"), include_str!("pom.xml"))
        .map_err(|error| ServiceError::while_doing("can't write pom.xml", error))?;
    run(Command::new("mvn")
        .args(["--batch-mode", "--quiet", MAVEN_GOAL, "-DoutputDirectory=libs", "-DincludeScope=runtime"])
        .arg(format!("-Dkafka.version={VERSION}"))
        .current_dir(dir))
    .map(drop)
}

/// Runs a broker once to record a class data sharing archive, which halves the CPU time of later starts.
///
/// The archive contains the paths of the JAR files, so they must already be in their final location.
fn archive_classes(home: &Path) -> Result<()> {
    let archive = class_archive(home);
    let partial = part_of(&archive);
    let mut broker = Kafka::start(Options { profile: Profile::RecordClasses(partial.clone()), ..Options::default() })?;
    broker.create_topic("warm-up", 1)?;
    broker.stop()?;
    publish(&partial, &archive)
}
