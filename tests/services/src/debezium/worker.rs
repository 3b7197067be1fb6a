//! The JVM that runs connectors.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Stdio};

use super::connector::Connector;
use crate::cache::{base_dir, remove};
use crate::java::{self, Profile};
use crate::process::{Guard, HANG_GUARD, Identity, free_port, kill_and_reap, log_tail, private_dir, run, spawn_server};
use crate::{Result, ServiceError};

/// The version that is downloaded on first use.
pub const VERSION: &str = "3.7.1.Final";

const LOG_FILE: &str = "log";

/// JVM options for the embedded engine. The heap size is fixed, because the default grows with the machine's memory.
/// The young generation is large, because most objects live for only one batch.
const EMBEDDED_JVM_OPTIONS: [&str; 5] =
    ["-Xms384m", "-Xmx384m", "-Xmn256m", "-XX:+UseParallelGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn"];

/// Tunes Kafka Connect for throughput. A fixed set of compiler threads lets a benchmark measure their CPU time.
const BENCHMARK_JVM_OPTIONS: [&str; 7] = [
    "-Xms512m",
    "-Xmx512m",
    "-Xmn320m",
    "-XX:+UseParallelGC",
    "-XX:-UsePerfData",
    "-XX:-UseDynamicNumberOfCompilerThreads",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
];

/// A Debezium process. `Drop` kills it and removes its directory.
#[derive(Debug)]
pub struct Debezium {
    child: Child,
    process: Identity,
    dir: PathBuf,
    _guard: Guard,
}

impl Debezium {
    /// Starts a standalone Kafka Connect worker that publishes to `brokers`, without waiting for it to connect.
    ///
    /// # Errors
    /// Fails if Debezium cannot be downloaded or Java cannot be started.
    pub fn start_connect(brokers: &str, connectors: &[Connector]) -> Result<Self> {
        Self::start(|home, dir| {
            let (defaults, port) = (include_str!("worker.properties"), free_port()?);
            let worker = format!("{defaults}bootstrap.servers={brokers}\nlisteners=http://127.0.0.1:{port}\n");
            let main_class = "org.apache.kafka.connect.cli.ConnectStandalone";
            let mut command = java::command(home, dir, &Profile::FastStart, main_class);
            command.arg(write(dir, "worker.properties", &worker)?);
            for (index, connector) in connectors.iter().enumerate() {
                command.arg(write(dir, &format!("connector-{index}.properties"), &connector.properties)?);
            }
            spawn_server(&mut command, &dir.join(LOG_FILE))
        })
    }

    /// Starts a Kafka Connect worker with the optimizing compiler and no connectors, without waiting for it.
    /// `properties` are appended to the worker's configuration and must set `bootstrap.servers` and `listeners`.
    ///
    /// # Errors
    /// Fails if Debezium cannot be downloaded or Java cannot be started.
    pub fn start_connect_for_benchmarks(properties: &str) -> Result<Self> {
        Self::start(|home, dir| {
            let worker = [include_str!("worker.properties"), properties].concat();
            let mut command = java::tool("java");
            command.args(BENCHMARK_JVM_OPTIONS).arg("-cp").arg(home.join("libs/*")).current_dir(dir);
            command.arg("org.apache.kafka.connect.cli.ConnectStandalone");
            command.arg(write(dir, "worker.properties", &worker)?);
            spawn_server(&mut command, &dir.join(LOG_FILE))
        })
    }

    /// Starts the embedded engine, which writes one line per event to the returned pipe.
    ///
    /// # Errors
    /// Fails if Debezium cannot be downloaded or no JDK is installed.
    pub fn start_embedded(connector: Connector) -> Result<(Self, ChildStdout)> {
        let connector = connector.with("offset.storage.file.filename", "offsets");
        let mut debezium = Self::start(|home, dir| {
            let class_path = compile_embedded(home, dir)?;
            let mut command = java::tool("java");
            command.args(EMBEDDED_JVM_OPTIONS).args(["-cp", &class_path, "PrintEvents"]).current_dir(dir);
            command.arg(write(dir, "connector.properties", &connector.properties)?);
            File::create(dir.join(LOG_FILE))
                .and_then(|log| command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log).spawn())
                .map_err(|error| ServiceError::with_context("can't start Java", error))
        })?;
        let output = debezium.child.stdout.take().ok_or_else(|| ServiceError::new("Debezium has no output pipe"))?;
        Ok((debezium, output))
    }

    fn start(spawn: impl FnOnce(&Path, &Path) -> Result<Child>) -> Result<Self> {
        let home = install()?;
        let dir = private_dir("outbox-debezium")?;
        let mut guard = Guard::new(&dir)?;
        let child = spawn(&home, &dir)?;
        let exited = || ServiceError::new(format!("Debezium exited at start-up: {}", log_tail(&dir.join(LOG_FILE))));
        let process = Identity::of(child.id()).ok_or_else(exited)?;
        guard.watch(&process)?;
        Ok(Self { child, process, dir, _guard: guard })
    }

    /// The JVM's process.
    #[must_use]
    pub fn process(&self) -> &Identity {
        &self.process
    }

    /// The warnings and errors logged so far.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.dir.join(LOG_FILE)).unwrap_or_else(|error| format!("can't read the log: {error}"))
    }

    /// Sends `SIGTERM` and waits for the process to exit. Kafka Connect commits its offsets first.
    ///
    /// # Errors
    /// Fails if the process hangs.
    pub fn stop(self) -> Result<()> {
        self.process.signal("TERM")?;
        self.process.wait_gone(HANG_GUARD)
    }
}

impl Drop for Debezium {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("Debezium's log:\n{}", self.log());
        }
        if let Err(error) = kill_and_reap(&mut self.child) {
            eprintln!("can't kill Debezium: {error}");
        }
    }
}

/// Compiles the embedded engine's Java program with all lints enabled, without running it.
///
/// # Errors
/// Fails if Debezium cannot be downloaded, no JDK is installed, or `javac` reports a warning.
pub fn lint() -> Result<()> {
    let home = install()?;
    let dir = private_dir("outbox-debezium")?;
    let compiled = compile_embedded(&home, &dir);
    remove(&dir)?;
    compiled.map(drop)
}

/// Compiles `PrintEvents.java`, which runs the embedded engine, into `dir` and returns its class path.
fn compile_embedded(home: &Path, dir: &Path) -> Result<String> {
    let class_path = format!("{}/libs/*:{}", home.display(), dir.display());
    let source = write(dir, "PrintEvents.java", include_str!("PrintEvents.java"))?;
    run(java::tool("javac").args(["-Xlint:all", "-Werror", "-cp", &class_path]).arg(source))?;
    Ok(class_path)
}

fn install() -> Result<PathBuf> {
    let home = base_dir().join(format!("debezium-{VERSION}"));
    if !home.is_dir() {
        java::download(&home, include_str!("pom.xml"), &format!("release={VERSION}")).map_err(|error| {
            ServiceError::with_context("can't download Debezium (install Maven and JDK 25 or newer)", error)
        })?;
    }
    Ok(home)
}

fn write(dir: &Path, name: &str, text: &str) -> Result<PathBuf> {
    let path = dir.join(name);
    fs::write(&path, text).map_err(|error| ServiceError::with_context(&format!("can't write {name}"), error))?;
    Ok(path)
}
