//! Installs everything that the tests need before they start, and reports all failures together.

use outbox_services::{Result, drivers, install};

use crate::cargo::has_program;
use crate::{Outcome, progress};

/// Programs that tests run and that cannot be installed into the cache, each with the package that provides it.
const PROGRAMS: [(&str, &str); 7] = [
    ("bash", "bash"),
    ("curl", "curl"),
    ("git", "git"),
    ("java", "a JDK, version 17 or later"),
    ("kill", "procps"),
    ("node", "Node.js 20 or later"),
    ("python3", "Python 3.10 or later with pip"),
];

const DOWNLOADS: [fn() -> Result<()>; 13] = [
    || outbox_services::nats::Binary::pinned("2.11.11").map(drop),
    || install::nextest(&progress).map(drop),
    || install::pgbouncer(&progress).map(drop),
    || install::faketime(&progress).map(drop),
    || install::promtool(&progress).map(drop),
    || install::cloudevents_sdk(&progress).map(drop),
    || install::kubernetes_schemas(&progress).map(drop),
    || install::kubernetes_tools(&progress).map(drop),
    || install::compose(&progress).map(drop),
    || outbox_services::browser::playwright(&progress).map(drop),
    || drivers::psycopg(&progress).map(drop),
    || drivers::node_pg(&progress).map(drop),
    || drivers::jdbc(&progress).map(drop),
];

/// Installs the tools, then passes `servers` through if nothing is missing.
pub(crate) fn install<T>(servers: Outcome<T>) -> Outcome<T> {
    let missing = PROGRAMS.into_iter().filter(|(program, _)| !has_program(program));
    let missing = missing.map(|(program, package)| format!("`{program}` is not on the PATH; install {package}"));
    let failed = DOWNLOADS.into_iter().filter_map(|download| download().err()).map(|error| error.to_string());
    let mut problems: Vec<String> = missing.chain(failed).collect();
    match servers {
        Ok(servers) if problems.is_empty() => return Ok(servers),
        Ok(_) => {}
        Err(problem) => problems.push(problem),
    }
    Err(format!("missing prerequisites (`cargo xtask test --unit` needs no server):\n{}", problems.join("\n")))
}
