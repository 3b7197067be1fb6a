//! Launches a private RabbitMQ node that tests can stop, kill, pause and block.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use super::Binaries;
use super::tls::{self, Tls};
use crate::process::{HANG_GUARD, Identity, Server, Spec, free_port, is_listening, log_tail, run, wait_until};
use crate::{Result, ServiceError};

const SPEC: Spec = Spec {
    name: "RabbitMQ",
    dir_prefix: "outbox-amqp",
    rotate_log: true,
    // A restart right after a kill fails with this message until the port mapper (`epmd`) drops the old node's name.
    retry_on: Some("already running"),
    drop_signal: "KILL",
};

/// The file with the cluster's shared secret, which Erlang generates when the first node starts.
const COOKIE_FILE: &str = "home/.erlang.cookie";

/// The management plugin and the `rabbitmq_*` applications that it and the server depend on.
const PLUGINS: [&str; 4] =
    ["rabbitmq_management-", "rabbitmq_management_agent-", "rabbitmq_prelaunch-", "rabbitmq_web_dispatch-"];

/// The loopback ports of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Ports {
    amqp: u16,
    distribution: u16,
    mapper: u16,
    management: u16,
    tls: u16,
}

impl Ports {
    fn pick() -> Result<Self> {
        Ok(Self {
            amqp: free_port()?,
            distribution: free_port()?,
            mapper: free_port()?,
            management: free_port()?,
            tls: free_port()?,
        })
    }
}

/// A node on free loopback ports with its own directory. `Drop` kills the node and its port mapper and removes the
/// directory.
#[derive(Debug)]
pub struct RabbitMq {
    binaries: Binaries,
    ports: Ports,
    server: Server,
}

/// A node that keeps running after the process that started it has exited.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Detached {
    /// The node and its port mapper.
    pub processes: Vec<Identity>,
    /// The node's directory, which the caller must remove after stopping the processes.
    pub dir: PathBuf,
    /// The AMQP URL.
    pub url: String,
    /// The URL of the management API.
    pub management_url: String,
}

impl RabbitMq {
    /// Starts a node and waits until it accepts connections. The user name and password are `guest`.
    ///
    /// # Errors
    /// Fails if [`Binaries::find`] fails or the node does not start. The message includes the end of the log.
    pub fn start() -> Result<Self> {
        Self::start_node(None, &[])
    }

    /// Starts a node with an additional TLS listener on [`RabbitMq::tls_port`].
    ///
    /// # Errors
    /// As [`RabbitMq::start`].
    pub fn start_with_tls(tls: &Tls<'_>) -> Result<Self> {
        Self::start_node(Some(tls), &[])
    }

    /// Starts three clustered nodes. They share the first node's port mapper, so drop them together.
    ///
    /// Restarting a node requires another running node.
    ///
    /// # Errors
    /// As [`RabbitMq::start`].
    pub fn start_cluster() -> Result<Vec<Self>> {
        let mut nodes = Vec::new();
        for _ in 0..3 {
            nodes.push(Self::start_node(None, &nodes)?);
        }
        Ok(nodes)
    }

    fn start_node(tls: Option<&Tls<'_>>, peers: &[Self]) -> Result<Self> {
        let binaries = Binaries::find()?;
        let mut broker = Self { binaries, server: Server::new(&SPEC)?, ports: Ports::pick()? };
        broker.write_config(tls, peers)?;
        if let Some(first) = peers.first() {
            broker.ports.mapper = first.ports.mapper;
            fs::copy(first.dir().join(COOKIE_FILE), broker.dir().join(COOKIE_FILE))
                .map_err(|error| ServiceError::with_context("can't copy the Erlang cookie", error))?;
        } else {
            broker.start_mapper()?;
        }
        broker.start_again()?;
        Ok(broker)
    }

    /// The Erlang node name.
    #[must_use]
    pub fn name(&self) -> String {
        format!("outbox{}@localhost", self.ports.amqp)
    }

    /// The AMQP URL of the default virtual host.
    #[must_use]
    pub fn url(&self) -> String {
        format!("amqp://guest:guest@127.0.0.1:{}/%2f", self.ports.amqp)
    }

    /// The base URL of the management API, for requests such as `GET /api/queues`.
    #[must_use]
    pub fn management_url(&self) -> String {
        format!("http://guest:guest@127.0.0.1:{}", self.ports.management)
    }

