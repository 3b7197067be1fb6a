//! Classifies the lines of a Rust file as production code, test code or comments.

/// A Rust source file.
pub(super) struct Source<'a> {
    /// The path relative to the workspace root, with `/` as the separator.
    pub(super) path: &'a str,
    lines: Vec<&'a str>,
    /// The zero-based index of the line that starts the test module at the end of the file.
    tests_from: usize,
}

/// A line that is not a comment.
pub(super) struct Line<'a> {
    /// The one-based line number.
    pub(super) number: usize,
    pub(super) text: &'a str,
    pub(super) in_tests: bool,
    /// Whether this line or the previous one has a comment. Rules that require a justification accept any such comment.
    pub(super) explained: bool,
    /// Whether a `// tidy: <reason>` comment on this line or shortly before it exempts it from the rules.
    pub(super) exempt: bool,
}

/// The number of lines that a `// tidy: <reason>` comment exempts, which is enough for one statement.
const EXEMPT_LINES: usize = 6;

impl<'a> Source<'a> {
    /// Splits `text` into lines. `is_test` marks the whole file as test code.
    pub(super) fn new(path: &'a str, text: &'a str, is_test: bool) -> Self {
        let lines: Vec<&str> = text.lines().collect();
        let tests_from = if is_test {
            0
        } else {
            let module =
                |at: usize| lines[at + 1..].iter().map(|line| line.trim()).find(|line| !line.starts_with("#["));
            let opens = |at: usize| module(at).is_some_and(|line| line.starts_with("mod ") && line.ends_with('{'));
            (0..lines.len()).find(|at| lines[*at] == "#[cfg(test)]" && opens(*at)).unwrap_or(lines.len())
        };
        Self { path, lines, tests_from }
    }

    /// Whether the file starts with a module doc comment.
    pub(super) fn is_documented(&self) -> bool {
        self.lines
            .iter()
            .map(|line| line.trim())
            .find(|line| !line.is_empty())
            .is_some_and(|line| line.starts_with("//!") || line.starts_with("#![doc = include_str!("))
    }

    /// Returns the lines that are not comments.
    pub(super) fn code(&self) -> impl Iterator<Item = Line<'a>> {
        self.lines.iter().enumerate().filter(|(_, line)| !line.trim_start().starts_with("//")).map(|(at, text)| {
            let before = at.checked_sub(1).map_or("", |before| self.lines[before]).trim_start();
            let explained = text.contains("// ") || (before.starts_with("// ") || before.contains(" // "));
            let exempt = self.lines[at.saturating_sub(EXEMPT_LINES)..=at].iter().any(|line| line.contains("// tidy: "));
            Line { number: at + 1, text, in_tests: at >= self.tests_from, explained, exempt }
        })
    }

    /// Returns all lines, including comments, with their line numbers.
    pub(super) fn all(&self) -> impl Iterator<Item = (usize, &'a str)> {
        self.lines.iter().enumerate().map(|(at, line)| (at + 1, *line))
    }
}

/// Whether the path belongs to a file that contains only test code.
pub(super) fn is_test_path(path: &str) -> bool {
    // These libraries support the tests, and follow the rules for other libraries.
    if path.starts_with("tests/fixtures/src/") || path.starts_with("tests/services/src/") {
        return false;
    }

    let stem = path.rsplit('/').next().unwrap_or(path);
    path.starts_with("tests/") || path.contains("/tests/") || path.contains("/benches/") || stem.contains("_tests")
}

/// Returns the possible paths of modules declared as `#[cfg(test)] mod name;`, taking `#[path]` into account.
pub(super) fn test_modules(path: &str, text: &str) -> Vec<String> {
    let (folder, file) = path.rsplit_once('/').unwrap_or(("", path));
    let inner = match file.trim_end_matches(".rs") {
        "mod" | "lib" | "main" => folder.to_owned(),
        stem => format!("{folder}/{stem}"),
    };
    let (mut found, mut in_test, mut at_path) = (Vec::new(), false, None);
    for line in text.lines().map(str::trim) {
        if line == "#[cfg(test)]" {
            in_test = true;
        } else if let Some(rest) = line.strip_prefix("#[path = \"") {
            at_path = rest.split('"').next();
        } else if !line.starts_with("#[") {
            if let Some(name) = line.strip_suffix(';').and_then(|line| line.rsplit_once("mod ")).filter(|_| in_test) {
                match at_path {
                    Some(relative) => found.push(format!("{folder}/{relative}")),
                    None => found.extend([format!("{inner}/{}.rs", name.1), format!("{inner}/{}/mod.rs", name.1)]),
                }
            }
            (in_test, at_path) = (false, None);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::{Source, is_test_path, test_modules};

    #[test]
    fn distinguishes_test_code_from_production_code() {
        let text = "//! Doc.\n#[cfg(test)]\nmod other;\nlet a = 1;\n\n#[cfg(test)]\n#[allow(x)]\nmod tests {\n}\n";
        let source = Source::new("crates/a/src/lib.rs", text, false);
        assert!(source.is_documented());
        let tests: Vec<usize> = source.code().filter(|line| line.in_tests).map(|line| line.number).collect();
        assert_eq!(tests, [6, 7, 8, 9]);
        assert!(Source::new("crates/a/tests/b.rs", "x", true).code().all(|line| line.in_tests));
        assert!(is_test_path("crates/a/tests/b.rs") && is_test_path("crates/a/src/b_tests.rs"));
        assert!(!is_test_path("crates/a/src/tests_of_b.rs"));
        assert!(Source::new("crates/a/src/lib.rs", "#![doc = include_str!(\"docs.md\")]\n", false).is_documented());
    }

    #[test]
    fn files_of_modules_declared_with_cfg_test_are_recognized_as_test_files() {
        let text = "#[cfg(test)]\nmod a;\nmod b;\n#[cfg(test)]\n#[path = \"c_tests.rs\"]\nmod tests;\n";
        assert_eq!(test_modules("x/src/lib.rs", text), ["x/src/a.rs", "x/src/a/mod.rs", "x/src/c_tests.rs"]);
        assert_eq!(test_modules("x/src/y.rs", "#[cfg(test)]\nmod a;")[0], "x/src/y/a.rs");
    }

    #[test]
    fn tidy_annotation_exempts_the_following_lines() {
        let text = format!("// tidy: why\n{}", "a();\n".repeat(8));
        let source = Source::new("a.rs", &text, false);
        assert_eq!(source.code().filter(|line| line.exempt).map(|line| line.number).max(), Some(7));
    }

    #[test]
    fn comment_on_same_or_previous_line_counts_as_justification() {
        let source = Source::new("a.rs", "// Why.\na();\nb(); // why\nc();\nd();\n/// Doc.\ne();\n", false);
        let explained: Vec<usize> = source.code().filter(|line| line.explained).map(|line| line.number).collect();
        assert_eq!(explained, [2, 3, 4]);
    }
}
