//! Lints each published crate with each feature alone, beside a crypto provider if it needs one.

use serde_json::Value;

use crate::cargo::{cargo, clippy, execute, output};
use crate::{Outcome, brokers};

pub(super) fn check() -> Outcome {
    let metadata = output(&mut cargo(&["metadata", "--no-deps", "--format-version=1"]))?;
    let metadata: Value =
        serde_json::from_str(&metadata).map_err(|error| format!("can't read the metadata: {error}"))?;
    for package in metadata["packages"].as_array().into_iter().flatten().filter(|package| package["publish"].is_null())
    {
        let name = package["name"].as_str().unwrap_or_default();
        let features = package["features"].as_object().into_iter().flatten().map(|(feature, _)| feature.as_str());
        let has_tls = package["features"]["ring"].is_array();
        for feature in std::iter::once("").chain(features).filter(|feature| *feature != "default") {
            let provider = if has_tls && feature != "aws-lc-rs" { "ring" } else { "" };
            clippy(&["-p", name, "--no-default-features", "--features", feature, "--features", provider])?;
        }
    }
    // The binary has code of its own for each of these features.
    for feature in brokers::names().into_iter().chain(["kafka-base", "traces"]) {
        clippy(&["-p", "outbox-relay", "--features", &format!("cli,{feature}")])?;
    }
    // Every other run of the tests has `kafka`, so none sees the error for MSK IAM.
    execute(&mut cargo(&["test", "-p", "outbox-relay", "--features", "kafka-base,subscriber", "--lib", "url::"]))?;
    // The engine's tests, as CONTRIBUTING.md runs them.
    clippy(&["-p", "outbox-relay", "--no-default-features", "--tests"])?;
    // What plain `cargo test` builds.
    clippy(&["--all-targets"])?;
    clippy(&["-p", "outbox-examples"])
}
