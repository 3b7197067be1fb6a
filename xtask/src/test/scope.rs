//! Sets of tests, which can be matched here and passed to nextest.

/// A test, as nextest names it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Test {
    pub(super) binary: String,
    pub(super) name: String,
}

/// Pairs of a test binary and space-separated patterns for its tests' names. `*` matches any text, and a pattern that
/// starts with `!` removes tests from those that the others match.
#[derive(Debug)]
pub(super) struct Scope(pub(super) &'static [(&'static str, &'static str)]);

impl Scope {
    pub(super) fn contains(&self, test: &Test) -> bool {
        let any = |patterns: Vec<&str>| patterns.iter().any(|pattern| matches(pattern, &test.name));
        let mut entries = self.0.iter().filter(|(binary, _)| *binary == test.binary).map(|(_, text)| split(text));
        entries.any(|(added, removed)| any(added) && !any(removed))
    }

    /// The nextest filterset for the scope's tests in the binaries of `tests`. nextest rejects any other binary.
    pub(super) fn filterset(&self, tests: &[Test]) -> String {
        let any =
            |patterns: Vec<&str>| patterns.iter().fold("none()".to_owned(), |all, one| format!("{all}|test(#{one})"));
        let entries = self.0.iter().filter(|(binary, _)| tests.iter().any(|test| test.binary == *binary));
        entries.fold("none()".to_owned(), |all, (binary, text)| {
            let (added, removed) = split(text);
            format!("{all}|binary_id(={binary})&({})&!({})", any(added), any(removed))
        })
    }
}

fn split(patterns: &str) -> (Vec<&str>, Vec<&str>) {
    let added = patterns.split_whitespace().filter(|pattern| !pattern.starts_with('!'));
    (added.collect(), patterns.split_whitespace().filter_map(|pattern| pattern.strip_prefix('!')).collect())
}

fn matches(pattern: &str, name: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else { return pattern == name };
    name.strip_prefix(prefix)
        .is_some_and(|name| (0..=name.len()).filter_map(|at| name.get(at..)).any(|end| matches(rest, end)))
}

#[cfg(test)]
mod tests {
    use super::{Scope, Test};

    #[test]
    fn scope_matches_by_binary_and_pattern() {
        let scope = Scope(&[("a", "cli::* *kafka* !cli::help"), ("b", "one")]);
        let test = |binary: &str, name: &str| Test { binary: binary.to_owned(), name: name.to_owned() };
        for (name, expected) in
            [("cli::run", true), ("on_kafka", true), ("cli::help", false), ("x::cli::y", false), ("one", false)]
        {
            assert_eq!(scope.contains(&test("a", name)), expected, "{name}");
        }
        assert_eq!(scope.filterset(&[test("b", "two")]), "none()|binary_id(=b)&(none()|test(#one))&!(none())");
    }
}
