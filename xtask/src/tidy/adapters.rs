//! Checks that every publisher crate has the standard file layout.

use std::collections::BTreeSet;

use super::Finding;

/// The required files: public API, configuration, `Publisher` implementation, message encoding, error classification
/// and user documentation.
const FILES: [&str; 6] = ["lib.rs", "config.rs", "publisher.rs", "encode.rs", "error.rs", "docs.md"];

/// The crates that are not publishers. Every other crate is checked.
const NON_PUBLISHERS: [&str; 9] = [
    "outbox-aws",
    "outbox-consumer",
    "outbox-core",
    "outbox-derive",
    "outbox-pg",
    "outbox-producer",
    "outbox-relay",
    "outbox-testkit",
    "outbox-tls",
];

pub(super) fn check<'a>(paths: impl Iterator<Item = &'a str>, findings: &mut Vec<Finding>) {
    let paths: BTreeSet<&str> = paths.collect();
    let named = |path: &&'a str| path.strip_prefix("crates/")?.split_once('/').map(|(name, _)| name);
    let crates: BTreeSet<&str> = paths.iter().filter_map(named).filter(|name| !NON_PUBLISHERS.contains(name)).collect();
    for path in crates.iter().flat_map(|name| FILES.map(|file| format!("crates/{name}/src/{file}"))) {
        let as_folder = path.replace(".rs", "/mod.rs");
        if !paths.contains(path.as_str()) && !paths.contains(as_folder.as_str()) {
            let remedy = "add it: every publisher has lib.rs, config.rs, publisher.rs, encode.rs, error.rs and docs.md";
            findings.push(Finding::new(path, "no such file", remedy));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{FILES, check};

    #[test]
    fn reports_missing_files_only_in_publisher_crates() {
        let mut paths: Vec<String> = FILES.iter().map(|file| format!("crates/outbox-new/src/{file}")).collect();
        paths.extend(["crates/outbox-core/src/lib.rs".to_owned(), "docs/encode.rs".to_owned()]);
        let missing = |paths: &[String]| {
            let mut findings = Vec::new();
            check(paths.iter().map(String::as_str), &mut findings);
            findings.into_iter().map(|finding| finding.place).collect::<Vec<_>>()
        };
        assert_eq!(missing(&paths), [""; 0]);
        let gone = paths.remove(3);
        assert_eq!(missing(&paths), [gone]);
        paths.push("crates/outbox-new/src/encode/mod.rs".to_owned());
        assert_eq!(missing(&paths), [""; 0]);
    }
}
