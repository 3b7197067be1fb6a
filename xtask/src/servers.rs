//! Provides the servers for one run. Each comes from a URL variable or `services up`, or is started for the run.

use std::process::Command;

use crate::brokers::Server;
use crate::environment::{Environment, variable, without_password};
use crate::launch::{Service, Started};
use crate::state::State;
use crate::{Outcome, database};

/// The servers of a run and the environment variables that point to them. `Drop` kills those started for the run.
#[derive(Default)]
pub(crate) struct Servers {
    environment: Environment,
    started: Vec<Started>,
}

impl Servers {
    /// Reuses an existing PostgreSQL server or starts one. If `major` requests a version, it always starts a new one.
    pub(crate) fn postgres(major: Option<u32>) -> Outcome<Self> {
        let existing = if major.is_none() { existing(&database::SERVICE) } else { None };
        Self::reuse_or_start(existing, || database::start_service(major))
    }

    /// Reuses an existing broker or starts one.
    pub(crate) fn broker(server: &Server) -> Outcome<Self> {
        Self::reuse_or_start(existing(&server.service), server.start)
    }

    fn reuse_or_start(existing: Option<Environment>, start: impl FnOnce() -> Outcome<Started>) -> Outcome<Self> {
        let servers = match existing {
            Some(environment) => Self { environment, started: Vec::new() },
            None => start().map(|started| Self { environment: started.environment.clone(), started: vec![started] })?,
        };
        for (name, value) in &servers.environment {
            println!("  {name}={}", without_password(value));
        }
        Ok(servers)
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.environment.extend(other.environment);
        self.started.extend(other.started);
    }

    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.environment.iter().find(|(other, _)| *other == name).map(|(_, value)| value.as_str())
    }

    /// Sets the environment variables that point a command to these servers.
    pub(crate) fn set_environment(&self, command: &mut Command) {
        command.envs(self.environment.iter().map(|(name, value)| (name, value)));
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
