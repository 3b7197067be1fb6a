//! Finds the path by which the user's crate reaches `outbox_core`.

use std::path::PathBuf;

use syn::{Path, parse_quote};

/// Returns the re-export in `outbox-consumer` for a crate that depends on that alone. A derive macro is not told through
/// which crate it was imported, so only the manifest shows this.
pub(crate) fn find() -> Path {
    // tidy: this runs in the compiler, and reads only the manifest of the crate that is being compiled.
    let folder = std::env::var_os("CARGO_MANIFEST_DIR").map(PathBuf::from);
    let manifest = folder.and_then(|folder| std::fs::read_to_string(folder.join("Cargo.toml")).ok());
    if manifest.is_some_and(|manifest| has_only_consumer(&manifest)) {
        parse_quote!(::outbox_consumer::outbox_core)
    } else {
        parse_quote!(::outbox_core)
    }
}

fn has_only_consumer(manifest: &str) -> bool {
    let lines = || manifest.lines().filter(|line| !line.trim_start().starts_with('#'));
    let mentions_core = lines().any(|line| line.replace('_', "-").contains("outbox-core"));
    // Only a key counts, because the name may also be part of a package's name, path or description.
    let keys = lines().filter_map(|line| line.split('=').next());
    let mut names = keys.flat_map(|key| key.split(['.', ']', '"']));
    names.any(|name| name.trim().replace('_', "-") == "outbox-consumer") && !mentions_core
}

#[cfg(test)]
mod tests {
    use super::has_only_consumer;

    #[test]
    fn direct_dependency_is_preferred() {
        assert!(has_only_consumer("outbox-consumer.workspace = true\n# outbox-core = '1'"));
        assert!(!has_only_consumer("outbox-consumer = '1'\n[dependencies.outbox-core]"));
        assert!(has_only_consumer("[dependencies.outbox-consumer]"));
        assert!(!has_only_consumer("name = 'my-outbox-consumer'\nevents = { package = 'outbox-consumer' }"));
        assert!(!has_only_consumer("outbox-pg = '1'"));
    }
}
