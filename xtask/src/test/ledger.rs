//! The temporary file in which tests record the services that they use, and conformance checks their results.

use std::collections::BTreeSet;
use std::fs;
use std::path::PathBuf;

use outbox_services::install;

use super::needs::NEEDS;
use super::scope::Test;
use crate::{Outcome, error_text};

pub(super) struct Ledger {
    pub(super) path: PathBuf,
}

impl Ledger {
    pub(super) fn new() -> Outcome<Self> {
        let path = install::make_base_dir().map_err(error_text)?.join(format!("ledger-{}", std::process::id()));
        fs::write(&path, "").map_err(|error| format!("can't write {}: {error}", path.display()))?;
        Ok(Self { path })
    }

    pub(super) fn text(&self) -> Outcome<String> {
        fs::read_to_string(&self.path).map_err(|error| format!("can't read {}: {error}", self.path.display()))
    }
}

impl Drop for Ledger {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_file(&self.path) {
            eprintln!("can't remove {}: {error}", self.path.display());
        }
    }
}

/// Fails if a test skipped itself, or used a service that its path does not name.
pub(super) fn verify(ledger: &str) -> Outcome {
    let problem = |line: &str| match line.split('\t').collect::<Vec<_>>()[..] {
        [key, "skipped", name, binary] => Some(format!("{binary} {name} passed without `{key}`; call `require`")),
        [key, "used", name, binary] => {
            let test = Test { binary: binary.to_owned(), name: name.to_owned() };
            let is_declared = NEEDS.iter().any(|need| need.key == key && need.tests.contains(&test));
            (!is_declared).then(|| format!("{binary} {name} uses `{key}`; name it as xtask/src/test/needs.rs says"))
        }
        _ => None,
    };
    let problems: BTreeSet<String> = ledger.lines().filter_map(problem).collect();
    if problems.is_empty() { Ok(()) } else { Err(Vec::from_iter(problems).join("\n")) }
}

#[cfg(test)]
mod tests {
    use super::verify;

    #[test]
    fn skipped_tests_and_undeclared_services_fail_the_run() {
        assert_eq!(verify("pg\tused\tlane::a\toutbox-pg::it\ncheck\ta\tb\tc\tpassed\t\n"), Ok(()));
        assert!(verify("pg\tskipped\tlane::a\toutbox-pg::it\n").unwrap_err().contains("passed without `pg`"));
        assert!(verify("pg\tused\tengine::a\toutbox-relay::it\n").unwrap_err().contains("engine::a uses `pg`"));
    }
}
