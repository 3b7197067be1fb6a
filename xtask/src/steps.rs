//! Runs a command's steps and reports how long each took.

use std::time::Instant;

use crate::Outcome;

/// The name and duration in seconds of each step that has run.
pub(crate) struct Steps(Vec<(String, u64)>);

impl Steps {
    /// Calls `work`, and prints the durations of its steps even if it fails.
    pub(crate) fn run(work: impl FnOnce(&mut Self) -> Outcome) -> Outcome {
        let mut steps = Self(Vec::new());
        let outcome = work(&mut steps);
        println!("\n==== durations");
        for (name, seconds) in &steps.0 {
            println!("{seconds:>5} s  {name}");
        }
        outcome
    }

    pub(crate) fn step<T>(&mut self, name: &str, work: impl FnOnce() -> Outcome<T>) -> Outcome<T> {
        println!("\n==== {name}");
        let started = Instant::now();
        let outcome = work();
        self.0.push((name.to_owned(), started.elapsed().as_secs()));
        outcome.map_err(|problem| format!("{name}: {problem}"))
    }
}
