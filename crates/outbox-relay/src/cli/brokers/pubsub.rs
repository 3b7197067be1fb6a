//! Configuration keys and publisher setup for Google Cloud Pub/Sub.

use super::{Broker, DestinationKeys, Support, receivers, requests, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const PUBSUB: Place = Place::Section("route.pubsub");

pub(super) const BROKER: Broker = Broker {
    name: "pubsub",
    about: "Google Cloud Pub/Sub (feature `pubsub`).",
    keys: KEYS,
    destination_keys: DestinationKeys::Listed(&["project", "topic"]),
    url_keys: &["endpoint_url"],
    non_template_keys: &["subscriptions"],
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_pubsub"],
    messaging_system: "gcp_pubsub",
    support: Support::built_in(cfg!(feature = "pubsub")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.pubsub]
# The relay uses Application Default Credentials, or the emulator in PUBSUB_EMULATOR_HOST.
project = "my-project"
topic = "events"
# The consumers' subscriptions, which `provision` creates. A topic without one delivers its events to nobody.
subscriptions = ["billing"]
# Pub/Sub keeps order only within a region.
region = "europe-west1"
"#;

const KEYS: &[Key] = &[
    key(
        PUBSUB,
        "project",
        Kind::Text,
        KeyDefault::Required { example: "my-project" },
        "ID of the project that has the topic.",
    ),
    key(
        PUBSUB,
        "topic",
        Kind::Text,
        KeyDefault::Required { example: "orders" },
        "Name of the topic within the project. It may be a [template](../concepts/routing.md#topic-templates).",
    ),
    key(
        PUBSUB,
        "subscriptions",
        Kind::List,
        KeyDefault::Described("none"),
        "Subscriptions that [`provision`](../brokers/README.md#setup) creates, with message ordering. Requires a topic without placeholders.",
    ),
    key(
        PUBSUB,
        "region",
        Kind::Text,
        KeyDefault::Described("the region nearest to each relay"),
        "Region to publish to, such as `europe-west1`. Pub/Sub keeps order only within a region.",
    ),
    key(
        PUBSUB,
        "endpoint_url",
        Kind::Text,
        KeyDefault::Described("`PUBSUB_EMULATOR_HOST`, or else the endpoint of `region`"),
        "Endpoint override: `https://` for a private endpoint, or `http://` for an emulator, which gets no credentials.",
    ),
    receivers::on_unroutable(PUBSUB),
    tls::ca_file(PUBSUB),
    requests::request_timeout(PUBSUB),
    requests::connect_timeout(PUBSUB),
    key(
        PUBSUB,
        "max_in_flight",
        Kind::Number,
        KeyDefault::Literal("64"),
        "Maximum concurrent requests: 1 to 512. Each has one connection and one aggregate's events.",
    ),
];
