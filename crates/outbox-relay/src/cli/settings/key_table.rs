//! The definition of every key, used for parsing, `check --show` and the reference page.
//!
//! Each entry is `key(place, name, kind, default, description)`: the table that may hold the key, the key's name, the
//! type of its value, its default, and its text on the reference page. The keys of each broker are in `cli/brokers`.
//!
//! A key's default has one of these forms:
//!
//! - `Literal`: this text is parsed and used as the value.
//! - `Described`: the code that reads the key chooses what happens. The text only tells the reference page.
//! - `Required`: there is none, and the error for the missing key shows the example.
//!
//! A `field_key` has a field of a route's `RouteConfig` in place of a default. The key sets that field, and the field's
//! initial value is the default.
//!
//! `keys` describes each `Kind`. `SecretUrl` is displayed without its password, while `Secret` is hidden entirely.

use super::keys::{Field, Key, KeyDefault, Kind, Place, field_key, key};

const DATABASE: Place = Place::Section("database");
const OUTBOXES: Place = Place::Section("outboxes");
const CONSUMER: Place = Place::Section("consumer");
const SOURCE: Place = Place::Section("source");
const RELAY: Place = Place::Section("relay");
/// A key of `[relay]` that each `[[route]]` can override.
const RELAY_OR_ROUTE: Place = Place::RelayOrRoute;
const ROUTE: Place = Place::Section("route");
const MATCH: Place = Place::Section("route.match");
const CAPTURE: Place = Place::Section("capture");
const HISTORY: Place = Place::Section("history");
const DEAD_LETTERS: Place = Place::Section("dead_letters");
const WAL: Place = Place::Section("wal");
const ADMIN: Place = Place::Section("admin");
const LOG: Place = Place::Section("log");
const TRACES: Place = Place::Section("traces");

