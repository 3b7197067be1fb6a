//! `cargo xtask compat`: the compatibility checks that need builds of the earlier releases.

mod api;
mod data;
mod release;

use self::release::{RELEASES, Release};
use crate::Outcome;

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
