//! Configuration keys and publisher setup for Redis Streams.
//!
//! [`BROKER`] describes the table `[route.redis]` to the configuration loader. It exists even without the Cargo
//! feature, so that the loader can say which feature is missing. Each entry of [`KEYS`] is
//! `key(table, name, kind, default, description)`, and the description appears on the reference page.
//! `settings::table` explains the fields of a `Broker`, and `settings::keys` the kinds and defaults.

use super::{Broker, DestinationKeys, Support, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const REDIS: Place = Place::Section("route.redis");

pub(super) const BROKER: Broker = Broker {
    name: "redis",
    about: "Redis Streams, on Redis or Valkey (feature `redis`).",
    keys: KEYS,
    destination_keys: DestinationKeys::Listed(&["url", "stream"]),
    url_keys: &["url"],
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_redis"],
    messaging_system: "redis",
    support: Support::built_in(cfg!(feature = "redis")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.redis]
url = "redis://localhost:6379"
# The stream's key. Redis creates a missing stream. A consumer needs a source for each stream that it reads.
stream = "events"
# Needs Redis 7.2 or later with "appendonly yes". With false, a crash of the server loses events.
# ElastiCache and MemoryDB have no such setting, and need false.
# wait_aof = true
"#;

const KEYS: &[Key] = &[
    key(
        REDIS,
        "url",
        Kind::Secret,
        KeyDefault::Required { example: "redis://localhost:6379" },
        "Server URL: `redis://user:password@host:6379/0`, or `rediss://…` for TLS. Percent-encode the user and password. A cluster must have only one shard.",
    ),
    key(
        REDIS,
        "stream",
        Kind::Text,
        KeyDefault::Literal("{aggregate_type}"),
        "[Template](../concepts/routing.md#topic-templates) for the stream's key, up to 1,024 bytes when rendered. A missing stream is created. Order holds only within a stream.",
    ),
    key(
        REDIS,
        "dedup_window",
        Kind::Duration,
        KeyDefault::Literal("2m"),
        "Minimum time for which a stream drops a retry of a stored event: up to 7d. `0s` turns deduplication off.",
    ),
    key(
        REDIS,
        "max_len",
        Kind::Number,
        KeyDefault::Described("no trimming"),
        "Trim each stream to approximately this many entries, including entries that no consumer has read.",
    ),
    key(
        REDIS,
        "wait_aof",
        Kind::Switch,
        KeyDefault::Literal("true"),
        "Acknowledge an event only after the server has synced it to its append-only file. Requires Redis 7.2 and `appendonly yes`. With `false`, a crash of the server loses acknowledged events.",
    ),
    key(
        REDIS,
        "wait_replicas",
        Kind::Number,
        KeyDefault::Described("the replicas that the server lists"),
        "Acknowledge an event only after this many replicas have received it. With `0`, a failover can lose acknowledged events.",
    ),
    key(
        REDIS,
        "allow_eviction",
        Kind::Switch,
        KeyDefault::Literal("false"),
        "Publish even if the server's `maxmemory-policy` can evict streams, which loses acknowledged events.",
    ),
    key(
        REDIS,
        "timeout",
        Kind::Duration,
        KeyDefault::Literal("10s"),
        "Timeout for connecting, and separately for a batch's acknowledgement: 100ms to 1h, and less than half of `publish_timeout`.",
    ),
    key(REDIS, "max_message_bytes", Kind::Size, KeyDefault::Literal("16MiB"), "Maximum body size: 1B to 256MiB."),
    tls::ca_file(REDIS),
    tls::cert_file(REDIS),
    tls::key_file(REDIS),
];
