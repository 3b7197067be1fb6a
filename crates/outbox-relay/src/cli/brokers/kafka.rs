//! Configuration keys and publisher setup for Kafka.
//!
//! [`BROKER`] describes the table `[route.kafka]` to the configuration loader. It exists even without the Cargo
//! feature, so that the loader can say which feature is missing. Each entry of [`KEYS`] is
//! `key(table, name, kind, default, description)`, and the description appears on the reference page.
//! `settings::table` explains the fields of a `Broker`, and `settings::keys` the kinds and defaults.

use super::{Broker, DestinationKeys, Support, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const KAFKA: Place = Place::Section("route.kafka");

pub(super) const BROKER: Broker = Broker {
    name: "kafka",
    about: "Apache Kafka (feature `kafka`, or `kafka-base` without MSK IAM).",
    keys: KEYS,
    // Relays compare these values to detect a changed destination. The padding keeps the form of earlier releases.
    destination_keys: DestinationKeys::Padded(&["brokers", "topic"]),
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_kafka"],
    muted_log_targets: &["krafka"],
    messaging_system: "kafka",
    support: Support::built_in(cfg!(feature = "kafka-base")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.kafka]
brokers = "localhost:9092"
# `provision` creates it. For one topic per aggregate type, use "{aggregate_type}" and list them in provision_topics.
topic = "events"
"#;

const CONVERTERS: &[&str] = &["string", "json", "json-with-schema"];

const KEYS: &[Key] = &[
    key(
        KAFKA,
        "brokers",
        Kind::CommaSeparated,
        KeyDefault::Required { example: "localhost:9092" },
        "Bootstrap servers: 1 to 100 `host:port` pairs. A listener scheme such as `SASL_SSL://` must agree with `tls` and `sasl`.",
    ),
    key(
        KAFKA,
        "client_id",
        Kind::Text,
        KeyDefault::Literal("outbox"),
        "Client ID for broker logs and quotas, 1 to 255 bytes.",
    ),
    key(
        KAFKA,
        "partitioner",
        Kind::Choice(&["murmur2", "crc32"]),
        KeyDefault::Literal("murmur2"),
        "Hash of the record key: `murmur2` as in the Java client, or `crc32` as in librdkafka. Changing it moves aggregates to other partitions.",
    ),
    key(
        KAFKA,
        "topic",
        Kind::Text,
        KeyDefault::Literal("{aggregate_type}"),
        "[Template](../concepts/routing.md#topic-templates) for the topic, at most 249 bytes when rendered. Topics must exist. Order is preserved only within a topic.",
    ),
    key(
        KAFKA,
        "key_converter",
        Kind::Choice(CONVERTERS),
        KeyDefault::Literal("string"),
        "Kafka Connect converter to reproduce for record keys. Changing it moves aggregates to other partitions.",
    ),
    key(
        KAFKA,
        "value_converter",
        Kind::Choice(CONVERTERS),
        KeyDefault::Literal("string"),
        "Kafka Connect converter to reproduce for record values. The JSON converters require the `debezium` format.",
    ),
    key(
        KAFKA,
        "id_header",
        Kind::Text,
        KeyDefault::Described("none"),
        "Name of a header, such as `outbox-id`, whose value replaces the event ID in the `id` header. Requires the `debezium` format.",
    ),
    key(
        KAFKA,
        "tombstone_header",
        Kind::Text,
        KeyDefault::Described("no tombstones"),
        "Name of the header that marks tombstones. If its value is `true`, the record has a null value, which deletes its key from a compacted topic.",
    ),
    key(
        KAFKA,
        "tls",
        Kind::Switch,
        KeyDefault::Described("no TLS"),
        "Connect with TLS. The certificate and hostname are always verified. Required with `plain` or `oauthbearer` and a remote broker.",
    ),
    tls::ca_file(KAFKA),
    tls::cert_file(KAFKA),
    tls::key_file(KAFKA),
    key(
        KAFKA,
        "sasl",
        Kind::Choice(&["none", "plain", "scram-sha-256", "scram-sha-512", "oauthbearer", "aws-msk-iam"]),
        KeyDefault::Literal("none"),
        "SASL mechanism. Can be combined with a client certificate.",
    ),
    key(KAFKA, "username", Kind::Text, KeyDefault::Described("none"), "Username for SASL PLAIN and SCRAM."),
    key(KAFKA, "password", Kind::Secret, KeyDefault::Described("none"), "Password for SASL PLAIN and SCRAM."),
    key(
        KAFKA,
        "token",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Bearer token for `oauthbearer`. Mutually exclusive with `oauth_token_url`.",
    ),
    key(
        KAFKA,
        "oauth_token_url",
        Kind::Text,
        KeyDefault::Described("none"),
        "HTTPS endpoint that issues `oauthbearer` tokens with the client credentials grant.",
    ),
    key(
        KAFKA,
        "oauth_client_id",
        Kind::Text,
        KeyDefault::Described("none"),
        "OAuth client ID. Required with `oauth_token_url`.",
    ),
    key(
        KAFKA,
        "oauth_client_secret",
        Kind::Secret,
        KeyDefault::Described("none"),
        "OAuth client secret. Required with `oauth_token_url`.",
    ),
    key(
        KAFKA,
        "oauth_scope",
        Kind::Text,
        KeyDefault::Described("none"),
        "Space-separated scopes to request from `oauth_token_url`.",
    ),
    key(
        KAFKA,
        "oauth_extensions",
        Kind::List,
        KeyDefault::Described("none"),
        "SASL extensions for `oauthbearer`, each `name=value`.",
    ),
    key(
        KAFKA,
        "aws_region",
        Kind::Text,
        KeyDefault::Described("none"),
        "AWS region of the cluster. Required for `aws-msk-iam`.",
    ),
    key(
        KAFKA,
        "compression",
        Kind::Choice(&["none", "gzip", "snappy", "lz4", "zstd"]),
        KeyDefault::Literal("none"),
        "Compression codec for record batches.",
    ),
    key(
        KAFKA,
        "confirm_timeout",
        Kind::Duration,
        KeyDefault::Literal("12s"),
        "Time to wait for acknowledgement by all in-sync replicas: 100ms to 1h, and at least `connect_timeout`.",
    ),
    key(
        KAFKA,
        "connect_timeout",
        Kind::Duration,
        KeyDefault::Literal("5s"),
        "Timeout for connecting and for metadata requests: 100ms to 1h.",
    ),
    key(
        KAFKA,
        "max_message_bytes",
        Kind::Size,
        KeyDefault::Literal("1MiB"),
        "Maximum uncompressed record size, including key and headers: 2KiB to 256MiB. Keep it within the topic's `max.message.bytes`.",
    ),
    key(
        KAFKA,
        "ordered_batches",
        Kind::Switch,
        KeyDefault::Literal("true"),
        "Send several events of an aggregate per round trip. With `false`, lowering a topic's size limit cannot [reorder events](../brokers/kafka.md#ordered-batches).",
    ),
    key(
        KAFKA,
        "topic_max_bytes",
        Kind::Size,
        KeyDefault::Described("read from each topic"),
        "The smallest `max.message.bytes` of the topics, at least 2KiB. Enables [ordered batches](../brokers/kafka.md#ordered-batches) where the relay may not read that setting. A value that is too high can break order.",
    ),
    key(
        KAFKA,
        "provision_topics",
        Kind::List,
        KeyDefault::Described("none"),
        "Topics that [`provision`](../brokers/README.md#setup) creates if `topic` has placeholders.",
    ),
    key(
        KAFKA,
        "partitions",
        Kind::Number,
        // Not a literal, because `KafkaConfig` leaves this unset and applies the default itself.
        KeyDefault::Described("12"),
        "Partitions of a topic that `provision` creates.",
    ),
    key(
        KAFKA,
        "replicas",
        Kind::Number,
        KeyDefault::Described("1 on a lone broker, otherwise 3 or the cluster's higher default"),
        "Replicas of a topic that `provision` creates.",
    ),
    key(
        KAFKA,
        "retention",
        Kind::Duration,
        KeyDefault::Described("the cluster's, or `7d` if that is under a day"),
        "How long a topic that `provision` creates keeps events.",
    ),
    key(
        KAFKA,
        "retention_bytes",
        Kind::Size,
        KeyDefault::Described("the cluster's, or unlimited if that is under 1GiB"),
        "Size beyond which each partition of such a topic deletes its oldest events, even unread ones.",
    ),
];
