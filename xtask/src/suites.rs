//! Installs the tools that groups of tests need, and records which groups cannot run.

use outbox_services::{Result, browser, drivers, install, nats};

use crate::cargo::has_program;
use crate::progress;

/// Tests that need a tool besides a server.
struct Suite {
    name: &'static str,
    /// The name that its tests pass to `require_or_skip`.
    key: &'static str,
    /// Programs that must be on the `PATH`, because they cannot be installed into the cache.
    programs: &'static [&'static str],
    needs: &'static str,
    install: fn() -> Result<()>,
    /// Whether the default test run leaves out this suite's tests; see `.config/nextest.toml`.
    is_extended: bool,
}

/// A group of tests that cannot run on this machine.
#[derive(Debug)]
pub(crate) struct Missing {
    pub(crate) name: &'static str,
    pub(crate) key: &'static str,
    pub(crate) needs: &'static str,
    pub(crate) cause: String,
}

const PYTHON: &str = "Python 3.10 or later with pip";
const NODE: &str = "Node.js 20 or later with npm";
const DEBIAN: &str = "Debian or Ubuntu with apt-get";

const fn suite(
    name: &'static str,
    key: &'static str,
    programs: &'static [&'static str],
    needs: &'static str,
    install: fn() -> Result<()>,
) -> Suite {
    Suite { name, key, programs, needs, install, is_extended: false }
}

const fn extended(suite: Suite) -> Suite {
    Suite { is_extended: true, ..suite }
}

const SUITES: [Suite; 13] = [
    suite("PgBouncer", "pgbouncer", &[], DEBIAN, || install::pgbouncer(&progress).map(drop)),
    extended(suite("Clock skew", "faketime", &[], DEBIAN, || install::faketime(&progress).map(drop))),
    extended(suite("Prometheus format", "promtool", &[], DEBIAN, || install::promtool(&progress).map(drop))),
    suite("Quickstart", "curl", &["curl"], "curl", || Ok(())),
    extended(suite("NATS 2.11 cluster", "nats-2.11", &[], PYTHON, || nats::Binary::pinned("2.11.11").map(drop))),
    suite("CloudEvents SDK", "cloudevents-sdk", &["python3"], PYTHON, || install::cloudevents_sdk(&progress).map(drop)),
    suite("Python examples", "python", &["python3"], PYTHON, || {
        drivers::psycopg(&progress).and_then(|_| drivers::pika(&progress)).map(drop)
    }),
    suite("Node.js producer", "node", &["node"], NODE, || drivers::node_pg(&progress).map(drop)),
    suite("Java producer", "java", &["java"], "JDK 17 or later", || drivers::jdbc(&progress).map(drop)),
    extended(suite("Console in a browser", "browser", &["node"], NODE, || browser::playwright(&progress).map(drop))),
    extended(suite("Helm chart", "helm", &[], "micromamba, or helm and kubectl", || {
        install::kubernetes_tools(&progress).map(drop)
    })),
    extended(suite("Kubernetes schemas", "kubernetes-validate", &["python3"], PYTHON, || {
        install::kubernetes_schemas(&progress).map(drop)
    })),
    extended(suite("Compose file", "docker-compose", &[], "micromamba, or docker-compose", || {
        install::compose(&progress).map(drop)
    })),
];

/// Installs what it can. Returns the keys of the suites that are ready, and the suites that are not.
pub(crate) fn install(includes_extended: bool) -> (Vec<&'static str>, Vec<Missing>) {
    let (mut ready, mut missing) = (Vec::new(), Vec::new());
    for &Suite { name, key, programs, needs, install, is_extended } in &SUITES {
        if is_extended && !includes_extended {
            continue;
        }
        let installed = match programs.iter().find(|program| !has_program(program)) {
            Some(program) => Err(format!("`{program}` is not on the PATH")),
            None => install().map_err(|error| error.to_string()),
        };
        match installed {
            Ok(()) => ready.push(key),
            Err(cause) => missing.push(Missing { name, key, needs, cause }),
        }
    }
    (ready, missing)
}
