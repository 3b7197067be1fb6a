//! Runs a command's steps, and reports how long they and the slowest tests took.

use std::cell::RefCell;
use std::fmt;
use std::time::Instant;

use crate::Outcome;

/// The number of tests in the report.
const SLOWEST: usize = 20;

thread_local! {
    /// Commands call each other, and all add to the report that `main` prints.
    static REPORT: RefCell<Report> = RefCell::default();
}

/// Runs `work` and records its duration, even if it fails. Steps can be nested.
pub(crate) fn step<T>(name: &str, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
    println!("\n==== {name}");
    let index = REPORT.with_borrow_mut(|report| report.begin(name));
    let started = Instant::now();
    let outcome = work();
    REPORT.with_borrow_mut(|report| report.end(index, started.elapsed().as_secs_f64()));
    outcome.map_err(|problem| format!("{name}: {problem}"))
}

/// Records the durations in nextest's JUnit report.
pub(crate) fn record_tests(junit: &str) {
    REPORT.with_borrow_mut(|report| report.add_tests(junit));
}

/// Prints nothing if no step has run.
pub(crate) fn print_report() {
    REPORT.with_borrow(|report| print!("{report}"));
}

struct Timing {
    name: String,
    seconds: f64,
}

#[derive(Default)]
struct Report {
    /// The number of steps that are running.
    depth: usize,
    steps: Vec<Timing>,
    tests: Vec<Timing>,
}

impl Report {
    fn begin(&mut self, name: &str) -> usize {
        self.steps.push(Timing { name: "  ".repeat(self.depth) + name, seconds: 0.0 });
        self.depth += 1;
        self.steps.len() - 1
    }

    fn end(&mut self, index: usize, seconds: f64) {
        self.steps[index].seconds = seconds;
        self.depth -= 1;
    }

    fn add_tests(&mut self, junit: &str) {
        self.tests.extend(junit.split("<testcase").skip(1).filter_map(parse_test));
        self.tests.sort_by(|a, b| b.seconds.total_cmp(&a.seconds));
        self.tests.truncate(SLOWEST);
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (title, timings) in [("slowest tests", &self.tests), ("durations", &self.steps)] {
            if !timings.is_empty() {
                writeln!(f, "\n==== {title}")?;
            }
            for Timing { name, seconds } in timings {
                writeln!(f, "{seconds:>7.1} s  {name}")?;
            }
        }
        Ok(())
    }
}

/// Parses the text after `<testcase`. Test names contain no character that XML escapes.
fn parse_test(element: &str) -> Option<Timing> {
    let (tag, _) = element.split_once('>')?;
    let name = format!("{} {}", attribute(tag, "classname")?, attribute(tag, "name")?);
    Some(Timing { name, seconds: attribute(tag, "time")?.parse().ok()? })
}

fn attribute<'a>(tag: &'a str, name: &str) -> Option<&'a str> {
    let (_, rest) = tag.split_once(&format!(" {name}=\""))?;
    rest.split('"').next()
}

#[cfg(test)]
mod tests {
    use super::{Report, SLOWEST};

    #[test]
    fn report_has_nested_steps_and_the_slowest_tests_including_failed_ones() {
        let mut report = Report::default();
        assert_eq!(report.to_string(), "");
        let outer = report.begin("tests");
        let inner = report.begin("build");
        report.end(inner, 2.0);
        report.end(outer, 15.0);
        report.add_tests(
            r#"<testsuite name="pg::it" time="99">
                 <testcase name="a::passes" classname="pg::it" timestamp="2026-01-01T00:00:00Z" time="9.500"/>
                 <testcase classname="pg::it" name="a::fails" time="12.000"><failure/></testcase>
                 <testcase name="truncated"#,
        );
        let expected = "
==== slowest tests
   12.0 s  pg::it a::fails
    9.5 s  pg::it a::passes

==== durations
   15.0 s  tests
    2.0 s    build
";
        assert_eq!(report.to_string(), expected);

        report.add_tests(&r#"<testcase name="b" classname="pg" time="10"/>"#.repeat(SLOWEST));
        assert_eq!(report.tests.len(), SLOWEST);
        assert!(!report.to_string().contains("a::passes"));
    }
}
