//! The table of all keys: the one source of what is accepted, shown and documented.

use super::keys::{Default, Field, Key, Kind, Place, key};
use crate::brokers;

const DATABASE: Place = Place::Table("database");
const RELAY: Place = Place::Table("relay");
const BOTH: Place = Place::RelayOrRoute;
const ROUTE: Place = Place::Table("route");
const MATCH: Place = Place::Table("route.match");
const HISTORY: Place = Place::Table("history");

/// Every key, those of the brokers last.
pub(crate) fn all() -> impl Iterator<Item = &'static Key> {
    KEYS.iter().chain(brokers::ALL.iter().flat_map(|broker| broker.keys))
}

/// Every key that is no broker's, in the order of the reference page.
pub(crate) const KEYS: &[Key] = &[
    key(
        DATABASE,
        "url",
        Kind::SecretUrl,
        Default::Required("postgres://relay@localhost/app"),
        "A libpq connection string, such as `postgres://user@host/database`. With `host1,host2`, the first writable host is used.",
    ),
    key(
        DATABASE,
        "listen_url",
        Kind::SecretUrl,
        Default::Absent("`url`"),
        "Direct connection to the same database for `LISTEN`. Set it when `url` points to a pooler in transaction mode.",
    ),
    key(
        DATABASE,
        "schema",
        Kind::Text,
        Default::Is("outbox"),
        "Schema of the outbox tables, 1 to 63 bytes. The name is always quoted.",
    ),
    key(
        DATABASE,
        "max_connections",
        Kind::Number,
        Default::Absent("the routes' minimum plus 2: 5 for one route, 8 for two"),
        "Connection limit, 3 to 100. Each route needs 3: one for its lease and two for reading events and recording results. One more is needed if the routes may leave events unmatched. The rest are shared. A low limit makes queries wait for a connection.",
    ),
    key(
        DATABASE,
        "ca_file",
        Kind::Path,
        Default::Absent("system CA certificates"),
        "PEM file of CA certificates for verifying the server.",
    ),
    key(
        RELAY,
        "name",
        Kind::Text,
        Default::Is("outbox-relay"),
        "Label in logs and the `relays` table. It does not affect ownership.",
    ),
    key(
        BOTH,
        "ordering",
        Kind::Choice(&["aggregate", "none"]),
        Default::Is("aggregate"),
        "`aggregate`: first deliveries are ordered within each aggregate. `none`: events are published independently.",
    ),
    key(
        BOTH,
        "on_dead",
        Kind::Choice(&["continue", "block"]),
        Default::Is("continue"),
        "Action when an event fails permanently. `continue`: dead-letter it and continue with its aggregate. `block`: keep it in the outbox and block its aggregate until `outbox-relay blocked retry` or `skip`.",
    ),
    key(
        BOTH,
        "max_attempts",
        Kind::Number,
        Default::Of(Field::Attempts(|c| &mut c.max_attempts)),
        "Failed attempts before `on_dead` applies, 1 to 4,294,967,295. Outages do not use attempts. Higher values tolerate longer transient faults, but a poison event delays its aggregate for longer.",
    ),
    key(
        BOTH,
        "retry_initial",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.retry_initial)),
        "Upper bound of the first retry delay, 1ms to `retry_max`. The bound doubles with each attempt. Each delay is random, between half of `retry_initial` and the bound. Set both keys to the same value for a fixed delay.",
    ),
    key(
        BOTH,
        "retry_max",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.retry_max)),
        "Maximum retry delay, `retry_initial` to 365d.",
    ),
    key(
        BOTH,
        "publish_timeout",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.publish_timeout)),
        "Time to wait for acknowledgements before events count as unconfirmed, 100ms to 365d. It must exceed the adapter's own timeouts. Low values cause duplicates under load; high values delay recovery from lost acknowledgements.",
    ),
    key(
        BOTH,
        "probe_max",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.probe_max)),
        "Maximum interval between probes of an unavailable broker, 100ms to 365d.",
    ),
    key(
        BOTH,
        "window",
        Kind::Number,
        Default::Of(Field::Count(|c| &mut c.window)),
        "Maximum events in flight (sent but not yet deleted), 1 to 100,000. This bounds duplicates after a crash. The relay shrinks the window under backpressure. Low values limit throughput when latency is high.",
    ),
    key(
        BOTH,
        "window_bytes",
        Kind::Size,
        Default::Of(Field::Size(|c| &mut c.window_bytes)),
        "Maximum bytes in flight, at least 1B.",
    ),
    key(
        BOTH,
        "batch_size",
        Kind::Number,
        Default::Of(Field::Count(|c| &mut c.batch_size)),
        "Maximum events per publish call and per read, 1 to 10,000. Backlog reads fetch up to five times as many.",
    ),
    key(
        BOTH,
        "max_batch_bytes",
        Kind::Size,
        Default::Of(Field::Size(|c| &mut c.max_batch_bytes)),
        "Maximum bytes per publish call and per read, at least 1B. A larger event is sent in its own batch.",
    ),
    key(
        BOTH,
        "queue_events",
        Kind::Number,
        Default::Of(Field::Count(|c| &mut c.queue_events)),
        "Maximum events queued in memory, 1 to 1,000,000. Events that do not fit are reread later.",
    ),
    key(
        BOTH,
        "queue_bytes",
        Kind::Size,
        Default::Of(Field::Size(|c| &mut c.queue_bytes)),
        "Maximum bytes queued in memory, at least 1B.",
    ),
    key(
        RELAY,
        "wakeup",
        Kind::Choice(&["doorbell", "poll"]),
        Default::Is("doorbell"),
        "How an idle relay detects new events. `doorbell`: wait for a `NOTIFY` on commit, polling every 50 ms while `LISTEN` is unavailable. `poll`: read every `poll_interval`.",
    ),
    key(
        RELAY,
        "poll_interval",
        Kind::Duration,
        Default::Depends(Field::Duration(|c| &mut c.poll_interval), "2s with the doorbell, 50ms with `poll`"),
        "Interval between idle reads, 10ms to 365d. It determines latency with `poll` and is a fallback with `doorbell`. Scheduled events are picked up within this interval of their due time. Low values increase idle database load.",
    ),
    key(
        RELAY,
        "lease",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.lease)),
        "How long an unresponsive relay keeps its buckets, 3s to 365d. Low values risk losing the lease when the database is slow; high values delay failover.",
    ),
    key(
        RELAY,
        "full_sweep_interval",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.full_sweep_interval)),
        "Interval between full scans for missed events, 1s to 365d.",
    ),
    key(
        RELAY,
        "shutdown_grace",
        Kind::Duration,
        Default::Of(Field::Duration(|c| &mut c.shutdown_grace)),
        "Time to wait for acknowledgements at shutdown, 0s to 365d. Unacknowledged events may be published again.",
    ),
    key(
        HISTORY,
        "keep",
        Kind::OptionalDuration,
        Default::Is("off"),
        "Retention of published events for inspection and `outbox-relay replay`, 1h to 36500d. Events may remain for up to one partition period longer. `off`: delete them on acknowledgement. Keeping an event takes storage and about four times the database work of deleting it.",
    ),
    key(
        HISTORY,
        "partition",
        Kind::Choice(&["day", "month"]),
        Default::Is("day"),
        "Period covered by each partition. Use `month` for fewer tables when retaining years of history.",
    ),
    key(
        Place::Table("dead_letters"),
        "keep",
        Kind::OptionalDuration,
        Default::Is("off"),
        "Retention from the time an event is dead-lettered, 1h to 36500d. Expired dead letters are deleted permanently, so set this much longer than `history.keep`. `off`: keep them until redriven or discarded.",
    ),
    key(
        Place::Table("admin"),
        "listen",
        Kind::Address,
        Default::Is("127.0.0.1:9464"),
        "IP address and port for `/livez`, `/readyz`, `/metrics` and `/api/v1`. Port 0 selects a free port and logs it. On a non-loopback address, such as `0.0.0.0:9464`, the API requires `token`. Probes and metrics are never authenticated.",
    ),
    key(
        Place::Table("admin"),
        "token",
        Kind::Secret,
        Default::Absent("none; the API works only on loopback"),
        "Bearer token required on every API request, 16 to 512 visible ASCII characters.",
    ),
    key(
        Place::Table("admin"),
        "database_url",
        Kind::SecretUrl,
        Default::Absent("`database.url`"),
        "Separate connection string to the same database for the API, so that only this login needs the `outbox_operator` role.",
    ),
    key(Place::Table("log"), "format", Kind::Choice(&["text", "json"]), Default::Is("text"), "Log format."),
    key(
        Place::Table("log"),
        "level",
        Kind::Choice(&["error", "warn", "info", "debug", "trace"]),
        Default::Is("info"),
        "Minimum log level. `debug` logs each read, batch and deletion; `trace` logs each event. Client libraries log only at `warn` and above.",
    ),
    key(
        Place::Table("traces"),
        "endpoint",
        Kind::Text,
        Default::Absent("off"),
        "Collector URL, such as `http://127.0.0.1:4318`. `/v1/traces` is appended if missing.",
    ),
    key(
        Place::Table("traces"),
        "authorization",
        Kind::Secret,
        Default::Absent("none"),
        "Value of the `authorization` header, such as `Bearer …`. Requires `https://` unless the collector is local.",
    ),
    key(
        ROUTE,
        "name",
        Kind::Text,
        Default::Is("default"),
        "Unique route name, 1 to 63 bytes without control characters. It identifies the route in leases, logs and metrics.",
    ),
    key(
        MATCH,
        "aggregate_type",
        Kind::Patterns,
        Default::Absent("all"),
        "Aggregate type patterns, such as `[\"order\", \"cart*\"]`; at least one must match. Matching is case-sensitive. The only wildcard is `*`, which matches any sequence of characters.",
    ),
    key(
        MATCH,
        "event_type",
        Kind::Patterns,
        Default::Absent("all"),
        "Event type patterns; at least one must also match. Events of one aggregate are not ordered across routes, and `check` warns about such a split.",
    ),
    key(
        ROUTE,
        "format",
        Kind::Choice(outbox_core::wire::FORMATS),
        Default::Is("plain"),
        "[Message format](wire.md): `plain` (payload as the body, metadata in headers), CloudEvents 1.0 in binary or structured mode, or the format of Debezium's outbox event router, which also sets the default topic. `stdout` supports only `plain`.",
    ),
    key(
        ROUTE,
        "cloudevents_source",
        Kind::Text,
        Default::Is(outbox_core::wire::DEFAULT_SOURCE),
        "CloudEvents `source` attribute: a URI reference such as `/orders`, up to 255 bytes. Requires a CloudEvents format.",
    ),
];
