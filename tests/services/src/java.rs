//! Maven downloads and JVM command lines for Kafka and Debezium.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cache::{lock, populate};
use crate::process::{homebrew, run};
use crate::{Result, ServiceError};

const MAVEN_GOAL: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.11.0:copy-dependencies";

/// How the JVM is tuned.
#[derive(Debug, Clone, Default)]
pub(crate) enum Profile {
    /// Minimal start-up cost: C1 compiler only and a small heap.
    #[default]
    FastStart,
    /// As `FastStart`, and writes a class data sharing archive to this file on exit.
    RecordClasses(PathBuf),
    /// The optimizing compiler and a 1 GiB heap.
    Throughput,
}

/// Creates `home` with the dependencies of `pom` in `libs`. `property` is a Maven property, as `name=value`.
pub(crate) fn download(home: &Path, pom: &str, property: &str) -> Result<()> {
    // Maven's local repository is not safe for concurrent processes.
    let _lock = lock("maven")?;
    populate(home, |work| {
        fs::write(work.join("pom.xml"), pom)
            .map_err(|error| ServiceError::with_context("can't write pom.xml", error))?;
        run(Command::new("mvn")
            .args(["--batch-mode", "--quiet", MAVEN_GOAL, "-DoutputDirectory=libs", "-DincludeScope=runtime"])
            .arg(format!("-D{property}"))
            .current_dir(work))
    })
}

/// A JDK program, from `JAVA_HOME`, Homebrew (which does not put its JDK on the `PATH`) or else the `PATH`.
pub(crate) fn tool(name: &str) -> Command {
    let jdks = std::env::var_os("JAVA_HOME").map(PathBuf::from).into_iter().chain(homebrew("opt/openjdk"));
    let path = jdks.map(|jdk| jdk.join("bin").join(name)).find(|path| path.is_file());
    Command::new(path.unwrap_or_else(|| PathBuf::from(name)))
}

pub(crate) fn class_archive(home: &Path) -> PathBuf {
    home.join("classes.jsa")
}

/// Builds a command that runs `main_class` from the installation at `home`, in the working directory `dir`.
pub(crate) fn command(home: &Path, dir: &Path, profile: &Profile, main_class: &str) -> Command {
    let mut command = tool("java");
    match profile {
        Profile::Throughput => command.args(["-Xms1g", "-Xmx1g"]),
        Profile::FastStart | Profile::RecordClasses(_) => {
            command.args(["-Xms128m", "-Xmx512m", "-XX:TieredStopAtLevel=1"])
        }
    };
    let archive = class_archive(home);
    if let Profile::RecordClasses(file) = profile {
        command.arg(format!("-XX:ArchiveClassesAtExit={}", file.display()));
    } else if archive.is_file() {
        // The class archive is safe to pass after a Java upgrade, because the JVM ignores one recorded by another
        // version.
        command.arg(format!("-XX:SharedArchiveFile={}", archive.display()));
    }
    command
        .args(["-XX:+UseSerialGC", "-XX:-UsePerfData", "-Xlog:disable"])
        .arg("-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")
        // Compression codecs unpack native libraries here, and a killed JVM does not delete them.
        .arg(format!("-Djava.io.tmpdir={}", dir.display()))
        .arg("-cp")
        .arg(home.join("libs/*"))
        .arg(main_class)
        .current_dir(dir);
    command
}