    /// The AMQP port, which does not change across restarts.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.ports.amqp
    }

    /// The port of the TLS listener. Requires [`RabbitMq::start_with_tls`].
    #[must_use]
    pub fn tls_port(&self) -> u16 {
        self.ports.tls
    }

    /// Replaces the certificate that the node presents to new connections. Takes 1 to 3 s.
    ///
    /// # Errors
    /// Fails if the files cannot be written or `rabbitmqctl` fails.
    pub fn renew_certificate(&self, cert_pem: &str, key_pem: &str) -> Result<()> {
        tls::renew(self.dir(), cert_pem, key_pem)
            .map_err(|error| ServiceError::with_context("can't write the broker's certificate", error))?;
        self.ctl(&["eval", "ssl:clear_pem_cache()."]).map(|_| ())
    }

    /// The node's log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.server.log()
    }

    /// The node's process, or `None` if it is stopped.
    #[must_use]
    pub fn process(&self) -> Option<Identity> {
        self.server.process()
    }

    /// Kills the node with `SIGKILL`. Persistent messages in durable queues survive.
    ///
    /// # Errors
    /// Fails if the process cannot be signalled.
    pub fn kill9(&mut self) -> Result<()> {
        self.server.stop("KILL")
    }

    /// Shuts the node down gracefully and waits for it to exit, which takes up to 7 s.
    ///
    /// # Errors
    /// Fails if the node hangs.
    pub fn stop(&mut self) -> Result<()> {
        self.server.stop("TERM")
    }

    /// Starts a stopped or killed node on the same ports and waits until it accepts connections.
    ///
    /// # Errors
    /// Fails if the node is already running or does not start.
    pub fn start_again(&mut self) -> Result<()> {
        let Ports { amqp, management, .. } = self.ports;
        let (mut command, log) = (self.command("rabbitmq-server"), self.log());
        // The plain listener opens before the TLS listener, so also wait for the end of the startup banner.
        let booted = || fs::read_to_string(&log).is_ok_and(|text| text.contains("completed with"));
        self.server.start(&mut command, |_| booted() && accepts_amqp(amqp) && is_listening(management))
    }

    /// Suspends the node with `SIGSTOP`. Connections stay open but receive no responses.
    ///
    /// # Errors
    /// Fails if the node is not running or cannot be suspended.
    pub fn pause(&self) -> Result<()> {
        self.server.pause()
    }

    /// Resumes a paused node.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn resume(&self) -> Result<()> {
        self.server.resume()
    }

    /// Raises the memory alarm, which blocks publishing connections without returning an error. Takes 1 to 3 s.
    ///
    /// # Errors
    /// Fails if `rabbitmqctl` fails.
    pub fn block_memory(&self) -> Result<()> {
        self.ctl(&["set_vm_memory_high_watermark", "0"]).map(|_| ())
    }

    /// Clears the memory alarm.
    ///
    /// # Errors
    /// Fails if `rabbitmqctl` fails.
    pub fn unblock_memory(&self) -> Result<()> {
        self.ctl(&["set_vm_memory_high_watermark", "0.4"]).map(|_| ())
    }

    /// Runs `rabbitmqctl` and returns its output. Each call takes 1 to 3 s.
    ///
    /// # Errors
    /// Fails if the command exits with an error.
    pub fn ctl(&self, arguments: &[&str]) -> Result<String> {
        let output = run(self.command("rabbitmqctl").arg("--quiet").args(arguments))?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Leaves the node running after this process exits.
    ///
    /// # Errors
    /// Fails if the node is not running.
    pub fn detach(self) -> Result<Detached> {
        let (url, management_url, mapper) = (self.url(), self.management_url(), self.server.sidecar());
        let node = self.server.detach(url)?;
        let processes = std::iter::once(node.process).chain(mapper).collect();
        Ok(Detached { processes, dir: node.dir, url: node.url, management_url })
    }

    fn dir(&self) -> &Path {
        self.server.dir()
    }

    fn write_config(&self, tls: Option<&Tls<'_>>, peers: &[Self]) -> Result<()> {
        let Ports { amqp, management, .. } = self.ports;
        // The memory limit is 3 GB because a queue without consumers exceeds 512 MB at about 20,000 messages. With a
        // limit that low, the broker would block publishers repeatedly.
        let mut config = format!(
            "listeners.tcp.default = 127.0.0.1:{amqp}\n\
             management.tcp.ip = 127.0.0.1\nmanagement.tcp.port = {management}\n\
             loopback_users = none\ndisk_free_limit.absolute = 50MB\nvm_memory_high_watermark.absolute = 3GB\n\
             log.console = true\nlog.console.level = warning\nlog.file = false\n"
        );
        // By default, the broker gives a client 10 s for the AMQP handshake and 5 s for the TLS handshake.
        config += &format!("handshake_timeout = {0}\nssl_handshake_timeout = {0}\n", HANG_GUARD.as_millis());
        if let Some(tls) = tls {
            config += &tls.config(self.dir(), self.ports.tls);
        }
        if !peers.is_empty() {
            config += "cluster_formation.peer_discovery_backend = classic_config\n";
            for (index, node) in peers.iter().chain([self]).enumerate() {
                config += &format!("cluster_formation.classic_config.nodes.{} = {}\n", index + 1, node.name());
            }
        }
        let write = |name: &str, text: &str| fs::write(self.dir().join(name), text);
        write("rabbitmq.conf", &config)
            .and_then(|()| tls.map_or(Ok(()), |tls| tls.write(self.dir())))
            .and_then(|()| write("env.conf", ""))
            .and_then(|()| write("enabled_plugins", "[rabbitmq_management].\n"))
            .and_then(|()| fs::create_dir(self.dir().join("home")))
            .and_then(|()| self.link_plugins())
            .map_err(|error| ServiceError::with_context("can't write the broker's configuration", error))
    }

    /// Creates a plugin directory that links only to the needed plugins. RabbitMQ loads even disabled plugins, which
    /// doubles the CPU time of its startup.
    fn link_plugins(&self) -> std::io::Result<()> {
        let links = self.dir().join("plugins");
        fs::create_dir(&links)?;
        for entry in fs::read_dir(self.binaries.sbin.with_file_name("plugins"))? {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if !name.starts_with("rabbitmq_") || PLUGINS.iter().any(|plugin| name.starts_with(plugin)) {
                symlink(entry.path(), links.join(name))?;
            }
        }
        Ok(())
    }

    /// Starts `epmd` explicitly so that it can be killed. An `epmd` that Erlang starts would outlive the node.
    fn start_mapper(&mut self) -> Result<()> {
        let port = self.ports.mapper;
        let log = self.dir().join("mapper.log");
        let mut command = Command::new(&self.binaries.epmd);
        command.args(["-port", &port.to_string(), "-address", "127.0.0.1"]).env("HOME", self.dir().join("home"));
        command.current_dir(self.dir());
        self.server.spawn_sidecar(&mut command, &log)?;
        if wait_until(HANG_GUARD, || is_listening(port)) {
            return Ok(());
        }
        Err(ServiceError::new(format!("Erlang's port mapper did not start: {}", log_tail(&log))))
    }

    /// Builds a command that runs a RabbitMQ script with this node's environment.
    fn command(&self, script: &str) -> Command {
        let mut path = vec![self.binaries.erlang_bin.clone(), self.binaries.sbin.clone()];
        path.extend(std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default()));
        let mut command = Command::new(self.binaries.sbin.join(script));
        for (name, file) in [
            ("HOME", "home"),
            ("ERL_CRASH_DUMP", "erl_crash.dump"),
            ("RABBITMQ_CONF_ENV_FILE", "env.conf"),
            ("RABBITMQ_CONFIG_FILE", "rabbitmq.conf"),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", "advanced.config"),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", "enabled_plugins"),
            ("RABBITMQ_PLUGINS_DIR", "plugins"),
            ("RABBITMQ_MNESIA_BASE", "mnesia"),
            ("RABBITMQ_LOG_BASE", "logs"),
            ("RABBITMQ_PID_FILE", "pid"),
            ("RABBITMQ_GENERATED_CONFIG_DIR", "generated"),
        ] {
            command.env(name, self.dir().join(file));
        }
        command
            // `join_paths` fails only if a path contains a colon, which no `PATH` entry can.
            .env("PATH", std::env::join_paths(&path).unwrap_or_default())
            .env("RABBITMQ_NODENAME", self.name())
            .env("RABBITMQ_DIST_PORT", self.ports.distribution.to_string())
            .env("ERL_EPMD_PORT", self.ports.mapper.to_string())
            .env("ERL_EPMD_ADDRESS", "127.0.0.1")
            .env("LANG", "C.UTF-8")
            // Do not bind the Erlang scheduler to a CPU. By default, the single scheduler of every node would share the
            // first CPU.
            .env("RABBITMQ_SCHEDULER_BIND_TYPE", "u")
            .env("RABBITMQ_CTL_ERL_ARGS", ERLANG_FLAGS)
            // This makes the script `exec` the Erlang VM, so that the child process is the node itself.
            .env("RABBITMQ_ALLOW_INPUT", "true")
            .env("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", format!("-noinput -start_epmd false {ERLANG_FLAGS}"))
            .current_dir(self.dir());
        command
    }
}

/// Binds to loopback, uses one scheduler and disables busy waiting. On a loaded machine, spinning threads make start-up
/// many times slower. `rabbitmqctl` gets the longest time to connect that Erlang allows, instead of 7 s.
const ERLANG_FLAGS: &str = "-kernel inet_dist_use_interface {127,0,0,1} -kernel net_setuptime 120 \
                            +S 1:1 +sbwt none +sbwtdcpu none +sbwtdio none";

/// Whether the broker responds to the AMQP protocol header with a method frame.
fn accepts_amqp(port: u16) -> bool {
    let handshake = || -> std::io::Result<u8> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(Duration::from_secs(5)))?;
        socket.write_all(b"AMQP\x00\x00\x09\x01")?;
        let mut frame_type = [0];
        socket.read_exact(&mut frame_type)?;
        Ok(frame_type[0])
    };
    // Type 1 is a method frame, in this case `connection.start`.
    handshake().is_ok_and(|frame_type| frame_type == 1)
}
