//! Configuration keys and publisher setup for NATS JetStream.
//!
//! [`BROKER`] describes the table `[route.nats]` to the configuration loader. It exists even without the Cargo feature,
//! so that the loader can say which feature is missing. Each entry of [`KEYS`] is
//! `key(table, name, kind, default, description)`, and the description appears on the reference page.
//! `settings::table` explains the fields of a `Broker`, and `settings::keys` the kinds and defaults.

use super::{Broker, DestinationKeys, Support, receivers, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const NATS: Place = Place::Section("route.nats");

pub(super) const BROKER: Broker = Broker {
    name: "nats",
    about: "NATS JetStream (feature `nats`).",
    keys: KEYS,
    // Relays compare these values to detect a changed destination. The padding keeps the form of earlier releases.
    destination_keys: DestinationKeys::Padded(&["url", "topic"]),
    url_keys: &["url"],
    non_template_keys: &["expected_stream"],
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_nats"],
    muted_log_targets: &["async_nats"],
    messaging_system: "nats",
    support: Support::built_in(cfg!(feature = "nats")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.nats]
url = "nats://localhost:4222"
# The subject, such as events.order.placed. `provision` creates the stream EVENTS for "events.>".
topic = "events.{event_type:tokens}"
# The stream deletes events at this age, even unread ones. While it is full, events wait in PostgreSQL.
# It also keeps handled events, so these limits suit 1 event of 1 KB per second. Allow another 1GiB for each one more.
max_age = "7d"
max_bytes = "1GiB"
"#;

const KEYS: &[Key] = &[
    key(
        NATS,
        "url",
        // The whole value is redacted, not only its password: a user name without a password is a token, and the value
        // may list several servers.
        Kind::Secret,
        KeyDefault::Required { example: "nats://localhost:4222" },
        "Server URL: `nats://user:password@host:4222` or `tls://…`. Separate several servers of one cluster with commas.",
    ),
    key(
        NATS,
        "topic",
        Kind::Text,
        KeyDefault::Literal("{aggregate_type}.{event_type}"),
        "[Template](../concepts/routing.md#topic-templates) for the subject, up to 4000 bytes when rendered. Add `:tokens` to a placeholder to keep its dots. A stream must capture the subject.",
    ),
    key(
        NATS,
        "expected_stream",
        Kind::Text,
        KeyDefault::Described("any stream"),
        "Name of the stream that must store the events. Publishing to any other stream fails.",
    ),
    key(
        NATS,
        "stream_subjects",
        Kind::List,
        KeyDefault::Described("all that share the first token of `topic`"),
        "Subjects of the stream that [`provision`](../brokers/README.md#setup) creates. Its name is `expected_stream`, or the first token in uppercase.",
    ),
    key(
        NATS,
        "replicas",
        Kind::Number,
        KeyDefault::Described("3 in a cluster, otherwise 1"),
        "Replicas of the stream that `provision` creates: 1 to 5.",
    ),
    key(
        NATS,
        "max_age",
        Kind::Duration,
        KeyDefault::Described("unlimited"),
        "How long that stream keeps events, even unread ones.",
    ),
    key(
        NATS,
        "max_bytes",
        Kind::Size,
        KeyDefault::Described("unlimited"),
        "Size at which that stream refuses events until older ones expire. The server reserves this much storage.",
    ),
    key(
        NATS,
        "duplicate_window",
        Kind::Duration,
        KeyDefault::Described("`10m`, or `max_age` if that is shorter"),
        "How long that stream drops repeated events.",
    ),
    key(
        NATS,
        "creds_file",
        Kind::Path,
        KeyDefault::Described("none"),
        "Credentials file with the user JWT and NKey seed. Reloaded on every connect.",
    ),
    key(NATS, "user", Kind::Text, KeyDefault::Described("none"), "User name. Requires `password` or `password_file`."),
    key(NATS, "password", Kind::Secret, KeyDefault::Described("none"), "Password for `user`."),
    key(
        NATS,
        "password_file",
        Kind::Path,
        KeyDefault::Described("none"),
        "File containing the password. Reloaded on every connect.",
    ),
    key(
        NATS,
        "token",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Authentication token, as an alternative to `user`.",
    ),
    key(
        NATS,
        "token_file",
        Kind::Path,
        KeyDefault::Described("none"),
        "File containing the token. Reloaded on every connect.",
    ),
    key(
        NATS,
        "nkey",
        Kind::Secret,
        KeyDefault::Described("none"),
        "User NKey seed, for NKey authentication without a JWT.",
    ),
    key(
        NATS,
        "tls_first",
        Kind::Switch,
        KeyDefault::Literal("false"),
        "Start TLS before the server's greeting (`handshake_first`). Needs `tls://`.",
    ),
    key(
        NATS,
        "inbox_prefix",
        Kind::Text,
        KeyDefault::Literal("_INBOX"),
        "Subject prefix for acknowledgements, up to 40 bytes.",
    ),
    receivers::on_unroutable(NATS),
    tls::ca_file(NATS),
    tls::cert_file(NATS),
    tls::key_file(NATS),
    key(
        NATS,
        "confirm_timeout",
        Kind::Duration,
        KeyDefault::Literal("10s"),
        "Time to wait for the stream's acknowledgement: 100ms to 1h.",
    ),
    key(
        NATS,
        "connect_timeout",
        Kind::Duration,
        KeyDefault::Literal("5s"),
        "Total connection timeout across all servers: 100ms to 1h.",
    ),
    key(NATS, "max_message_bytes", Kind::Size, KeyDefault::Literal("1MiB"), "Maximum body size: 1B to 64MiB."),
    key(
        NATS,
        "max_in_flight",
        Kind::Number,
        KeyDefault::Literal("1000"),
        "Maximum number of unacknowledged events: 1 to 65536.",
    ),
    key(
        NATS,
        "ordered_batches",
        Kind::Switch,
        KeyDefault::Literal("true"),
        "Send several events of an aggregate at once to streams with `allow_batched`. If `false`, each aggregate delivers one event per round trip.",
    ),
];
