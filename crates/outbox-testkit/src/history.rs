//! The history checker, which compares committed events with delivered ones.
//!
//! Record the producers' commits and rollbacks, then check a sequence of deliveries for lost, phantom and reordered
//! events. It allows no gap and no swap: an aggregate's first deliveries must be exactly its committed events, in
//! order. The checker does no I/O, so it works with any database and broker.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::fmt;

use outbox_core::EventId;

/// The maximum number of examples that a [`Verdict`] keeps for each kind of violation.
pub const MAX_EXAMPLES: usize = 5;

/// The producers' commits and rollbacks. Order within an aggregate is given by a position that increases with each
/// commit, such as the version of the aggregate's locked row. Take it under that lock, because events can be inserted
/// in another order. Positions need not be consecutive.
#[derive(Debug, Clone, Default)]
pub struct History {
    committed: HashMap<EventId, Position>,
    rolled_back: HashSet<EventId>,
    aggregates: HashMap<String, usize>,
    contradictory: HashSet<EventId>,
}

#[derive(Debug, Clone, Copy)]
struct Position {
    aggregate: usize,
    place: i64,
}

/// The result of checking a history. `Display` prints a short summary.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Verdict {
    /// Events that were committed.
    pub committed: usize,
    /// Committed events that arrived at least once.
    pub delivered: usize,
    /// Committed events that never arrived.
    pub lost: usize,
    /// Distinct events that arrived but were rolled back or never recorded.
    pub invented: usize,
    /// Duplicate deliveries of committed events.
    pub duplicates: usize,
    /// First deliveries that arrived after a later event of the same aggregate.
    pub order_violations: usize,
    /// Events recorded twice, or as both committed and rolled back. Indicates a bug in the test.
    pub contradictory: usize,
    /// Examples of lost events.
    pub lost_examples: Vec<EventId>,
    /// Examples of events that arrived without being committed.
    pub invented_examples: Vec<EventId>,
    /// Examples of reordered events, with their aggregates.
    pub order_examples: Vec<(String, EventId)>,
}

impl History {
    /// Records a committed event and its position within its aggregate.
    pub fn committed(&mut self, event: EventId, aggregate: &str, place: i64) {
        let next = self.aggregates.len();
        let aggregate = *self.aggregates.entry(aggregate.to_owned()).or_insert(next);
        match self.committed.entry(event) {
            Entry::Vacant(entry) => drop(entry.insert(Position { aggregate, place })),
            Entry::Occupied(_) => drop(self.contradictory.insert(event)),
        }
        if self.rolled_back.contains(&event) {
            self.contradictory.insert(event);
        }
    }

    /// Records a rolled-back event.
    pub fn rolled_back(&mut self, event: EventId) {
        if self.committed.contains_key(&event) || !self.rolled_back.insert(event) {
            self.contradictory.insert(event);
        }
    }

    /// Checks the deliveries, given in arrival order and including duplicates.
    #[must_use]
    pub fn judge(&self, arrivals: impl IntoIterator<Item = EventId>) -> Verdict {
        let mut verdict =
            Verdict { committed: self.committed.len(), contradictory: self.contradictory.len(), ..Verdict::default() };
        let mut seen = HashSet::with_capacity(self.committed.len());
        // The highest position delivered so far for each aggregate.
        let mut latest: Vec<Option<i64>> = vec![None; self.aggregates.len()];
        for event in arrivals {
            let first = seen.insert(event);
            let Some(position) = self.committed.get(&event) else {
                if first {
                    verdict.invented += 1;
                    push_example(&mut verdict.invented_examples, || event);
                }
                continue;
            };
            if !first {
                verdict.duplicates += 1;
                continue;
            }
            verdict.delivered += 1;
            let latest = &mut latest[position.aggregate];
            if latest.is_some_and(|latest| latest > position.place) {
                verdict.order_violations += 1;
                push_example(&mut verdict.order_examples, || (self.aggregate(position.aggregate), event));
            } else {
                *latest = Some(position.place);
            }
        }
        verdict.lost = verdict.committed - verdict.delivered;
        for event in self.committed.keys().filter(|event| !seen.contains(event)).take(MAX_EXAMPLES) {
            verdict.lost_examples.push(*event);
        }
        verdict.lost_examples.sort_unstable();
        verdict
    }

    fn aggregate(&self, number: usize) -> String {
        let found = self.aggregates.iter().find(|(_, other)| **other == number);
        found.map_or_else(String::new, |(name, _)| name.clone())
    }
}

impl Verdict {
    /// Whether no event was lost, delivered without a commit or reordered. Duplicates are allowed; use
    /// [`holds_with`](Self::holds_with) to limit them.
    #[must_use]
    pub const fn holds(&self) -> bool {
        self.lost == 0 && self.invented == 0 && self.order_violations == 0 && self.contradictory == 0
    }

