//! Broker options and the `server.properties` generated from them.

use super::Security;
use crate::Result;
use crate::java::Profile;
use crate::process::free_port;

/// Options for starting a broker.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Options {
    pub(super) advertised: Option<String>,
    pub(super) port: Option<u16>,
    pub(super) version: Option<&'static str>,
    pub(super) profile: Profile,
    pub(super) security: Option<Security>,
    pub(super) membership: Option<Membership>,
}

/// A node's ID and the ports of all nodes in its cluster.
#[derive(Debug, Clone)]
pub(super) struct Membership {
    /// The index into `nodes`.
    pub(super) node_id: usize,
    pub(super) nodes: Vec<Ports>,
    /// How many of the first nodes are controllers.
    pub(super) controllers: usize,
    /// Further lines of `server.properties`.
    pub(super) settings: &'static str,
}

impl Options {
    /// Advertises this `host:port` to clients, normally that of a proxy that forwards to [`Options::on_port`].
    #[must_use]
    pub fn advertising(mut self, address: impl Into<String>) -> Self {
        self.advertised = Some(address.into());
        self
    }

    /// Listens on a fixed loopback port, so that a proxy can be configured before the broker starts.
    #[must_use]
    pub fn on_port(mut self, port: u16) -> Self {
        self.port = Some(port);
        self
    }

    /// Runs this version of Apache Kafka, downloading it on first use.
    #[must_use]
    pub fn with_version(mut self, version: &'static str) -> Self {
        self.version = Some(version);
        self
    }

    /// Has no effect: every broker keeps its data across restarts until it is dropped.
    #[must_use]
    pub fn durable(self) -> Self {
        self
    }

    /// Tunes the JVM for sustained throughput instead of start-up time.
    #[must_use]
    pub fn for_benchmarks(mut self) -> Self {
        self.profile = Profile::Throughput;
        self
    }

    /// Adds TLS and SASL listeners and enforces ACLs on them.
    #[must_use]
    pub fn with_security(mut self, security: Security) -> Self {
        self.security = Some(security);
        self
    }

    pub(super) fn properties(&self, ports: Ports) -> String {
        let Ports { client, internal, controller, tls, sasl } = ports;
        let advertised = self.advertised.clone().unwrap_or_else(|| format!("127.0.0.1:{client}"));
        // The advertised client address may be a test's proxy. A separate inter-broker listener lets the broker's own
        // connections bypass it.
        let mut direct = format!("INTERNAL://127.0.0.1:{internal}");
        let mut settings = include_str!("server.properties").to_owned();
        if let Some(security) = &self.security {
            direct += &format!(",SSL://127.0.0.1:{tls},SASL_SSL://127.0.0.1:{sasl}");
            settings += &security.properties();
        }
        let mut voters = vec![format!("1@127.0.0.1:{controller}")];
        let mut controller = format!(",CONTROLLER://127.0.0.1:{controller}");
        if let Some(Membership { node_id, nodes, controllers, settings: further }) = &self.membership {
            // The last value of a repeated property takes effect.
            settings += &format!("{}{further}\nnode.id={node_id}\n", include_str!("cluster.properties"));
            let nodes = nodes.iter().take(*controllers).enumerate();
            voters = nodes.map(|(id, node)| format!("{id}@127.0.0.1:{}", node.controller)).collect();
            if node_id >= controllers {
                settings += "process.roles=broker\n";
                controller.clear();
            }
        }
        let voters = voters.join(",");
        format!(
            "{settings}\n\
             controller.quorum.voters={voters}\n\
             listeners=PLAINTEXT://127.0.0.1:{client},{direct}{controller}\n\
             advertised.listeners=PLAINTEXT://{advertised},{direct}\n"
        )
    }
}

/// The loopback ports of a broker.
#[derive(Debug, Clone, Copy)]
pub(super) struct Ports {
    pub(super) client: u16,
    internal: u16,
    controller: u16,
    pub(super) tls: u16,
    pub(super) sasl: u16,
}

impl Ports {
    pub(super) fn pick(client: Option<u16>) -> Result<Self> {
        Ok(Self {
            client: client.map_or_else(free_port, Ok)?,
            internal: free_port()?,
            controller: free_port()?,
            tls: free_port()?,
            sasl: free_port()?,
        })
    }
}
