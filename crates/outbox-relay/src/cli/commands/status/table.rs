//! The text of `status` for the many outboxes of `[outboxes]`: a table with a line per outbox.
//!
//! One fault, such as an unreachable database, often affects many outboxes. Its text is then printed once below the
//! table, and the lines of those outboxes show only its code.

use std::cmp::Reverse;
use std::time::Duration;

use super::report::Report;
use crate::admin::escape::one_line;
use crate::admin::response::{Count, Status};
use crate::cli::each::{OutboxResult, name_outboxes};
use crate::problems::delays::duration;
use crate::problems::groups::{Group, by_cause};
use crate::problems::{Code, Problem};

const HEADINGS: [&str; 5] = ["PENDING", "OLDEST", "RETRYING", "BLOCKED", "DEAD"];

/// Returns the table, followed by the common causes and the remedies. `problems` is the sorted problems of all
/// outboxes.
pub(super) fn text(items: &[OutboxResult<Report>], problems: &[Problem]) -> String {
    let mut common = by_cause(problems);
    common.retain(|group| group.outboxes.len() > 1);

    let name_width = items.iter().map(|item| item.outbox.chars().count()).fold("OUTBOX".len(), usize::max);
    let mut text = row("OUTBOX", name_width, HEADINGS.map(str::to_owned), "NOTE");
    for item in items {
        text += &row(&item.outbox, name_width, figures(item), &note(item, &common));
    }

    text += &common_causes(&common);
    text += &remedies(problems);
    text
}

/// Puts the outboxes that cannot be read first, followed by the others from worst to best.
pub(super) fn sort_worst_first(items: &mut [OutboxResult<Report>]) {
    // An unreadable outbox has no result, and `None` sorts first.
    items.sort_by_key(|item| item.result.as_ref().map(|report| Reverse(badness(&report.status))));
}

/// Orders outboxes by their most urgent problem, then by their oldest event, then by their dead letters.
fn badness(status: &Status) -> impl Ord + use<> {
    // A more urgent problem has a lower rank.
    let urgency = status.problems.first().map(|problem| Reverse(problem.code.rank()));
    let seconds = status.oldest_pending_age_seconds.unwrap_or_default();
    let age = Duration::try_from_secs_f64(seconds).unwrap_or_default();
    (urgency, age, status.dead_letters.rows)
}

fn row(name: &str, name_width: usize, figures: [String; 5], note: &str) -> String {
    let [pending, oldest, retrying, blocked, dead] = figures;
    let line =
        format!("{name:<name_width$}  {pending:>8}  {oldest:>8}  {retrying:>8}  {blocked:>7}  {dead:>6}  {note}");
    one_line(line.trim_end()) + "\n"
}

/// Returns the cells under [`HEADINGS`].
fn figures(item: &OutboxResult<Report>) -> [String; 5] {
    let Some(Report { status, .. }) = &item.result else { return ["-"; 5].map(str::to_owned) };

    let oldest = match status.oldest_pending_age_seconds {
        Some(age) => duration(age),
        None => "-".to_owned(),
    };
    [count(&status.pending), oldest, count(&status.retrying), count(&status.blocked), count(&status.dead_letters)]
}

fn count(count: &Count) -> String {
    if count.exact { count.rows.to_string() } else { format!("{}+", count.rows) }
}

/// Returns an outbox's error, its most urgent problem or its owner. A cause in `common` is shown only by its code.
fn note(item: &OutboxResult<Report>, common: &[Group]) -> String {
    let status = match item.outcome() {
        Ok(report) => &report.status,
        Err(_) if is_common(common, item, Code::DatabaseError) => return Code::DatabaseError.as_str().to_owned(),
        Err(error) => return format!("error: {error}"),
    };

    match status.problems.first() {
        Some(problem) if is_common(common, item, problem.code) => problem.code.as_str().to_owned(),
        Some(problem) => problem.to_string(),
        None => match status.owners.iter().find_map(|owner| owner.relay.as_ref()) {
            Some(relay) => format!("owned by {relay}"),
            None => String::new(),
        },
    }
}

fn is_common(common: &[Group], item: &OutboxResult<Report>, code: Code) -> bool {
    common.iter().any(|group| group.problem.code == code && group.outboxes.contains(&item.outbox))
}

fn common_causes(common: &[Group]) -> String {
    let mut text = String::new();
    for Group { problem, outboxes } in common {
        let mut problem = problem.clone();
        problem.scope.outbox = None;

        let line = format!("{}: {problem}", name_outboxes(outboxes));
        text += &format!("\n{}", one_line(&line));
    }
    text
}

/// Returns one remedy for each code. Its commands select the first outbox that has the problem.
fn remedies(problems: &[Problem]) -> String {
    let mut text = String::new();
    for same_code in problems.chunk_by(|one, other| one.code == other.code) {
        let first = &same_code[0];
        text += &format!("\n{}: {}", first.code.as_str(), one_line(&first.remedy()));
    }
    text
}
