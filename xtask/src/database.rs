//! Selects, downloads and starts PostgreSQL.

use outbox_services::install;
use outbox_services::postgres::{BIN_VARIABLE, Binaries, Options, Postgres, URL_VARIABLE};

use crate::launch::{Service, Started};
use crate::state::Entry;
use crate::{Outcome, error_text, progress};

pub(crate) static SERVICE: Service = Service {
    key: "postgres",
    display_name: "PostgreSQL",
    url_variable: URL_VARIABLE,
    management_url_variable: None,
    // `SIGINT` requests a fast shutdown, whereas `SIGTERM` would wait for all clients to disconnect.
    stop_signal: "INT",
};

/// Eight tests share the server, and each may run several relays with their pools.
const MAX_CONNECTIONS: &str = "500";

/// Parses `--pg MAJOR` and returns the version and the remaining arguments.
pub(crate) fn take_major(arguments: &[String]) -> Outcome<(Option<u32>, Vec<String>)> {
    let mut rest = arguments.to_vec();
    let Some(at) = rest.iter().position(|argument| argument == "--pg") else { return Ok((None, rest)) };
    let major = rest.get(at + 1).and_then(|value| value.parse().ok());
    let Some(major) = major.filter(|major| install::POSTGRES_MAJORS.contains(major)) else {
        return Err("--pg needs a PostgreSQL major version from 14 to 18".to_owned());
    };
    rest.drain(at..at + 2);
    Ok((Some(major), rest))
}

/// Locates PostgreSQL's binaries, downloading them if necessary.
pub(crate) fn find_postgres(major: Option<u32>) -> Outcome<Binaries> {
    let download = || match major {
        Some(major) => install::postgres(major, &progress),
        None => install::any_postgres(&progress),
    };
    Binaries::find(major).or_else(|_| Binaries::in_dir(&download()?)).map_err(error_text)
}

/// Starts PostgreSQL, downloading it if necessary.
pub(crate) fn start_postgres(major: Option<u32>) -> Outcome<Postgres> {
    let binaries = find_postgres(major)?;
    println!("PostgreSQL: starting version {} from {}", binaries.major, binaries.dir.display());
    let options = Options::default().with_binaries(binaries).with_setting("max_connections", MAX_CONNECTIONS);
    Postgres::start(options).map_err(error_text)
}

/// Like [`start_postgres`], and wraps the server so that it can be shared by a run or detached.
pub(crate) fn start_service(major: Option<u32>) -> Outcome<Started> {
    let server = start_postgres(major)?;
    let environment = vec![
        (URL_VARIABLE, server.url()),
        // Export the binaries' directory, so that tests that start a private server use the same version.
        (BIN_VARIABLE, server.binaries().dir.to_string_lossy().into_owned()),
    ];
    let major = Some(server.binaries().major);
    Ok(Started::new(environment, move || server.detach().map(|detached| Entry { major, ..Entry::from(detached) })))
}
