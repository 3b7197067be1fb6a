//! Launches a private Kafka broker that tests can stop, kill and pause.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::process::Child;
use std::time::Duration;

use super::config::{Membership, Ports};
use super::{Options, admin, download, find};
use crate::process::{Guard, Identity, is_listening, log_tail, private_dir, run, spawn_server, wait_until};
use crate::{Result, ServiceError, java};

/// Start-up takes about 3 s on an idle machine.
const START_TIMEOUT: Duration = Duration::from_secs(120);

/// A graceful shutdown takes under 1 s, or about 5 s when the JVM writes a class archive.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

const CONFIG_FILE: &str = "server.properties";
const CLUSTER_ID: &str = "b3V0Ym94LXRlc3RrYWZrYQ";

/// The controller rejects a restarted broker until the session of the previous process has expired.
const RESTART_ARGUMENTS: [&str; 2] = ["--override", "broker.session.timeout.ms=1500"];

/// A broker on a loopback port with its own directory. `Drop` kills it and removes the directory.
#[derive(Debug)]
pub struct Kafka {
    home: PathBuf,
    options: Options,
    dir: PathBuf,
    ports: Ports,
    server: Option<Child>,
    guard: Option<Guard>,
}

/// What is needed to find a broker again that outlives the process that started it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detached {
    /// The broker.
    pub process: Identity,
    /// Its directory, to be removed after the process.
    pub dir: PathBuf,
    /// Where it listens.
    pub url: String,
}

impl Kafka {
    /// Starts a broker and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if [`find`] fails or the broker does not start. The message includes the end of the log.
    pub fn start(options: Options) -> Result<Self> {
        let ports = Ports::pick(options.port)?;
        Self::start_on(options, ports)
    }

    /// Starts three nodes, each a broker and a controller. A node's ID is its index in the result.
    ///
    /// Topics have three replicas and `min.insync.replicas=2`. Restarting a node requires another running node.
    ///
    /// # Errors
    /// As [`Kafka::start`].
    pub fn start_cluster() -> Result<Vec<Self>> {
        let ports = [Ports::pick(None)?, Ports::pick(None)?, Ports::pick(None)?];
        // The nodes start concurrently, because none becomes ready without a controller quorum.
        let threads = [0, 1, 2].map(|node_id| {
            let membership = Some(Membership { node_id, nodes: ports.to_vec() });
            std::thread::spawn(move || Self::start_on(Options { membership, ..Options::default() }, ports[node_id]))
        });
        let nodes = threads.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        nodes.into_iter().collect()
    }

    fn start_on(options: Options, ports: Ports) -> Result<Self> {
        let home = options.version.map_or_else(find, download::version)?;
        let dir = private_dir("outbox-kafka")?;
        let guard = Some(Guard::new(&dir)?);
        let mut broker = Self { home, options, dir, ports, server: None, guard };
        broker.format_storage()?;
        broker.launch(&[])?;
        Ok(broker)
    }

