//! `cargo xtask compat`: the compatibility checks that need builds of the earlier releases.

mod api;
mod data;
mod release;

use std::path::PathBuf;
use std::process::Command;

use self::release::{RELEASES, Release};
use crate::Outcome;
use crate::cargo::execute;

pub(crate) fn run(arguments: &[String]) -> Outcome {
    let (versions, parts): (Vec<&String>, Vec<&String>) =
        arguments.iter().partition(|argument| RELEASES.iter().any(|release| release.version == *argument));
    let is_selected =
        |release: &Release| versions.is_empty() || versions.iter().any(|version| *version == release.version);
    let releases: Vec<Release> = RELEASES.into_iter().filter(is_selected).collect();
    match parts[..] {
        [] => data::check(&releases).and_then(|()| api::check(&releases)),
        [part] if part == "api" => api::check(&releases),
        [part] if part == "data" => data::check(&releases),
        _ => Err("usage: cargo xtask compat [api|data] [RELEASED_VERSION...]".to_owned()),
    }
}

/// Returns a copy of the repository's directory `path` as it was in a release.
pub(crate) fn released_directory(version: &str, path: &str) -> Outcome<PathBuf> {
    let release = RELEASES.into_iter().find(|release| release.version == version);
    release.ok_or_else(|| format!("{version} is not a release"))?.cached(path, |checkout, copy| {
        execute(Command::new("cp").arg("-R").arg(checkout.join(path).join(".")).arg(copy))
    })
}
