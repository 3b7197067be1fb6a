//! What a commit notification's hint says about the event that sent it. No I/O.
//!
//! It lets a relay wake only the routes that may own the event. A route owns the events whose types match its filter,
//! and whose aggregates hash into one of its buckets.
//!
//! Without hints, every route of every relay would read after each commit. The trigger that sends them runs per row,
//! because a statement trigger would have to fill a transition table even while relays are awake. Its `WHEN` clause
//! tries the lock, which avoids a PL/pgSQL call. The lock's key is the table's OID, because a `regclass` reference
//! survives schema renames and restores.

use outbox_core::{Buckets, Selection};

/// A payload of the form `TRANSACTION BUCKET AGGREGATE_TYPE\nEVENT_TYPE`. A part that is missing or ambiguous is
/// `None`, and then rules out no route.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Hint {
    /// The ID of the producer's transaction, which may send several notifications.
    pub(crate) transaction: Option<u64>,
    bucket: Option<u16>,
    types: Option<Types>,
}

impl Hint {
    pub(crate) fn parse(payload: &str) -> Self {
        Self::try_parse(payload).unwrap_or_default()
    }

    /// Returns `None` unless the payload starts with a transaction and a valid bucket.
    fn try_parse(payload: &str) -> Option<Self> {
        let mut parts = payload.splitn(3, ' ');
        let transaction = parts.next()?.parse().ok()?;
        let bucket = parts.next()?.parse().ok()?;
        if !Buckets::ALL.contains(bucket) {
            return None;
        }

        let types = parts.next().and_then(Types::parse);
        Some(Self { transaction: Some(transaction), bucket: Some(bucket), types })
    }

    /// Whether the event may belong to a route that owns these buckets.
    pub(super) fn concerns(&self, route: &Selection, buckets: Buckets) -> bool {
        self.bucket.is_none_or(|bucket| buckets.contains(bucket))
            && self.types.as_ref().is_none_or(|types| route.matches(&types.aggregate_type, &types.event_type))
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Types {
    aggregate_type: String,
    event_type: String,
}

impl Types {
    fn parse(text: &str) -> Option<Self> {
        let (aggregate_type, event_type) = text.split_once('\n')?;
        // With a second line break, it is not known which one separates the types.
        if event_type.contains('\n') {
            return None;
        }
        Some(Self { aggregate_type: aggregate_type.to_owned(), event_type: event_type.to_owned() })
    }
}

#[cfg(test)]
mod tests {
    use outbox_core::{Filter, Routes};

    use super::*;

    fn routes(first: &str) -> [Selection; 2] {
        let filter = Filter::default().aggregate_types([first]).unwrap();
        let routes = Routes::new([("first", filter), ("rest", Filter::default())]).unwrap();
        ["first", "rest"].map(|name| routes.selection(name).unwrap())
    }

    #[test]
    fn hint_concerns_only_the_owner_unless_it_is_unreadable() {
        let [orders, rest] = routes("sales order");
        let (own, other) = (Buckets::NONE.with(5), Buckets::NONE.with(6));
        for (payload, expected) in [
            ("77 5 sales order\norder placed", [true, false, false]),
            ("77 5 café\nopened", [false, true, false]),
            ("77 5", [true, true, false]),
            ("77 5 sales order\nwith\nlines", [true, true, false]),
            ("", [true; 3]),
            ("77 64 sales order\nplaced", [true; 3]),
            ("later format 5", [true; 3]),
        ] {
            let hint = Hint::parse(payload);
            let found = [hint.concerns(&orders, own), hint.concerns(&rest, own), hint.concerns(&orders, other)];
            assert_eq!(found, expected, "{payload:?}");
        }
    }

    #[test]
    fn hint_with_random_types_always_concerns_the_owner() {
        let mut rng = fastrand::Rng::with_seed(1);
        let routes = routes("a*");
        for _ in 0..20_000 {
            let mut name = || -> String {
                (0..rng.usize(1..5)).map(|_| rng.choice(['a', 'b', ' ', '\n', '7', 'é']).unwrap()).collect()
            };
            let (aggregate_type, event_type) = (name(), name());
            let owner = routes.iter().find(|route| route.matches(&aggregate_type, &event_type)).unwrap();
            let payload = format!("9 63 {aggregate_type}\n{event_type}");
            assert!(Hint::parse(&payload).concerns(owner, Buckets::NONE.with(63)), "{payload:?}");
            let noise = format!("{aggregate_type}{event_type}");
            assert!(routes.iter().any(|route| Hint::parse(&noise).concerns(route, Buckets::ALL)), "{noise:?}");
        }
    }
}
