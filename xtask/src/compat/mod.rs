//! `cargo xtask compat`: the compatibility checks that need builds of the earlier releases.

mod api;
mod data;
mod release;

use crate::Outcome;

pub(crate) fn run(arguments: &[String]) -> Outcome {
    match arguments {
        [] => data::check().and_then(|()| api::check()),
        [part] if part == "api" => api::check(),
        [part] if part == "data" => data::check(),
        _ => Err("usage: cargo xtask compat [api|data]".to_owned()),
    }
}
