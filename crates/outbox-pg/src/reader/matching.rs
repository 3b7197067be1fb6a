//! Translates a route's filter into `LIKE` patterns, which are passed as parameters. No I/O.
//!
//! Routes form an ordered list, and an event belongs to the first route whose filter matches it. A route's reads must
//! therefore also exclude the events of earlier routes. They further select by bucket.

use outbox_core::{Buckets, Filter, Pattern, Routes, Selection};
use sqlx::Postgres;
use sqlx::postgres::PgArguments;
use sqlx::query::Query;

use crate::db::schema::text_literal;

/// The patterns that select a route's rows. A row matches if its aggregate type is in `aggregate_types`, its event type
/// is in `event_types`, and no earlier route matches it.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Matching {
    /// The route matches every row, so a reader of all buckets needs no filter.
    matches_all: bool,
    aggregate_types: Vec<String>,
    event_types: Vec<String>,
    /// Aggregate types that an earlier route matches for any event type.
    excluded_aggregate_types: Vec<String>,
    /// Event types that an earlier route matches for any aggregate type.
    excluded_event_types: Vec<String>,
    /// Pairs of aggregate type and event type that an earlier route matches.
    excluded_pairs: Pairs,
}

impl Matching {
    /// Matches the events of one route.
    pub(crate) fn of(selection: &Selection) -> Self {
        let routes = selection.routes();

        // The filters of the earlier routes, followed by the route's own.
        let filters: Vec<&Filter> = routes.iter().map(|(_, filter)| filter).take(selection.index() + 1).collect();
        match filters.split_last() {
            Some((filter, earlier)) => Self::new(filter, earlier),
            None => Self::new(&Filter::default(), &[]),
        }
    }

    /// Matches the events that no route selects.
    pub(crate) fn left_over(routes: &Routes) -> Self {
        let all: Vec<&Filter> = routes.iter().map(|(_, filter)| filter).collect();
        Self::new(&Filter::default(), &all)
    }

    fn new(filter: &Filter, earlier: &[&Filter]) -> Self {
        let mut matching = Self {
            matches_all: earlier.is_empty() && filter.matches_all(),
            aggregate_types: like_all(&filter.aggregate_type),
            event_types: like_all(&filter.event_type),
            excluded_aggregate_types: Vec::new(),
            excluded_event_types: Vec::new(),
            excluded_pairs: Pairs::default(),
        };

        // Earlier filters that cannot overlap this one need not be evaluated for each row.
        for earlier in earlier.iter().filter(|earlier| earlier.overlaps(filter)) {
            matching.exclude(earlier);
        }
        matching
    }

    /// Excludes the rows that an earlier route's filter matches. An empty list of patterns matches every type.
    fn exclude(&mut self, filter: &Filter) {
        match (filter.aggregate_type.as_slice(), filter.event_type.as_slice()) {
            (aggregate_types, []) => self.excluded_aggregate_types.extend(like_all(aggregate_types)),
            ([], event_types) => self.excluded_event_types.extend(like_all(event_types)),
            (aggregate_types, event_types) => self.excluded_pairs.add_all(aggregate_types, event_types),
        }
    }

    /// Whether the route matches only some events.
    pub(crate) const fn has_filter(&self) -> bool {
        !self.matches_all
    }

    /// Whether a reader of these buckets must filter rows.
    pub(crate) fn is_needed(&self, buckets: Buckets) -> bool {
        self.has_filter() || buckets != Buckets::ALL
    }

    /// The six pattern arrays, in the order of their parameters.
    pub(crate) const fn patterns(&self) -> [&Vec<String>; 6] {
        [
            &self.aggregate_types,
            &self.event_types,
            &self.excluded_aggregate_types,
            &self.excluded_event_types,
            &self.excluded_pairs.aggregate_types,
            &self.excluded_pairs.event_types,
        ]
    }

    /// The pattern arrays as SQL literals, for `EXECUTE`, whose arguments cannot be bound.
    pub(crate) fn literals(&self) -> [String; 6] {
        self.patterns().map(|patterns| text_array(patterns))
    }

