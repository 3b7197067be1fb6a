//! Finds the tests whose path names a server or tool, here and as a filterset for nextest.

use std::collections::BTreeSet;

/// A test, as nextest names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Test {
    pub(super) binary: String,
    pub(super) name: String,
}

/// The tests of one binary whose names start with `prefix`.
#[derive(Debug)]
pub(super) struct Suite {
    pub(super) binary: &'static str,
    pub(super) prefix: &'static str,
}

/// The tests that use a server or tool.
#[derive(Debug)]
pub(super) struct Scope {
    /// An integration test has one of these as words in its package, modules or name. Unit tests often mention a
    /// server without using one, so theirs must be in a module such as `on_postgres`.
    pub(super) names: &'static [&'static str],
    /// The suites that use it throughout, and need not name it.
    pub(super) suites: &'static [Suite],
}

impl Scope {
    pub(super) const fn named(names: &'static [&'static str]) -> Self {
        Self { names, suites: &[] }
    }

    pub(super) fn contains(&self, test: &Test) -> bool {
        if self.suites.iter().any(|suite| suite.binary == test.binary && test.name.starts_with(suite.prefix)) {
            return true;
        }

        if is_integration(&test.binary) {
            self.is_named_in(&test.binary) || self.is_named_in(&test.name)
        } else {
            let path = format!("::{}", test.name);
            self.names.iter().any(|name| path.contains(&format!("::on_{name}::")))
        }
    }

    /// Whether a package's or test's name has one of the names as whole words.
    pub(super) fn is_named_in(&self, path: &str) -> bool {
        let words = format!("_{}_", path.replace([':', '-'], "_"));
        self.names.iter().any(|name| words.contains(&format!("_{name}_")))
    }

    /// The nextest filterset for the scope's tests in the binaries of `tests`. nextest rejects any other binary.
    pub(super) fn filterset(&self, tests: &[Test]) -> String {
        let binaries: BTreeSet<&str> = tests.iter().map(|test| test.binary.as_str()).collect();
        let mut sets = vec!["none()".to_owned()];

        for suite in self.suites.iter().filter(|suite| binaries.contains(suite.binary)) {
            sets.push(format!("binary_id(={})&test(/^{}/)", suite.binary, suite.prefix));
        }
        for binary in binaries.iter().filter(|binary| is_integration(binary) && self.is_named_in(binary)) {
            sets.push(format!("binary_id(={binary})"));
        }
        for name in self.names {
            sets.push(format!("kind(test)&test(/(^|[:_]){name}([:_]|$)/)|test(/(^|::)on_{name}::/)"));
        }
        sets.join("|")
    }
}

/// Each package keeps its integration tests in one binary, `it`.
fn is_integration(binary: &str) -> bool {
    binary.ends_with("::it")
}

#[cfg(test)]
mod tests {
    use super::{Scope, Suite, Test};

    const SCOPE: Scope = Scope { names: &["kafka", "old_nats"], suites: &[Suite { binary: "a::it", prefix: "cli::" }] };

    fn test(binary: &str, name: &str) -> Test {
        Test { binary: binary.to_owned(), name: name.to_owned() }
    }

    #[test]
    fn path_or_suite_names_a_need() {
        for (binary, name, expected) in [
            ("a::it", "cli::run", true),
            ("a::it", "engine::cli::run", false),
            ("b::it", "cli::run", false),
            ("b::it", "kafka::run", true),
            ("b::it", "chaos::exact_on_old_nats", true),
            ("b::it", "chaos::exact_on_nats", false),
            ("b::it", "kafkaesque", false),
            ("outbox-kafka::it", "run", true),
            ("outbox-kafka", "kafka::tests::run_on_kafka", false),
            ("b", "store::on_kafka::run", true),
        ] {
            assert_eq!(SCOPE.contains(&test(binary, name)), expected, "{binary} {name}");
        }
    }

    #[test]
    fn filterset_names_only_the_binaries_that_were_built() {
        let filterset = SCOPE.filterset(&[test("outbox-kafka", "a"), test("outbox-kafka::it", "a")]);
        assert_eq!(filterset.matches("binary_id").count(), 1);
        assert!(filterset.contains("|binary_id(=outbox-kafka::it)|"), "{filterset}");
        assert!(SCOPE.filterset(&[test("a::it", "a")]).contains("|binary_id(=a::it)&test(/^cli::/)|"));
    }
}
