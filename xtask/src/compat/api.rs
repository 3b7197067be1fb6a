//! Compares the Rust API and Cargo features of each released crate with the current ones.
//!
//! Given manifests, `cargo-semver-checks` builds every crate separately. Here it gets rustdoc JSON from one build per
//! version instead. That JSON does not describe features, so this module compares them.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::Value;

use super::release::{Release, build_command, copy, failed, recreate_dir, work_dir};
use crate::Outcome;
use crate::cargo::{cargo, cargo_tool, execute, output, root};

/// The flags with which `cargo-semver-checks` runs rustdoc.
const RUSTDOC_FLAGS: &str =
    "-Z unstable-options --document-private-items --document-hidden-items --output-format=json --cap-lints=allow";

/// The output of `cargo metadata`, stored next to the rustdoc JSON.
const METADATA: &str = "metadata.json";

/// The directories of the checked crates, including the unpublished ones for tests.
const LIBRARIES: [&str; 3] = ["crates", "tests/fixtures", "tests/services"];

/// The `[features]` table of a manifest.
type Features = BTreeMap<String, Vec<String>>;

struct Crate {
    name: String,
    features: Features,
    /// The name of its rustdoc JSON file. `None` for procedural macros, whose JSON does not describe their input.
    rustdoc: Option<String>,
}

pub(super) fn check(releases: &[Release]) -> Outcome {
    // The JSON format depends on the toolchain.
    let inputs = output(&mut cargo(&["--version"]))? + RUSTDOC_FLAGS;
    let current = work_dir().join("current");
    recreate_dir(&current)?;
    describe(root(), &current)?;
    let current_crates = crates(&current)?;
    let mut problems = Vec::new();
    for release in releases {
        println!("== API of release {}", release.version);
        let baseline = release.cached(&inputs, describe)?;
        for old in crates(&baseline)? {
            let mut report = |problem: &str| problems.push(format!("{} {}: {problem}", old.name, release.version));
            let Some(new) = current_crates.iter().find(|new| new.name == old.name) else {
                report("the crate was removed");
                continue;
            };
            for problem in broken_features(&old.features, &new.features) {
                report(&problem);
            }
            let Some(file) = &old.rustdoc else { continue };
            let mut compare = cargo_tool("semver-checks", &["--release-type=minor"])?;
            compare.arg("--baseline-rustdoc").arg(baseline.join(file)).arg("--current-rustdoc").arg(current.join(file));
            if let Err(error) = execute(&mut compare) {
                report(&error);
            }
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(format!("the API check failed:\n{}", problems.join("\n"))) }
}

/// Writes a workspace's metadata and the rustdoc JSON of its libraries to the directory `description`.
fn describe(workspace: &Path, description: &Path) -> Outcome {
    let metadata = output(cargo(&["metadata", "--no-deps", "--format-version=1"]).current_dir(workspace))?;
    fs::write(description.join(METADATA), metadata).map_err(failed("write to", description))?;
    let libraries: Vec<(String, String)> =
        crates(description)?.into_iter().filter_map(|found| Some((found.name, found.rustdoc?))).collect();
    let target = work_dir().join("api");
    // Every version writes the same file names, and Cargo would take another version's output to be up to date.
    let docs = target.join("doc");
    recreate_dir(&docs)?;
    // `--lib` excludes the relay's binary, which has the same name as its library.
    let mut command = build_command(&["doc", "--lib", "--no-deps", "--all-features"], workspace, &target);
    command.args(libraries.iter().map(|(name, _)| format!("--package={name}")));
    execute(command.env("RUSTC_BOOTSTRAP", "1").env("RUSTDOCFLAGS", RUSTDOC_FLAGS))?;
    libraries.iter().try_for_each(|(_, file)| copy(file, &docs, description))
}

/// The packages in a described workspace's [`LIBRARIES`].
fn crates(description: &Path) -> Outcome<Vec<Crate>> {
    let path = description.join(METADATA);
    let invalid = |error: serde_json::Error| format!("{} is invalid: {error}", path.display());
    let metadata: Value = fs::read_to_string(&path).map_err(failed("read", &path))?.parse().map_err(invalid)?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let directories = LIBRARIES.map(|directory| Path::new(&text(&metadata["workspace_root"])).join(directory));
    let mut found = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten() {
        let manifest = text(&package["manifest_path"]);
        if directories.iter().any(|directory| Path::new(&manifest).starts_with(directory)) {
            let library = package["targets"].as_array().into_iter().flatten().find(|target| target["kind"][0] == "lib");
            found.push(Crate {
                name: text(&package["name"]),
                features: serde_json::from_value(package["features"].clone()).map_err(invalid)?,
                rustdoc: library.map(|library| text(&library["name"]) + ".json"),
            });
        }
    }
    if found.is_empty() { Err(format!("{} lists no crates", path.display())) } else { Ok(found) }
}

/// Describes each feature that was removed, or that no longer enables another feature of its crate.
fn broken_features(old: &Features, new: &Features) -> Vec<String> {
    let mut problems = Vec::new();
    for feature in old.keys() {
        if new.contains_key(feature) {
            let lost = &enabled_by(feature, old) - &enabled_by(feature, new);
            problems.extend(lost.iter().map(|lost| format!("feature `{feature}` no longer enables `{lost}`")));
        } else {
            problems.push(format!("feature `{feature}` was removed"));
        }
    }
    problems
}

fn enabled_by<'a>(feature: &'a str, features: &'a Features) -> BTreeSet<&'a str> {
    let (mut enabled, mut pending) = (BTreeSet::new(), vec![feature]);
    while let Some(name) = pending.pop() {
        if let Some(implied) = features.get(name)
            && enabled.insert(name)
        {
            pending.extend(implied.iter().map(String::as_str));
        }
    }
    enabled
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn features_may_be_regrouped_but_not_removed_or_weakened() {
        let features = |json: &str| serde_json::from_str::<Features>(json).unwrap();
        let old = features(r#"{"default": ["wal"], "cli": ["wal", "dep:clap"], "tls": [], "wal": []}"#);
        let new = features(r#"{"default": [], "cli": ["admin"], "admin": ["wal"], "wal": []}"#);
        let expected = ["feature `default` no longer enables `wal`", "feature `tls` was removed"];
        assert_eq!(broken_features(&old, &new), expected);
    }
}