    /// Binds the filter parameters of the `*_matching.sql` statements: six pattern arrays and a 64-bit bucket mask.
    pub(crate) fn bind<'q>(
        &self,
        mut query: Query<'q, Postgres, PgArguments>,
        buckets: Buckets,
    ) -> Query<'q, Postgres, PgArguments> {
        for patterns in self.patterns() {
            query = query.bind(patterns.clone());
        }
        query.bind(buckets.bits().cast_signed())
    }
}

/// Pairs of patterns, as parallel arrays.
#[derive(Debug, Default, PartialEq, Eq)]
struct Pairs {
    aggregate_types: Vec<String>,
    event_types: Vec<String>,
}

impl Pairs {
    /// Adds every combination of these aggregate types and event types.
    fn add_all(&mut self, aggregate_types: &[Pattern], event_types: &[Pattern]) {
        for aggregate_type in aggregate_types {
            for event_type in event_types {
                self.aggregate_types.push(like(aggregate_type));
                self.event_types.push(like(event_type));
            }
        }
    }
}

fn text_array(texts: &[String]) -> String {
    let literals: Vec<String> = texts.iter().map(|text| text_literal(text)).collect();
    format!("ARRAY[{}]::text[]", literals.join(", "))
}

/// Converts a filter's list of patterns. An empty list matches everything.
fn like_all(patterns: &[Pattern]) -> Vec<String> {
    if patterns.is_empty() { vec!["%".to_owned()] } else { patterns.iter().map(like).collect() }
}

/// Converts `*` to `%` and escapes the characters that are special in `LIKE`.
fn like(pattern: &Pattern) -> String {
    let mut like = String::with_capacity(pattern.as_str().len() + 4);
    for character in pattern.as_str().chars() {
        match character {
            '*' => like.push('%'),
            '%' | '_' | '\\' => like.extend(['\\', character]),
            _ => like.push(character),
        }
    }
    like
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filter(aggregate_types: &[&str], event_types: &[&str]) -> Filter {
        let filter = Filter::default().aggregate_types(aggregate_types.iter().copied()).unwrap();
        filter.event_types(event_types.iter().copied()).unwrap()
    }

    #[test]
    fn like_pattern_converts_star_and_escapes_other_wildcards() {
        let check = |pattern: &str, expected: &str| assert_eq!(like(&Pattern::new(pattern).unwrap()), expected);
        check("order.*", "order.%");
        check("100%_\\*", "100\\%\\_\\\\%");
        check("zażółć", "zażółć");
    }

    #[test]
    fn sql_filter_restricts_buckets_and_excludes_events_of_earlier_routes() {
        let matching = |name: &str, routes: &Routes| Matching::of(&routes.selection(name).unwrap());
        let all = matching("a", &Routes::everything("a"));
        assert!(!all.is_needed(Buckets::ALL) && all.is_needed(Buckets::ALL.difference(Buckets::NONE.with(7))));
        let routes = Routes::new([("a", filter(&["*"], &[])), ("b", filter(&["x"], &[]))]);
        assert!(routes.is_err());
        let routes = Routes::new([
            ("a", filter(&["order"], &[])),
            ("b", filter(&["cart", "bag"], &["x.*", "y"])),
            ("c", filter(&["cart"], &[])),
            ("d", filter(&[], &["x.z"])),
            ("e", filter(&[], &[])),
        ]);
        let routes = routes.unwrap();
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        // Of the earlier routes, only "b" overlaps route "c".
        let third = matching("c", &routes);
        assert!(third.is_needed(Buckets::ALL));
        assert_eq!((third.aggregate_types, third.event_types), (texts(&["cart"]), texts(&["%"])));
        assert_eq!((third.excluded_aggregate_types, third.excluded_event_types), (texts(&[]), texts(&[])));
        let pairs = Pairs {
            aggregate_types: texts(&["cart", "cart", "bag", "bag"]),
            event_types: texts(&["x.%", "y", "x.%", "y"]),
        };
        assert_eq!(third.excluded_pairs, pairs);
        let last = matching("e", &routes);
        assert_eq!((last.aggregate_types, last.event_types), (texts(&["%"]), texts(&["%"])));
        assert_eq!(
            (last.excluded_aggregate_types, last.excluded_event_types),
            (texts(&["order", "cart"]), texts(&["x.z"]))
        );
        assert_eq!(last.excluded_pairs, pairs);
    }
}
