//! Lists the binary's third-party crates as a licence file and a software bill of materials (SBOM).

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use serde_json::{Value, json};

use super::files;
use crate::Outcome;
use crate::cargo::{cargo, output, root};

/// The files that accompany the binary in every format.
pub(super) const LICENCES: [&str; 3] = ["LICENSE-MIT", "LICENSE-APACHE", "LICENSES-OF-OTHERS"];

/// Upper-case prefixes of the names of licence files.
const LICENCE_FILES: [&str; 5] = ["LICEN", "COPYING", "COPYRIGHT", "NOTICE", "UNLICENSE"];

/// A third-party crate.
#[derive(Debug)]
pub(super) struct Component {
    name: String,
    version: String,
    /// An SPDX expression.
    licence: String,
    /// The contents of the crate's licence files.
    texts: Vec<String>,
}

/// Returns the third-party crates in a relay with these features, excluding build and dev dependencies.
pub(super) fn of_relay(features: &str) -> Outcome<Vec<Component>> {
    let mut tree = cargo(&["tree", "--locked", "-p", "outbox-relay", "-e", "normal", "--prefix", "none"]);
    let tree = output(tree.args(["--format", "{p}", "--no-default-features", "--features", features]))?;
    let inside: BTreeSet<(&str, &str)> = tree.lines().filter_map(package).collect();
    let metadata = output(&mut cargo(&["metadata", "--locked", "--format-version", "1"]))?;
    let metadata: Value = serde_json::from_str(&metadata).map_err(|error| format!("cargo metadata: {error}"))?;
    let mut components = Vec::new();
    for package in metadata["packages"].as_array().into_iter().flatten().filter(|package| !package["source"].is_null())
    {
        let text = |key: &str| package[key].as_str().unwrap_or_default();
        if inside.contains(&(text("name"), text("version"))) {
            components.push(Component {
                name: text("name").to_owned(),
                version: text("version").to_owned(),
                // Older packages write `MIT/Apache-2.0`.
                licence: text("license").replace('/', " OR "),
                texts: texts(Path::new(text("manifest_path")).parent().unwrap_or(Path::new("")))?,
            });
        }
    }
    components.sort_by(|one, other| (&one.name, &one.version).cmp(&(&other.name, &other.version)));
    Ok(components)
}

/// Parses the name and version from a `cargo tree` line such as `serde v1.0.229 (proc-macro)`.
fn package(line: &str) -> Option<(&str, &str)> {
    let mut words = line.split_whitespace();
    Some((words.next()?, words.next()?.strip_prefix('v')?))
}

fn texts(source: &Path) -> Outcome<Vec<String>> {
    let unreadable = |error| format!("can't read {}: {error}", source.display());
    let mut files = Vec::new();
    for entry in fs::read_dir(source).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        let name = entry.file_name().to_string_lossy().to_uppercase();
        if entry.path().is_file() && LICENCE_FILES.iter().any(|start| name.starts_with(start)) {
            files.push(entry.path());
        }
    }
    files.sort();
    files.iter().map(|file| fs::read_to_string(file).map_err(unreadable)).collect()
}

/// Writes the [`LICENCES`] to a directory.
pub(super) fn write_licences(dir: &Path, components: &[Component]) -> Outcome {
    let [mit, apache, others] = LICENCES;
    files::copy_into(dir, &root().join(mit))?;
    files::copy_into(dir, &root().join(apache))?;
    files::write(&dir.join(others), &licences(components))
}

/// Renders each distinct licence text once, with the crates that use it.
fn licences(components: &[Component]) -> String {
    let mut page = "The relay contains these packages. Their licences follow, each text once.\n\n".to_owned();
    let mut users: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for Component { name, version, licence, texts } in components {
        page.push_str(&format!("{name} {version}: {licence}\n"));
        for text in texts {
            users.entry(text.trim()).or_default().push(format!("{name} {version}"));
        }
    }
    for (text, users) in users {
        page.push_str(&format!("\n{}\n{}\n\n{text}\n", "=".repeat(80), users.join(", ")));
    }
    page
}

/// Renders the components as a CycloneDX 1.5 document for vulnerability scanners.
pub(super) fn bill_of_materials(components: &[Component]) -> Value {
    let version = env!("CARGO_PKG_VERSION");
    let component = |kind: &str, name: &str, version: &str, licence: &str| {
        let url = format!("pkg:cargo/{name}@{version}");
        let licences = json!([{ "expression": licence }]);
        json!({ "type": kind, "bom-ref": url, "name": name, "version": version, "purl": url, "licenses": licences })
    };
    let relay = component("application", "outbox-relay", version, "MIT OR Apache-2.0");
    let components: Vec<Value> =
        components.iter().map(|one| component("library", &one.name, &one.version, &one.licence)).collect();
    json!({
        "bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1,
        "metadata": { "component": relay }, "components": components
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_licence_text_is_listed_once() {
        let component = |name: &str, text: &str| {
            let (name, version, licence) = (name.to_owned(), "1.0.0".to_owned(), "MIT".to_owned());
            Component { name, version, licence, texts: vec![text.to_owned()] }
        };
        let components = [component("a", "one"), component("b", "two"), component("c", "one\n")];
        let page = licences(&components);
        assert!(page.contains("\na 1.0.0, c 1.0.0\n\none\n") && page.matches("one").count() == 1, "{page}");
        let bill = bill_of_materials(&components);
        assert_eq!(bill["components"][1]["purl"], "pkg:cargo/b@1.0.0");
        assert_eq!(package("serde v1.0.2 (proc-macro) (*)"), Some(("serde", "1.0.2")));
    }
}
