//! Doors for `fuzz/`: what the command line reads, without the process around it. Only there with the feature `fuzzing`.

use std::ffi::OsString;

use super::args::Output;
use super::enqueue;
use crate::http::api;
use crate::settings::{self, Inputs, Needs};

/// All that an operator could see of a configuration: what is wrong, or every value in force.
///
/// # Panics
/// When the file can't be written to the system's directory for such.
#[must_use]
pub fn config(file: &str, variables: &[(&str, &str)]) -> Vec<String> {
    let path =
        std::env::temp_dir().join(format!("outbox-fuzz-{}-{:?}.toml", std::process::id(), std::thread::current().id()));
    // Without the file there is nothing to try.
    std::fs::write(&path, file).expect("the config file can be written");
    let env = variables.iter().map(|(name, value)| (OsString::from(name), OsString::from(value))).collect();
    let inputs = Inputs { file: Some(path), env, flags: Vec::new() };
    match settings::load(&inputs, Needs { database: true, route: true }) {
        Ok(settings) => vec![format!("{settings:?}")],
        Err(problems) => problems.iter().map(ToString::to_string).collect(),
    }
}

/// What each operation of the API refuses about a query or a body.
#[must_use]
pub fn request(query: &str, body: &[u8]) -> Vec<String> {
    api::refusals(query, body)
}

/// What `enqueue --stdin` refuses about its lines.
#[must_use]
pub fn lines(input: &[u8]) -> Option<String> {
    enqueue::from_lines(input).err().map(|failure| failure.render(Output::Text))
}
