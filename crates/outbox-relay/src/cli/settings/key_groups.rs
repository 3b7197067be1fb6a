//! The names of keys that have special rules about the tables in which they are set.

/// The keys of a `[[route.destination]]`, besides a broker table.
pub(super) const DESTINATION_KEYS: [&str; 9] =
    ["name", "url", "url_file", "format", "cloudevents_source", "headers", "body", "content_type", QUEUE_KEY];

/// The key of a destination that gives it a queue. A `[[route]]` has no such key, so `[route.queue]` is free to be the
/// table of a custom publisher.
pub(super) const QUEUE_KEY: &str = "queue";

/// The keys that describe a consumer as a whole. They are set in `[[consumer]]` and not in `[[consumer.source]]`.
pub(super) const CONSUMER_KEYS: [&str; 3] = ["name", "max_backlog", "inbox_retention"];

/// The keys of a route that give way to a custom publisher of the same name. If a publisher is called `headers`, for
/// example, `route.headers` is its table and not the key. This keeps the publishers working that had such a name before
/// the key existed.
pub(super) const REPLACEABLE_KEYS: [&str; 5] = ["url", "url_file", "headers", "body", "content_type"];
