//! Configuration keys and publisher setup for RabbitMQ.
//!
//! [`BROKER`] describes the table `[route.rabbitmq]` to the configuration loader. It exists even without the Cargo
//! feature, so that the loader can say which feature is missing. Each entry of [`KEYS`] is
//! `key(table, name, kind, default, description)`, and the description appears on the reference page.
//! `settings::table` explains the fields of a `Broker`, and `settings::keys` the kinds and defaults.

use super::{Broker, DestinationKeys, Support, receivers, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const RABBITMQ: Place = Place::Section("route.rabbitmq");

pub(super) const BROKER: Broker = Broker {
    name: "rabbitmq",
    about: "RabbitMQ (feature `rabbitmq`).",
    keys: KEYS,
    // Relays compare these values to detect a changed destination. The padding keeps the form of earlier releases.
    destination_keys: DestinationKeys::Padded(&["url", "exchange", "topic"]),
    url_keys: &["url"],
    non_template_keys: &["exchange"],
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_rabbitmq"],
    muted_log_targets: &["lapin"],
    messaging_system: "rabbitmq",
    support: Support::built_in(cfg!(feature = "rabbitmq")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.rabbitmq]
url = "amqp://localhost"
exchange = "events"
# The consumers' queues, which `provision` creates and binds. "billing=order.*" would receive only some events.
bindings = ["billing"]
# The routing key, such as order.placed.
topic = "{event_type:tokens}"
# An event without a bound queue holds up its aggregate. The alternatives are "dead_letter" and "drop".
on_unroutable = "pause"
"#;

const KEYS: &[Key] = &[
    key(
        RABBITMQ,
        "url",
        Kind::SecretUrl,
        KeyDefault::Required { example: "amqp://localhost" },
        "Broker URL: `amqp://user:password@host/vhost` or `amqps://…`. Separate the URLs of several nodes with commas.",
    ),
    key(
        RABBITMQ,
        "exchange",
        Kind::Text,
        KeyDefault::Required { example: "orders" },
        "Name of the exchange, up to 255 bytes. `\"\"` is the default exchange, which routes to the queue named by `topic`.",
    ),
    key(
        RABBITMQ,
        "exchange_type",
        Kind::Choice(&["topic", "fanout", "direct"]),
        KeyDefault::Literal("topic"),
        "Type of the exchange that `provision` creates.",
    ),
    key(
        RABBITMQ,
        "topic",
        Kind::Text,
        KeyDefault::Literal("{aggregate_type}.{event_type}"),
        "[Template](../concepts/routing.md#topic-templates) for the routing key, up to 255 bytes when rendered. Add `:tokens` to a placeholder to keep its dots.",
    ),
    key(
        RABBITMQ,
        "bindings",
        Kind::List,
        KeyDefault::Described("none"),
        "Queues that [`provision`](../brokers/README.md#setup) creates and binds to the exchange, each `QUEUE=KEY`. It binds a queue without a key to every event. Events wait while one of their queues is missing.",
    ),
    receivers::on_unroutable(RABBITMQ),
    key(
        RABBITMQ,
        "properties_from_headers",
        Kind::List,
        KeyDefault::Described("none"),
        "Headers that are also set as AMQP properties: any of `correlation_id`, `reply_to`, `priority`, `expiration` and `app_id`.",
    ),
    key(
        RABBITMQ,
        "cloudevents_prefix",
        Kind::Choice(&["cloudEvents:", "cloudEvents_", "ce-"]),
        KeyDefault::Literal("cloudEvents:"),
        "Prefix of CloudEvents attributes in binary mode. The Python SDK's `from_rabbitmq` needs `ce-`.",
    ),
    tls::ca_file(RABBITMQ),
    tls::cert_file(RABBITMQ),
    tls::key_file(RABBITMQ),
    key(
        RABBITMQ,
        "channels",
        Kind::Number,
        KeyDefault::Literal("16"),
        "Maximum number of publishing channels, opened on demand: 1 to 64. More channels reduce waiting for earlier confirms but use more broker memory.",
    ),
    key(
        RABBITMQ,
        "confirm_timeout",
        Kind::Duration,
        KeyDefault::Literal("12s"),
        "Time to wait for a publisher confirm: 100ms to 1h.",
    ),
    key(
        RABBITMQ,
        "connect_timeout",
        Kind::Duration,
        KeyDefault::Literal("5s"),
        "Timeout for opening a connection, including the handshake, or a channel: 100ms to 1h.",
    ),
    key(
        RABBITMQ,
        "heartbeat",
        Kind::Duration,
        KeyDefault::Literal("10s"),
        "AMQP heartbeat interval in whole seconds: 1s to 1h. The connection is closed after two missed heartbeats.",
    ),
    key(RABBITMQ, "max_message_bytes", Kind::Size, KeyDefault::Literal("16MiB"), "Maximum body size: 1B to 512MiB."),
];
