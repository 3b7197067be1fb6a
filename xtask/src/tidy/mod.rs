//! `cargo xtask tidy`: checks invariants that the compiler cannot. Each finding has a location, a problem and a fix.

mod adapters;
mod book;
mod dependencies;
mod deploy;
mod links;
mod migrations;
mod named_tests;
mod outline;
mod runbooks;
mod source;
mod sources;
mod structure;

use std::fmt;

use crate::Outcome;

/// A rule violation.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Finding {
    /// A path relative to the workspace root, with a line number if there is one.
    place: String,
    problem: String,
    remedy: &'static str,
}

impl Finding {
    fn new(place: impl Into<String>, problem: impl Into<String>, remedy: &'static str) -> Self {
        Self { place: place.into(), problem: problem.into(), remedy }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {} -> {}", self.place, self.problem, self.remedy)
    }
}

pub(crate) fn run(arguments: &[String]) -> Outcome {
    if !arguments.is_empty() {
        return Err("usage: cargo xtask tidy".to_owned());
    }
    let mut findings = Vec::new();
    dependencies::check(&mut findings)?;
    deploy::check(&mut findings)?;
    migrations::check(&mut findings)?;
    let seen = sources::check(&mut findings)?;
    if findings.is_empty() {
        println!("tidy: no problems in {seen} files or in the crate dependencies");
        return Ok(());
    }
    for finding in &findings {
        println!("{finding}");
    }
    Err(format!("tidy found {} problems", findings.len()))
}