    /// Like [`holds`](Self::holds), with a limit on duplicates. Expect none without faults, and up to one in-flight
    /// window of duplicates for each relay that lost acknowledgements.
    #[must_use]
    pub const fn holds_with(&self, max_copies: usize) -> bool {
        self.holds() && self.duplicates <= max_copies
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { committed, delivered, lost, invented, duplicates, order_violations, contradictory, .. } = self;
        write!(
            f,
            "{committed} committed, {delivered} delivered, {lost} lost, {invented} invented, {duplicates} duplicates, \
             {order_violations} order violations"
        )?;
        if *contradictory > 0 {
            write!(f, ", {contradictory} contradictions in the record")?;
        }
        if !self.lost_examples.is_empty() {
            write!(f, "\nlost, for example: {:?}", self.lost_examples)?;
        }
        if !self.invented_examples.is_empty() {
            write!(f, "\ninvented, for example: {:?}", self.invented_examples)?;
        }
        if !self.order_examples.is_empty() {
            write!(f, "\ntoo late, for example: {:?}", self.order_examples)?;
        }
        Ok(())
    }
}

fn push_example<T>(examples: &mut Vec<T>, example: impl FnOnce() -> T) {
    if examples.len() < MAX_EXAMPLES {
        examples.push(example());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use uuid::Uuid;

    fn id(number: u128) -> EventId {
        EventId::from_uuid(Uuid::from_u128(number))
    }

    /// Aggregate `a` has events 1, 2, 3 in this order, `b` has 4 and 5, and 9 was rolled back.
    fn history() -> History {
        let mut history = History::default();
        for (event, aggregate, place) in [(2, "a", 20), (1, "a", 10), (3, "a", 30), (4, "b", 1), (5, "b", 2)] {
            history.committed(id(event), aggregate, place);
        }
        history.rolled_back(id(9));
        history
    }

    #[test]
    fn verdict_counts_lost_phantom_duplicate_and_reordered_events() {
        // (lost, invented, duplicates, order violations)
        let check = |arrivals: &[u128], expected: (usize, usize, usize, usize)| {
            let verdict = history().judge(arrivals.iter().map(|&event| id(event)));
            let found = (verdict.lost, verdict.invented, verdict.duplicates, verdict.order_violations);
            assert_eq!(found, expected, "{arrivals:?}");
            assert_eq!(verdict.holds(), expected.0 == 0 && expected.1 == 0 && expected.3 == 0, "{arrivals:?}");
            assert_eq!(verdict.holds_with(expected.2), verdict.holds(), "{arrivals:?}");
            assert!(expected.2 == 0 || !verdict.holds_with(expected.2 - 1), "{arrivals:?}");
            assert_eq!((verdict.committed, verdict.delivered), (5, 5 - expected.0), "{arrivals:?}");
        };
        check(&[1, 2, 3, 4, 5], (0, 0, 0, 0));
        check(&[4, 1, 5, 2, 3], (0, 0, 0, 0)); // aggregates are independent
        check(&[], (5, 0, 0, 0));
        check(&[1, 2, 4, 5], (1, 0, 0, 0));
        check(&[1, 2, 3, 4, 5, 9, 9, 7], (0, 2, 0, 0)); // one rolled-back and one unknown event, each counted once
        check(&[1, 2, 1, 3, 3, 4, 5], (0, 0, 2, 0)); // duplicates are not order violations
        check(&[2, 1, 3, 4, 5], (0, 0, 0, 1));
        check(&[3, 1, 2, 5, 4], (0, 0, 0, 3)); // every late event counts as a violation
        check(&[2, 3, 1, 1, 9], (2, 1, 1, 1));
    }

    #[test]
    fn order_is_judged_by_position_in_the_aggregate_and_not_by_when_commits_were_recorded() {
        let mut history = History::default();
        history.committed(id(1), "a", 2);
        history.committed(id(2), "a", 1);
        assert_eq!(history.judge([id(1), id(2)]).order_violations, 1);
        assert!(history.judge([id(2), id(1)]).holds());
    }

    #[test]
    fn contradictory_history_fails_the_check() {
        let check = |record: fn(&mut History)| {
            let mut history = history();
            record(&mut history);
            let verdict = history.judge([1, 2, 3, 4, 5].map(id));
            assert!(!verdict.holds());
            assert_eq!(verdict.contradictory, 1);
            assert!(verdict.to_string().contains("1 contradictions"));
        };
        check(|history| history.committed(id(1), "a", 40));
        check(|history| history.committed(id(9), "a", 40));
        check(|history| history.rolled_back(id(1)));
        check(|history| history.rolled_back(id(9)));
    }

    #[test]
    fn verdict_lists_bounded_examples_of_each_violation() {
        let mut history = History::default();
        for event in 0..100 {
            history.committed(id(event), "a", i64::try_from(event).unwrap());
        }
        let arrivals = (200..300).chain((0..50).rev()).map(id);
        let verdict = history.judge(arrivals);
        assert_eq!((verdict.lost, verdict.invented, verdict.order_violations), (50, 100, 49));
        assert_eq!(verdict.lost_examples.len(), MAX_EXAMPLES);
        assert_eq!(verdict.invented_examples, [200, 201, 202, 203, 204].map(id));
        assert_eq!(verdict.order_examples[0], ("a".to_owned(), id(48)));
        let text = verdict.to_string();
        assert!(
            text.starts_with("100 committed, 50 delivered, 50 lost, 100 invented, 0 duplicates, 49 order"),
            "{text}"
        );
        assert!(text.contains(&id(200).to_string()) && text.contains(&id(48).to_string()), "{text}");
    }
}
