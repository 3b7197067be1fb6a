//! The type of an exchange, and how it routes messages.

use serde::Deserialize;

/// The type of an exchange. Every client that declares the exchange must give the same one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum ExchangeType {
    /// Routes by patterns of the routing key.
    #[default]
    Topic,
    /// Routes every message to every bound queue.
    Fanout,
    /// Routes by the exact routing key.
    Direct,
}

impl ExchangeType {
    pub(crate) const fn as_str(self) -> &'static str {
        match self {
            Self::Topic => "topic",
            Self::Fanout => "fanout",
            Self::Direct => "direct",
        }
    }

    /// Whether a queue that is bound with `binding_key` receives the messages that have `routing_key`.
    pub(crate) fn routes(self, binding_key: &str, routing_key: &str) -> bool {
        match self {
            Self::Topic => matches_topic(binding_key, routing_key),
            Self::Fanout => true,
            Self::Direct => binding_key == routing_key,
        }
    }
}

/// In `pattern`, `*` stands for one word of the routing key, and `#` for any number.
fn matches_topic(pattern: &str, routing_key: &str) -> bool {
    let words: Vec<&str> = if routing_key.is_empty() { Vec::new() } else { routing_key.split('.').collect() };

    // The numbers of words that the pattern can have matched so far, in ascending order.
    let mut matched = vec![0];
    for part in pattern.split('.') {
        let Some(&fewest) = matched.first() else { return false };

        matched = if part == "#" {
            (fewest..=words.len()).collect()
        } else {
            let fits = |count: &usize| words.get(*count).is_some_and(|word| part == "*" || part == *word);
            matched.into_iter().filter(fits).map(|count| count + 1).collect()
        };
    }
    matched.contains(&words.len())
}

#[cfg(test)]
mod tests {
    use super::ExchangeType::{Direct, Fanout, Topic};

    #[test]
    fn binding_key_matches_by_the_rules_of_its_exchange() {
        for (exchange_type, binding_key, routing_key, expected) in [
            (Topic, "#", "order.placed", true),
            (Topic, "#", "", true),
            (Topic, "*", "", false),
            (Topic, "order.*", "order.placed", true),
            (Topic, "order.*", "order", false),
            (Topic, "order.*", "order.placed.v2", false),
            (Topic, "order.#", "order", true),
            (Topic, "order.#", "orders.placed", false),
            (Topic, "#.placed.*", "placed.order.placed.v2", true),
            (Topic, "#.placed", "order.placed.v2", false),
            (Direct, "order.*", "order.placed", false),
            (Direct, "order.placed", "order.placed", true),
            (Fanout, "refund", "order.placed", true),
        ] {
            assert_eq!(exchange_type.routes(binding_key, routing_key), expected, "{binding_key} {routing_key}");
        }
    }
}
