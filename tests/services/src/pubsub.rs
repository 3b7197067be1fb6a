//! Google's Pub/Sub emulator: private instances, and the shared one of a test run.
//!
//! The emulator is not Google Cloud. It has no credentials or quotas, does not enforce the limits on attributes, accepts
//! several ordering keys in a request, and loses order when it redelivers. It comes only with the Google Cloud CLI, so
//! it is never downloaded.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::process::{Detached, Identity, Server, Spec, children, free_port, is_listening, on_path};
use crate::{Result, ServiceError, drivers, java, packages};

/// The environment variable that holds the endpoint of a running emulator, such as `http://127.0.0.1:8085`.
pub const URL_VARIABLE: &str = "OUTBOX_TEST_PUBSUB_URL";

const PYTHON_CLIENT: &str = "google-cloud-pubsub==2.44.1";
const JAR_PREFIX: &str = "cloud-pubsub-emulator-";
const SPEC: Spec = Spec {
    name: "the Pub/Sub emulator",
    dir_prefix: "outbox-pubsub",
    rotate_log: false,
    retry_on: None,
    drop_signal: "KILL",
};

/// An emulator on a free loopback port. It keeps everything in memory. `Drop` kills it.
#[derive(Debug)]
pub struct PubSub {
    port: u16,
    server: Server,
}

impl PubSub {
    /// Starts an emulator that is tuned for a quick start, and waits until it listens.
    ///
    /// # Errors
    /// Fails if the emulator is not installed or does not start.
    pub fn start() -> Result<Self> {
        Self::start_with(&["-Xmx1g", "-XX:TieredStopAtLevel=1"])
    }

    /// Like [`start`](Self::start), with the JVM's optimizing compiler.
    ///
    /// # Errors
    /// See [`start`](Self::start).
    pub fn start_for_benchmarks() -> Result<Self> {
        // The heap holds every message of a topic with retention. The emulator also leaks about 2 kB of direct memory
        // per message. Once that is full, it closes connections.
        Self::start_with(&["-Xms4g", "-Xmx4g", "-XX:MaxDirectMemorySize=4g"])
    }

    fn start_with(jvm_options: &[&str]) -> Result<Self> {
        let jar = find()?;
        let port = free_port()?;
        let mut server = Server::new(&SPEC)?;

        // An empty logging configuration stops the emulator from logging every header of every request.
        let mut command = java::tool("java");
        command.args(jvm_options);
        command.args(["-XX:+UseSerialGC", "-XX:-UsePerfData", "-Djava.util.logging.config.file=/dev/null"]);
        command.arg("-jar").arg(jar).arg("--host=127.0.0.1").arg(format!("--port={port}"));

        server.start(&mut command, |_| is_listening(port))?;
        Ok(Self { port, server })
    }

    /// The endpoint URL. It accepts any project.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://127.0.0.1:{}", self.port)
    }

    /// The emulator's process.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
    }

    /// Suspends the emulator with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the emulator cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.server.pause()
    }

    /// Resumes a paused emulator.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn resume(&self) -> Result<()> {
        self.server.resume()
    }

    /// Leaves the emulator running after this process exits.
    ///
    /// # Errors
    /// Fails if the emulator is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }
}

/// Returns the endpoint of the shared emulator: [`URL_VARIABLE`] if it is set, or else one that the first call starts
/// for this process. Tests must not pause it.
///
/// # Errors
/// Fails if the variable is not set and an emulator cannot be started.
pub fn shared() -> Result<String> {
    static SERVER: OnceLock<Result<PubSub>> = OnceLock::new();

    if let Ok(url) = std::env::var(URL_VARIABLE) {
        return Ok(url);
    }
    SERVER.get_or_init(PubSub::start).as_ref().map(PubSub::url).map_err(Clone::clone)
}

/// Returns the emulator's JAR, from the Google Cloud CLI on the `PATH` or from its Debian package.
///
/// # Errors
/// Fails if neither has it.
pub fn find() -> Result<PathBuf> {
    let mut installations = Vec::new();
    if let Some(gcloud) = on_path("gcloud").and_then(|link| link.canonicalize().ok()) {
        installations.extend(gcloud.ancestors().nth(2).map(Path::to_owned));
    }
    installations.push(PathBuf::from("/usr/lib/google-cloud-sdk"));

    for installation in installations {
        let libraries = installation.join("platform/pubsub-emulator/lib");
        if let Some(jar) = children(&libraries).find(|file| version_of(file).is_some()) {
            return Ok(jar);
        }
    }
    Err(ServiceError::new("the Pub/Sub emulator is not installed: run `gcloud components install pubsub-emulator`"))
}

/// The version of the installed emulator.
///
/// # Errors
/// See [`find`].
pub fn version() -> Result<String> {
    Ok(version_of(&find()?).unwrap_or_default().to_owned())
}

/// Downloads Google's Python client unless it is cached, and returns a command that runs Python with it.
///
/// # Errors
/// Fails if Python with pip is not installed, or the download fails.
pub fn python_client(progress: &dyn Fn(&str)) -> Result<Command> {
    drivers::python_with(&[packages::python(PYTHON_CLIENT, "about 15 MB", progress)?])
}

fn version_of(jar: &Path) -> Option<&str> {
    let name = jar.file_name()?.to_str()?.strip_prefix(JAR_PREFIX)?.strip_suffix(".jar")?;
    Some(name.trim_end_matches("-all"))
}
