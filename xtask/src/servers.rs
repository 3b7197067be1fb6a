//! Provides the servers for one run. Each comes from a URL variable or `services up`, or is started for the run.

use std::process::Command;

use crate::brokers::Server;
use crate::environment::{Environment, variable, without_password};
use crate::launch::{Service, Started};
use crate::state::State;
use crate::suites::Missing;
use crate::{Outcome, database};

/// The servers of a run and the environment variables that point to them. `Drop` kills those started for the run.
#[derive(Default)]
pub(crate) struct Servers {
    environment: Environment,
    // Kept so that the servers are dropped with this value.
    _started: Vec<Started>,
}

/// The kind of run that needs the servers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// Some tests also start private servers, to kill or reconfigure them or to use another version. They need the
    /// server binaries even if a URL variable is set.
    Tests,
    /// The demo needs only one server of each kind.
    Demo,
}

impl Servers {
    /// Reuses or starts PostgreSQL and the given brokers. They start concurrently.
    pub(crate) fn acquire(purpose: Purpose, pg_major: Option<u32>, brokers: &[&'static Server]) -> Outcome<Self> {
        let (servers, missing) = Self::acquire_available(purpose, pg_major, brokers)?;
        let problems: Vec<String> = missing.into_iter().map(|missing| missing.cause).collect();
        if problems.is_empty() { Ok(servers) } else { Err(problems.join("\n")) }
    }

    /// Like [`acquire`](Self::acquire), but returns the brokers that are unavailable. Only PostgreSQL is required.
    pub(crate) fn acquire_available(
        purpose: Purpose,
        pg_major: Option<u32>,
        brokers: &[&'static Server],
    ) -> Outcome<(Self, Vec<Missing>)> {
        let spawn = |broker: &'static Server| (broker, std::thread::spawn(move || acquire_broker(broker, purpose)));
        let threads: Vec<_> = brokers.iter().copied().map(spawn).collect();
        let postgres = acquire_postgres(pg_major);
        let (mut acquired, mut missing) = (Vec::new(), Vec::new());
        for (broker, thread) in threads {
            let Service { display_name: name, test_key: key, .. } = broker.service;
            let (server, problem) = thread.join().map_err(|_| format!("starting {name} panicked"))?;
            acquired.extend(server);
            missing.extend(problem.map(|cause| Missing { name, key, needs: broker.needs, cause }));
        }
        // On an error, dropping `acquired` kills the servers that did start.
        acquired.insert(0, postgres?);
        let mut servers = Self::default();
        for server in acquired {
            match server {
                Acquired::Existing(environment) => servers.environment.extend(environment),
                Acquired::Started(started) => {
                    servers.environment.extend_from_slice(&started.environment);
                    servers._started.push(started);
                }
            }
        }
        for (name, value) in &servers.environment {
            println!("  {name}={}", without_password(value));
        }
        Ok((servers, missing))
    }

    /// Sets the environment variables that point a command to these servers.
    pub(crate) fn set_environment(&self, command: &mut Command) {
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
    }
}

enum Acquired {
    Existing(Environment),
    Started(Started),
}

/// Reuses an existing PostgreSQL server or starts one. If `major` requests a version, it always starts a new one.
fn acquire_postgres(major: Option<u32>) -> Outcome<Acquired> {
    if major.is_none()
        && let Some(environment) = existing(&database::SERVICE)
    {
        return Ok(Acquired::Existing(environment));
    }
    database::start_service(major).map(Acquired::Started)
}

/// Returns the broker's shared server, if available, and the first error. Both are returned if the shared server works
/// but the binaries for the tests' private servers could not be installed.
fn acquire_broker(broker: &Server, purpose: Purpose) -> (Option<Acquired>, Option<String>) {
    let problem = if purpose == Purpose::Tests { (broker.install_for_tests)().err() } else { None };
    match existing(&broker.service)
        .map_or_else(|| (broker.start)().map(Acquired::Started), |found| Ok(Acquired::Existing(found)))
    {
        Ok(server) => (Some(server), problem),
        Err(failure) => (None, problem.or(Some(failure))),
    }
}

/// Returns the environment for the server in the service's URL variable, or else for one started by `services up`.
fn existing(service: &Service) -> Option<Environment> {
    let (name, url_variable) = (service.display_name, service.url_variable);
    if let Some(url) = variable(url_variable) {
        println!("{name}: using the server in {url_variable}");
        return Some(vec![(url_variable, url)]);
    }
    let entry = State::read().ok()?.running(service.key)?;
    let mut environment = vec![(url_variable, entry.url)];
    if let Some(management_variable) = service.management_url_variable {
        environment.push((management_variable, entry.management_url?));
    }
    println!("{name}: using the server started by `cargo xtask services up`");
    Some(environment)
}
