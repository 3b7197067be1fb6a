//! JVM command lines for the broker and Kafka's tools.

use std::path::{Path, PathBuf};
use std::process::Command;

/// How the JVM is tuned.
#[derive(Debug, Clone, Default)]
pub(super) enum Profile {
    /// Minimal start-up cost: C1 compiler only and a small heap.
    #[default]
    FastStart,
    /// As `FastStart`, and writes a class data sharing archive to this file on exit.
    RecordClasses(PathBuf),
    /// The optimizing compiler and a 1 GiB heap.
    Throughput,
}

pub(super) fn class_archive(home: &Path) -> PathBuf {
    home.join("classes.jsa")
}

/// Builds a command that runs `main_class` from the installation at `home`, in the working directory `dir`.
pub(super) fn command(home: &Path, dir: &Path, profile: &Profile, main_class: &str) -> Command {
    let java = std::env::var_os("JAVA_HOME").map(|jdk| PathBuf::from(jdk).join("bin/java"));
    let mut command = Command::new(java.filter(|java| java.is_file()).unwrap_or_else(|| PathBuf::from("java")));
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
        // The JVM ignores an archive recorded by another Java version.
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
