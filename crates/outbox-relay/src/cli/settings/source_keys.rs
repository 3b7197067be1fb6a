//! The keys that a source's broker table has beside those of a route's. The page on broker URLs describes them.

use super::keys::{Key, KeyDefault, Kind, Place, key};

const fn option(name: &'static str, kind: Kind) -> Key {
    key(Place::Section("source"), name, kind, KeyDefault::Described(""), "")
}

pub(super) const SHARED: &[Key] = &[option("format", Kind::Text), option("cloudevents_source", Kind::Text)];

const GROUP: Key = option("group", Kind::Text);
const START_FROM_NOW: Key = option("start_from_now", Kind::Switch);

/// Every broker that has a subscriber.
pub(super) const BY_BROKER: [(&str, &[Key]); 5] = [
    (
        "rabbitmq",
        &[
            option("queue", Kind::Text),
            option("exchange", Kind::CommaSeparated),
            option("binding_keys", Kind::List),
            option("prefetch", Kind::Number),
        ],
    ),
    (
        "nats",
        &[
            option("stream", Kind::Text),
            option("consumer", Kind::Text),
            option("filter_subject", Kind::CommaSeparated),
            option("ack_wait", Kind::Duration),
            START_FROM_NOW,
        ],
    ),
    (
        "kafka",
        &[option("topic", Kind::CommaSeparated), GROUP, option("session_timeout", Kind::Duration), START_FROM_NOW],
    ),
    ("redis", &[GROUP, START_FROM_NOW]),
    ("sqs", &[option("visibility_timeout", Kind::Duration)]),
];

/// The names of the brokers that have a subscriber.
pub(super) fn broker_names() -> impl Iterator<Item = &'static str> {
    BY_BROKER.into_iter().map(|(name, _)| name)
}

/// Whether the path is that of a source's broker table.
pub(super) fn is_table(path: &str) -> bool {
    broker_names().any(|broker| path.strip_prefix("source.") == Some(broker))
}