    /// The broker's URL, as `kafka://host:port`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("kafka://{}", self.address())
    }

    /// The broker's `host:port`, which does not change across restarts.
    #[must_use]
    pub fn address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.client)
    }

    /// The `host:port` of the mutual TLS listener. Requires [`Options::with_security`].
    #[must_use]
    pub fn tls_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.tls)
    }

    /// The `host:port` of the SASL over TLS listener. Requires [`Options::with_security`].
    #[must_use]
    pub fn sasl_address(&self) -> String {
        format!("127.0.0.1:{}", self.ports.sasl)
    }

    /// The broker's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    /// The broker's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.as_ref().and_then(|child| Identity::of(child.id()))
    }

    /// Creates a topic and waits until its partitions accept writes.
    ///
    /// # Errors
    /// Fails if the broker is unreachable or rejects the topic.
    pub fn create_topic(&self, name: &str, partitions: u32) -> Result<()> {
        admin::create_topic(&self.address(), name, partitions, &[])
    }

    /// Kills the broker with `SIGKILL`. Acknowledged records survive.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.end("KILL")
    }

    /// Shuts the broker down gracefully and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the broker does not exit within 60 s.
    pub fn stop(&mut self) -> Result<()> {
        self.end("TERM")
    }

    /// Starts a stopped or killed broker on its port and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if the broker is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        if self.server.is_some() {
            return Err(ServiceError::new("Kafka runs already"));
        }
        if self.options.membership.is_some() { self.launch(&[]) } else { self.launch(&RESTART_ARGUMENTS) }
    }

    /// Suspends the broker with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the broker is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.running()?.pause()
    }

    /// Resumes a paused broker.
    ///
    /// # Errors
    /// Fails if the broker is not running.
    pub fn resume(&self) -> Result<()> {
        self.running()?.signal("CONT")
    }

    /// Leaves the broker running after this process exits.
    ///
    /// # Errors
    /// Fails if the broker is not running.
    pub fn detach(mut self) -> Result<Detached> {
        let process = self.running()?;
        if let Some(guard) = self.guard.take() {
            guard.release()?;
        }
        self.server = None;
        Ok(Detached { process, dir: self.dir.clone(), url: self.url() })
    }

    fn format_storage(&self) -> Result<()> {
        fs::set_permissions(&self.dir, fs::Permissions::from_mode(0o700))
            .and_then(|()| fs::write(self.dir.join(CONFIG_FILE), self.options.properties(self.ports)))
            .map_err(|error| ServiceError::with_context("can't write the broker's configuration", error))?;
        let mut command = java::command(&self.home, &self.dir, &java::Profile::FastStart, "kafka.tools.StorageTool");
        command.args(["format", "--cluster-id", CLUSTER_ID, "--config", CONFIG_FILE]);
        if let Some(security) = &self.options.security {
            security
                .write_certificates(&self.dir)
                .map_err(|error| ServiceError::with_context("can't write the broker's certificates", error))?;
            for credential in security.scram_credentials() {
                command.arg("--add-scram").arg(credential);
            }
        }
        run(&mut command)
            .map(drop)
            .map_err(|error| ServiceError::with_context("can't format Kafka's storage (needs Java 17 or newer)", error))
    }

    fn launch(&mut self, arguments: &[&str]) -> Result<()> {
        let (log, address) = (self.log(), self.address());
        let mut command = java::command(&self.home, &self.dir, &self.options.profile, "kafka.Kafka");
        let mut child = spawn_server(command.arg(CONFIG_FILE).args(arguments), &log)?;
        if let (Some(guard), Some(process)) = (self.guard.as_mut(), Identity::of(child.id())) {
            guard.watch(&process)?;
        }
        let secured_ports = self.options.security.is_some().then_some([self.ports.tls, self.ports.sasl]);
        let mut exited = None;
        let ready = wait_until(START_TIMEOUT, || {
            exited = child.try_wait().ok().flatten();
            exited.is_some() || (secured_ports.into_iter().flatten().all(is_listening) && admin::responds(&address))
        });
        if let Some(status) = exited {
            return Err(ServiceError::new(format!("Kafka exited during start-up ({status}): {}", log_tail(&log))));
        }
        // Stored even after a timeout, so that `Drop` reaps the process.
        self.server = Some(child);
        if ready {
            return Ok(());
        }
        Err(ServiceError::new(format!("Kafka was not ready within {START_TIMEOUT:?}: {}", log_tail(&log))))
    }

    fn running(&self) -> Result<Identity> {
        self.process().ok_or_else(|| ServiceError::new("Kafka is not running"))
    }

    fn end(&mut self, signal: &str) -> Result<()> {
        let Some(mut child) = self.server.take() else { return Ok(()) };
        if let Some(process) = Identity::of(child.id()) {
            process.signal(signal)?;
            if let Err(error) = process.wait_gone(STOP_TIMEOUT) {
                self.server = Some(child);
                return Err(error);
            }
        }
        child.wait().map(|_| ()).map_err(|error| ServiceError::with_context("can't wait for Kafka", error))
    }
}

impl Drop for Kafka {
    fn drop(&mut self) {
        // The guard kills the broker and removes the directory.
        drop(self.guard.take());
        if let Some(mut child) = self.server.take()
            && let Err(error) = child.wait()
        {
            eprintln!("the Kafka broker could not be waited for: {error}");
        }
    }
}