/// All keys except broker keys, in the order of the reference page.
pub(crate) const KEYS: &[Key] = &[
    // [database]
    key(
        DATABASE,
        "url",
        Kind::SecretUrl,
        KeyDefault::Required { example: "postgres://relay@localhost/app" },
        "A libpq connection string, such as `postgres://user@host/database`. With `host1,host2`, the first writable host is used.",
    ),
    key(
        DATABASE,
        "listen_url",
        Kind::SecretUrl,
        KeyDefault::Described("`url`"),
        "Direct connection to the same database for `LISTEN` and crash detection. Set it when `url` points to a pooler in transaction mode.",
    ),
    key(
        DATABASE,
        "schema",
        Kind::Text,
        KeyDefault::Literal("outbox"),
        "Schema of the outbox tables, 1 to 63 bytes. The name is always quoted.",
    ),
    key(
        DATABASE,
        "max_connections",
        Kind::Number,
        KeyDefault::Described("the routes' minimum plus 2: 5 for one route, 8 for two"),
        "Connection limit, 3 to 100. Each route needs 3: one for its lease and two for reading events and recording results. One more is needed if the routes may leave events unmatched. The rest are shared. A low limit makes queries wait for a connection.",
    ),
    key(
        DATABASE,
        "ca_file",
        Kind::Path,
        KeyDefault::Described("system CA certificates"),
        "PEM file of CA certificates for [verifying the server](../operations/connections.md#database-tls).",
    ),
    key(
        DATABASE,
        "password_command",
        Kind::Command,
        KeyDefault::Described("none"),
        "Program and arguments that print a [short-lived password](../operations/connections.md#short-lived-passwords), for every connection string that contains none. No shell is used. As a variable: a JSON array.",
    ),
    key(
        DATABASE,
        "rds_iam_region",
        Kind::Text,
        KeyDefault::Described("none"),
        "AWS Region of the database, such as `eu-west-1`. Enables RDS IAM authentication for every connection string that contains no password. Requires feature `sqs`, `sns` or `kafka`.",
    ),
    // [outboxes]
    key(
        OUTBOXES,
        "schemas",
        Kind::Patterns,
        KeyDefault::Described("none"),
        "Schemas in `database.url`, as names or patterns with `*`. Each outbox is named after its schema.",
    ),
    key(
        OUTBOXES,
        "databases",
        Kind::SecretTable,
        KeyDefault::Described("none"),
        "Outbox names and their connection strings. Each outbox is in `database.schema`. As a variable or file: a JSON object. A file is read again at every discovery.",
    ),
    key(
        OUTBOXES,
        "query",
        Kind::Text,
        KeyDefault::Described("none"),
        "A read-only query on `database.url` that returns the column `name`, and any of `schema`, `dbname` and `url`.",
    ),
    key(
        OUTBOXES,
        "max_connections",
        Kind::Number,
        KeyDefault::Described("20"),
        "Limit on the process's connections to all databases together, 8 to 1,000.",
    ),
    key(
        OUTBOXES,
        "discovery_interval",
        Kind::Duration,
        KeyDefault::Described("10s"),
        "How often the list of outboxes is refreshed, 100ms to 24h.",
    ),
    key(
        OUTBOXES,
        "sleep_after",
        Kind::Duration,
        KeyDefault::Described("2m"),
        "How long an outbox keeps its leases after its last event.",
    ),
    // [[consumer]]
    key(
        CONSUMER,
        "name",
        Kind::Text,
        KeyDefault::Required { example: "billing" },
        "Name in logs and metrics: 1 to 50 lowercase letters, digits, `_` or `-`.",
    ),
    key(
        CONSUMER,
        "schema",
        Kind::Text,
        KeyDefault::Described("`consumer_<name>`"),
        "Schema in which received events wait. It must start with `consumer_`. Keep it when you rename the consumer.",
    ),
    key(
        CONSUMER,
        "max_backlog",
        Kind::Number,
        KeyDefault::Described("50000"),
        "Receiving pauses while the outbox holds this many events, so that a backlog stays in the broker. Events that wait behind a blocked one do not count. At least 1.",
    ),
    key(
        CONSUMER,
        "inbox_retention",
        Kind::OptionalDuration,
        KeyDefault::Described("30d"),
        "How long received event IDs are kept to drop duplicates: at least 14d, or `off` to keep them all. The longest setting of the replicas applies, so a shorter one takes effect after a day.",
    ),
    // [[consumer.source]]
    key(
        SOURCE,
        "url",
        Kind::Secret,
        KeyDefault::Described("required without a broker table"),
        "[Subscriber URL](broker-urls.md), such as `nats://localhost?stream=EVENTS&consumer=billing`.",
    ),
    key(
        SOURCE,
        "mapping",
        Kind::Any,
        KeyDefault::Described("none"),
        "The table `[consumer.source.mapping]`. As a variable or flag: a JSON object.",
    ),
    // [relay], and its overrides in [[route]]
    key(
        RELAY,
        "name",
        Kind::Text,
        KeyDefault::Literal("outbox-relay"),
        "Label in logs and the `relays` table. It does not affect ownership.",
    ),
    key(
        RELAY_OR_ROUTE,
        "ordering",
        Kind::Choice(&["aggregate", "none"]),
        KeyDefault::Literal("aggregate"),
        "`aggregate`: first deliveries are ordered within each aggregate. `none`: events are published independently.",
    ),
    key(
        RELAY_OR_ROUTE,
        "on_dead",
        Kind::Choice(&["block", "continue"]),
        KeyDefault::Described("`block`, or `continue` with `ordering = \"none\"`"),
        "Action when an event [is rejected or has used up its attempts](../concepts/retries.md#dead-letters-and-blocked-aggregates). `block`: keep retrying it, while its aggregate's later events wait. `continue`: dead-letter it, and let later events pass.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "max_attempts",
        Kind::Number,
        Field::Attempts(|route| &mut route.max_attempts),
        "Failed attempts before `on_dead` applies, 1 to 4,294,967,295. Outages do not use attempts.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "retry_initial",
        Kind::Duration,
        Field::Duration(|route| &mut route.retry_initial),
        "Upper bound of the first retry delay, 1ms to `retry_max`. The bound doubles with each attempt. Each delay is random, between half of `retry_initial` and the bound. Set both keys to the same value for a fixed delay. A value above `probe_max` also slows the probes of failed events.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "retry_max",
        Kind::Duration,
        Field::Duration(|route| &mut route.retry_max),
        "Maximum retry delay, `retry_initial` to 365d. It also applies to blocked events.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "blame_after",
        Kind::Duration,
        Field::Duration(|route| &mut route.blame_after),
        "How long an event may get [ambiguous errors](../concepts/retries.md#ambiguous-failures), such as HTTP 500, before they use attempts although no other event succeeds, 0s to 365d. After a longer outage, `on_dead` applies.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "publish_timeout",
        Kind::Duration,
        Field::Duration(|route| &mut route.publish_timeout),
        "Time to wait for acknowledgements before events count as unconfirmed, 100ms to 365d. It must exceed the adapter's own timeouts. Low values cause duplicates under load; high values delay recovery from lost acknowledgements.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "probe_max",
        Kind::Duration,
        Field::Duration(|route| &mut route.probe_max),
        "Maximum interval between probes of a failing destination or topic, 100ms to 365d. Events that have [failed alike](../concepts/retries.md#backoff) are probed at this interval, or at `retry_initial` if that is longer.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "window",
        Kind::Number,
        Field::Count(|route| &mut route.window),
        "Maximum events in flight (sent but not yet deleted), 1 to 200,000. This bounds duplicates after a crash. The default on a Kafka route is 6,000, and on a [Redis route](../brokers/redis.md#throughput) 120,000.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "window_bytes",
        Kind::Size,
        Field::Size(|route| &mut route.window_bytes),
        "Maximum bytes in flight, at least 1B.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "batch_size",
        Kind::Number,
        Field::Count(|route| &mut route.batch_size),
        "Maximum events per publish call and per read, 1 to 10,000. Backlog reads fetch up to five times as many. The default on a Kafka route is 1,500. On a Redis route, a call may take half of `window`.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "max_batch_bytes",
        Kind::Size,
        Field::Size(|route| &mut route.max_batch_bytes),
        "Maximum bytes per publish call and per read, at least 1B. A larger event is sent in its own batch. On a Redis route, a call may take half of `window_bytes`.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "queue_events",
        Kind::Number,
        Field::Count(|route| &mut route.queue_events),
        "Maximum events queued in memory, 1 to 1,000,000. Events that do not fit are reread later. The default on a Kafka route is 12,000.",
    ),
    field_key(
        RELAY_OR_ROUTE,
        "queue_bytes",
        Kind::Size,
        Field::Size(|route| &mut route.queue_bytes),
        "Maximum bytes queued in memory, at least 1B.",
    ),
    key(
        RELAY,
        "wakeup",
        Kind::Choice(&["doorbell", "poll"]),
        KeyDefault::Literal("doorbell"),
        "How an idle relay detects new events. `doorbell`: wait for a `NOTIFY` on commit, polling every 50 ms while `LISTEN` is unavailable. `poll`: read every `poll_interval`.",
    ),
    Key {
        default: KeyDefault::Described("2s with the doorbell, 50ms with `poll`, 1s with `[outboxes]`"),
        ..field_key(
            RELAY,
            "poll_interval",
            Kind::Duration,
            Field::Duration(|route| &mut route.poll_interval),
            "Interval between idle reads, 10ms to 365d. It determines latency with `poll` and is a fallback with `doorbell`. Scheduled events are picked up within this interval of their due time.",
        )
    },
    field_key(
        RELAY,
        "lease",
        Kind::Duration,
        Field::Duration(|route| &mut route.lease),
        "How long an unresponsive relay keeps its buckets, 3s to 365d. Low values risk losing the lease when the database is slow; high values delay failover.",
    ),
    key(
        RELAY,
        "crash_detection",
        Kind::Switch,
        KeyDefault::Literal("true"),
        "Take over from a crashed relay within seconds instead of waiting for its lease. Uses one more connection. Also evicts a live relay that is disconnected for over 1.5 s, which can cause duplicates.",
    ),
    field_key(
        RELAY,
        "full_sweep_interval",
        Kind::Duration,
        Field::Duration(|route| &mut route.full_sweep_interval),
        "Interval between scans for missed events, 1s to 365d. Each covers about 10,000 pending events, and the next one continues there.",
    ),
    field_key(
        RELAY,
        "shutdown_grace",
        Kind::Duration,
        Field::Duration(|route| &mut route.shutdown_grace),
        "Time to wait for acknowledgements at shutdown, 0s to 365d. Unacknowledged events may be published again.",
    ),
    // [history] and [dead_letters]
    key(
        HISTORY,
        "keep",
        Kind::OptionalDuration,
        KeyDefault::Literal("off"),
        "Retention of published events for inspection and `outbox-relay replay`, 1h to 36500d. Events may remain for up to one partition period longer. `off`: delete them on acknowledgement. The longest setting of the relays applies, so a shorter one or `off` takes effect after a day. Keeping an event takes storage and about four times the database work of deleting it.",
    ),
    key(
        HISTORY,
        "partition",
        Kind::Choice(&["day", "month"]),
        KeyDefault::Literal("day"),
        "Period covered by each partition. Use `month` for fewer tables when retaining years of history.",
    ),
    key(
        DEAD_LETTERS,
        "keep",
        Kind::OptionalDuration,
        KeyDefault::Literal("off"),
        "Retention from the time an event is dead-lettered, 1h to 36500d. Expired dead letters are deleted permanently, so set this much longer than `history.keep`. If relays set different durations, the longest applies. `off`: keep them until redriven or discarded.",
    ),
    // [wal] and [capture]
    key(
        WAL,
        "url",
        Kind::SecretUrl,
        KeyDefault::Described("`database.listen_url`, then `database.url`"),
        "Direct connection to the same database. The role needs `REPLICATION`, which lets it read every change in the database, so use a separate login.",
    ),
    key(
        CAPTURE,
        "slot",
        Kind::Text,
        KeyDefault::Described("capture is off"),
        "Name of the replication slot and the publication: 1 to 63 lowercase letters, digits or underscores.",
    ),
    key(CAPTURE, "batch_size", Kind::Number, KeyDefault::Literal("1000"), "Maximum events per copy, 1 to 100,000."),
    key(
        CAPTURE,
        "max_batch_bytes",
        Kind::Size,
        KeyDefault::Literal("16MiB"),
        "A batch is full once it reaches this size, 1KiB to 256MiB. Larger events are still copied.",
    ),
    key(
        CAPTURE,
        "idle_checkpoint",
        Kind::Duration,
        KeyDefault::Literal("10s"),
        "Interval for storing the position while no events arrive, which releases WAL. 100ms to 1h.",
    ),
    key(
        CAPTURE,
        "message_prefix",
        Kind::Text,
        KeyDefault::Described("no messages"),
        "Captures transactional `pg_logical_emit_message` calls with exactly this prefix. Run `wal accept` after changing it.",
    ),
    key(
        CAPTURE,
        "public_messages",
        Kind::Switch,
        KeyDefault::Literal("false"),
        "Captures messages even if `PUBLIC` may emit them, which lets any login write events.",
    ),
    key(
        CAPTURE,
        "table",
        Kind::Tables,
        KeyDefault::Described("none"),
        "One `[[capture.table]]` per source table. As a variable or flag: a JSON array of objects.",
    ),
    // [admin]
    key(
        ADMIN,
        "listen",
        Kind::Address,
        KeyDefault::Literal("127.0.0.1:9464"),
        "IP address and port for `/livez`, `/readyz`, `/metrics`, `/api/v1` and `/ui/`. Port 0 selects a free port and logs it. The API and the console need a token. Probes and metrics are never authenticated.",
    ),
    key(
        ADMIN,
        "token",
        Kind::Secret,
        KeyDefault::Described("the file `outbox.token` beside `outbox.toml`, if it exists"),
        "Token for the API and the console, 16 to 512 visible ASCII characters.",
    ),
    key(
        ADMIN,
        "read_token",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Like `token`, but cannot change anything. It can read payloads.",
    ),
    key(
        ADMIN,
        "database_url",
        Kind::SecretUrl,
        KeyDefault::Described("`database.url`"),
        "Separate connection string to the same database for the API and operators' commands, so that only this login needs the `outbox_operator` role.",
    ),
    // [log] and [traces]
    key(LOG, "format", Kind::Choice(&["text", "json"]), KeyDefault::Literal("text"), "Log format."),
    key(
        LOG,
        "level",
        Kind::Choice(&["error", "warn", "info", "debug", "trace"]),
        KeyDefault::Literal("info"),
        "Minimum log level. `debug` logs each read, batch and deletion; `trace` logs each event. Client libraries log only at `warn` and above.",
    ),
    key(
        TRACES,
        "endpoint",
        Kind::Text,
        KeyDefault::Described("off"),
        "Collector URL, such as `http://127.0.0.1:4318`. `/v1/traces` is appended if missing.",
    ),
    key(
        TRACES,
        "authorization",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Value of the `authorization` header, such as `Bearer …`. Requires `https://` unless the collector is local.",
    ),
    // [[route]]
    key(
        ROUTE,
        "name",
        Kind::Text,
        KeyDefault::Literal("default"),
        "Unique route name, 1 to 63 bytes without control characters. It identifies the route in leases, logs and metrics.",
    ),
    key(
        ROUTE,
        "url",
        Kind::Secret,
        KeyDefault::Described("a broker table"),
        "[Publisher URL](broker-urls.md), such as `nats://localhost?topic=events.{event_type:tokens}`.",
    ),
    key(
        ROUTE,
        "destination_id",
        Kind::Text,
        KeyDefault::Described("the destination's address"),
        "A name for the destination, for [replicas that reach it at different addresses](../concepts/routing.md#changing-a-destination). Relays share the route only if they agree on it. It also lets `stdout` take a route that has had another destination.",
    ),
    key(
        ROUTE,
        "warn_if_unsafe",
        Kind::Switch,
        KeyDefault::Described("true"),
        "Whether `status` warns of a destination whose [settings can lose or reorder events](../operations/runbook.md#the-destination-is-unsafe-or-nearly-full).",
    ),
    key(
        MATCH,
        "aggregate_type",
        Kind::Patterns,
        KeyDefault::Described("all"),
        "Aggregate type patterns, such as `[\"order\", \"cart*\"]`; at least one must match. Matching is case-sensitive. The only wildcard is `*`, which matches any sequence of characters.",
    ),
    key(
        MATCH,
        "event_type",
        Kind::Patterns,
        KeyDefault::Described("all"),
        "Event type patterns; at least one must also match. Events of one aggregate are not ordered across routes, and `check` warns about such a split.",
    ),
    key(
        ROUTE,
        "format",
        Kind::Choice(outbox_core::wire::FORMATS),
        KeyDefault::Literal("plain"),
        "[Message format](wire.md): `plain` (payload as the body, metadata in headers), CloudEvents 1.0 in binary or structured mode, or the format of Debezium's outbox event router, which also sets the default topic. `stdout` supports only `plain`.",
    ),
    key(
        ROUTE,
        "cloudevents_source",
        Kind::Text,
        KeyDefault::Literal(outbox_core::wire::DEFAULT_SOURCE),
        "CloudEvents `source` attribute: a URI reference such as `/orders`, up to 255 bytes. Requires a CloudEvents format.",
    ),
    key(
        ROUTE,
        "headers",
        Kind::Any,
        KeyDefault::Described("none"),
        "[Headers](../concepts/routing.md#headers-and-wrappers) to add, such as `{ name = \"{event_type}\" }`. As a variable or flag: a JSON object.",
    ),
    key(
        ROUTE,
        "body",
        Kind::Any,
        KeyDefault::Described("the payload"),
        "A table or array that becomes the [JSON body](../concepts/routing.md#headers-and-wrappers), such as `{ data = \"{payload}\" }`. As a variable or flag: JSON.",
    ),
    key(
        ROUTE,
        "content_type",
        Kind::Text,
        KeyDefault::Described("`application/json` with `body`, otherwise the event's"),
        "Content type of every message.",
    ),
    key(
        ROUTE,
        "queue",
        Kind::Switch,
        KeyDefault::Described("false"),
        "Only in a `[[route.destination]]`. Gives it [a queue of its own](../concepts/routing.md#queued-destinations), so that its outages delay no other destination.",
    ),
];
