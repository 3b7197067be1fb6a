//! The final report.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use outbox_core::EventId;
use outbox_examples::consumer::Arrival;
use outbox_examples::writers::Journal;
use outbox_testkit::history::{History, Verdict};

use crate::malformed::ENOUGH_EVENTS;

/// The results of a run.
pub(crate) struct Results {
    pub(crate) journal: Journal,
    pub(crate) arrivals: Vec<Arrival>,
    /// The number of invalid messages.
    pub(crate) unreadable: usize,
    pub(crate) unreadable_allowed: usize,
    /// Events still in the outbox after the relay had stopped, dead letters included.
    pub(crate) left: i64,
    /// Malformed events that held their orders until they were repaired.
    pub(crate) repaired: u64,
    pub(crate) kills: usize,
    /// The number of duplicates allowed because of kills.
    pub(crate) duplicates_allowed: usize,
}

/// Prints the report and returns whether all checks passed.
pub(crate) fn report(results: &Results) -> bool {
    let verdict = judge(results);
    let rolled_back = results.journal.rolled_back.len();
    println!();
    row("committed", &verdict.committed);
    row("delivered", &verdict.delivered);
    row("duplicates", &format!("{}{}", verdict.duplicates, allowed(results)));
    row("lost", &verdict.lost);
    row("rolled back", &rolled_back);
    row("delivered but not committed", &verdict.invented);
    row("failed until repaired", &results.repaired);
    row("order violations", &verdict.order_violations);
    row("left in the outbox", &results.left);
    if results.kills > 0 {
        row("relay killed", &results.kills);
    }
    if results.unreadable + results.unreadable_allowed > 0 {
        row("truncated or invalid messages", &results.unreadable);
    }
    if let Some(rate) = throughput(results) {
        row("throughput", &format!("{rate:.0} events/s"));
    }
    let (since_commit, since_begin) = latencies(results);
    row("latency p50 / p99, from commit", &percentiles(since_commit));
    row("latency p50 / p99, from transaction start", &percentiles(since_begin));
    println!("\n  Latency ends when the consumer receives the event. Transactions stay open for 0 to 20 ms, and 1%");
    println!("  for 1 to 2 s. That time is part of the second latency, and limits the throughput. Both latencies");
    println!("  include the waits for a restart or a repair.\n");
    let problems = problems(results, &verdict);
    if problems.is_empty() {
        println!("All checks passed.");
    } else {
        println!("FAILED: {}\n{verdict}", problems.join("; "));
    }
    problems.is_empty()
}

fn judge(results: &Results) -> Verdict {
    let mut history = History::default();
    for written in &results.journal.committed {
        history.committed(written.event, &written.order.to_string(), written.version);
    }
    for event in &results.journal.rolled_back {
        history.rolled_back(*event);
    }
    history.judge(results.arrivals.iter().map(|arrival| arrival.event))
}

fn problems(results: &Results, verdict: &Verdict) -> Vec<String> {
    let mut problems = Vec::new();
    if !verdict.holds() {
        problems.push("what arrived is not what was committed".to_owned());
    }
    if verdict.duplicates > results.duplicates_allowed {
        problems.push(format!("{} duplicates, at most {} allowed", verdict.duplicates, results.duplicates_allowed));
    }
    if results.unreadable > results.unreadable_allowed {
        problems.push(format!("{} messages could not be read", results.unreadable));
    }
    if results.repaired == 0 && verdict.committed >= ENOUGH_EVENTS {
        problems.push("no malformed event waited for its repair".to_owned());
    }
    if results.left != 0 {
        problems.push(format!("{} events are left in the outbox or dead", results.left));
    }
    problems
}

fn allowed(results: &Results) -> String {
    if results.kills == 0 {
        String::new()
    } else {
        format!(" (up to {} allowed after crashes)", results.duplicates_allowed)
    }
}

fn row(name: &str, value: &dyn std::fmt::Display) {
    println!("  {name:<50} {value}");
}

/// Events per second, measured from the first commit to the last delivery.
fn throughput(results: &Results) -> Option<f64> {
    let first = results.journal.committed.iter().map(|written| written.committed_at).min()?;
    let last = results.arrivals.iter().map(|arrival| arrival.at).max()?;
    let seconds = last.saturating_duration_since(first).as_secs_f64();
    let count = u32::try_from(results.journal.committed.len()).unwrap_or(u32::MAX);
    (seconds > 0.0).then(|| f64::from(count) / seconds)
}

fn latencies(results: &Results) -> (Vec<Duration>, Vec<Duration>) {
    let mut first: HashMap<EventId, Instant> = HashMap::with_capacity(results.arrivals.len());
    for arrival in &results.arrivals {
        first.entry(arrival.event).or_insert(arrival.at);
    }
    let arrived = results.journal.committed.iter().filter_map(|written| Some((written, *first.get(&written.event)?)));
    // An event can arrive before its writer's commit returns, which counts as zero latency.
    let since = |(written, at): (&outbox_examples::writers::Committed, Instant)| {
        (at.saturating_duration_since(written.committed_at), at.saturating_duration_since(written.began_at))
    };
    arrived.map(since).unzip()
}

fn percentiles(mut latencies: Vec<Duration>) -> String {
    latencies.sort_unstable();
    let at = |percent: usize| {
        let rank = (latencies.len() * percent).div_ceil(100).max(1);
        latencies.get(rank - 1).map_or_else(|| "-".to_owned(), |latency| format!("{} ms", latency.as_millis()))
    };
    format!("{} / {}", at(50), at(99))
}

#[cfg(test)]
mod tests {
    use super::percentiles;
    use std::time::Duration;

    #[test]
    fn percentiles_use_nearest_rank() {
        let check = |millis: std::ops::RangeInclusive<u64>, expected: &str| {
            assert_eq!(percentiles(millis.rev().map(Duration::from_millis).collect()), expected);
        };
        check(1..=100, "50 ms / 99 ms");
        check(1..=1000, "500 ms / 990 ms");
        check(7..=7, "7 ms / 7 ms");
        assert_eq!(percentiles(Vec::new()), "- / -");
    }
}
