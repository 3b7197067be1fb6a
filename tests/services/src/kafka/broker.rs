//! Launches a private Kafka broker that tests can stop, kill and pause.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use super::config::{Membership, Ports};
use super::{Options, admin, binaries, find};
use crate::process::{Detached, Identity, Server, Spec, is_listening, run};
use crate::{Result, ServiceError, cache, java};

const SPEC: Spec =
    Spec { name: "Kafka", dir_prefix: "outbox-kafka", rotate_log: false, retry_on: None, drop_signal: "KILL" };

const CONFIG_FILE: &str = "server.properties";
const CLUSTER_ID: &str = "b3V0Ym94LXRlc3RrYWZrYQ";

/// Shortens the broker's session timeout to speed up restarts. The controller rejects a restarted broker until the
/// session of its previous process has expired.
const RESTART_ARGUMENTS: [&str; 2] = ["--override", "broker.session.timeout.ms=1500"];

/// A broker on a loopback port with its own directory. `Drop` kills it and removes the directory.
#[derive(Debug)]
pub struct Kafka {
    home: PathBuf,
    options: Options,
    ports: Ports,
    server: Server,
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
            let membership = Some(Membership { node_id, nodes: ports.to_vec(), controllers: 3, settings: "" });
            std::thread::spawn(move || Self::start_on(Options { membership, ..Options::default() }, ports[node_id]))
        });
        let nodes = threads.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)));
        nodes.into_iter().collect()
    }

    /// Returns an iterator that starts the three nodes of a cluster, one per call. Only the first is a controller.
    /// `settings` are further lines of `server.properties`.
    ///
    /// # Errors
    /// As [`Kafka::start`].
    pub fn start_one_by_one(settings: &'static str) -> Result<impl Iterator<Item = Result<Self>>> {
        let ports = [Ports::pick(None)?, Ports::pick(None)?, Ports::pick(None)?];
        Ok((0..ports.len()).map(move |node_id| {
            let membership = Some(Membership { node_id, nodes: ports.to_vec(), controllers: 1, settings });
            Self::start_on(Options { membership, ..Options::default() }, ports[node_id])
        }))
    }

    fn start_on(options: Options, ports: Ports) -> Result<Self> {
        let home = options.version.map_or_else(find, binaries::version)?;
        let mut broker = Self { home, options, ports, server: Server::new(&SPEC)? };
        broker.prepare_storage()?;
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

    /// The port of [`address`](Self::address).
    #[must_use]
    pub fn port(&self) -> u16 {
        self.ports.client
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
        self.server.log()
    }

    /// The broker's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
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
        self.server.stop("KILL")
    }

    /// Shuts the broker down gracefully and waits for it to exit.
    ///
    /// # Errors
    /// Fails if the broker hangs.
    pub fn stop(&mut self) -> Result<()> {
        self.server.stop("TERM")
    }

    /// Starts a stopped or killed broker on its port and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if the broker is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        if self.options.membership.is_some() { self.launch(&[]) } else { self.launch(&RESTART_ARGUMENTS) }
    }

    /// Suspends the broker with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the broker is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.server.pause()
    }

    /// Resumes a paused broker.
    ///
    /// # Errors
    /// Fails if the broker is not running.
    pub fn resume(&self) -> Result<()> {
        self.server.resume()
    }

    /// Leaves the broker running after this process exits.
    ///
    /// # Errors
    /// Fails if the broker is not running.
    pub fn detach(self) -> Result<Detached> {
        let url = self.url();
        self.server.detach(url)
    }

    /// Writes the configuration and the storage. Formatting starts a JVM, so plain brokers copy its result.
    fn prepare_storage(&self) -> Result<()> {
        let dir = self.server.dir();
        fs::write(dir.join(CONFIG_FILE), self.options.properties(self.ports))
            .map_err(|error| ServiceError::with_context("can't write the broker's configuration", error))?;
        if self.options.membership.is_some() || self.options.security.is_some() {
            return self.format_storage();
        }

        let template = cache::template_dir("kafka", &self.home.join("libs"))?;
        if template.is_dir() {
            return run(Command::new("cp").arg("-R").arg(template.join("data")).arg(dir)).map(drop);
        }
        self.format_storage()?;
        cache::populate(&template, |staging| run(Command::new("cp").arg("-R").arg(dir.join("data")).arg(staging)))
    }

    fn format_storage(&self) -> Result<()> {
        let dir = self.server.dir();
        let mut command = java::command(&self.home, dir, &java::Profile::FastStart, "kafka.tools.StorageTool");
        command.args(["format", "--cluster-id", CLUSTER_ID, "--config", CONFIG_FILE]);
        if let Some(security) = &self.options.security {
            security
                .write_certificates(dir)
                .map_err(|error| ServiceError::with_context("can't write the broker's certificates", error))?;
            for credential in security.scram_credentials() {
                command.arg("--add-scram").arg(credential);
            }
        }
        run(&mut command)
            .map(drop)
            .map_err(|error| ServiceError::with_context("can't format Kafka's storage (needs Java 25 or newer)", error))
    }

    fn launch(&mut self, arguments: &[&str]) -> Result<()> {
        let address = self.address();
        let secured_ports = self.options.security.is_some().then_some([self.ports.tls, self.ports.sasl]);
        let mut command = java::command(&self.home, self.server.dir(), &self.options.profile, "kafka.Kafka");
        command.arg(CONFIG_FILE).args(arguments);
        self.server
            .start(&mut command, |_| secured_ports.into_iter().flatten().all(is_listening) && admin::responds(&address))
    }
}
