//! Configuration keys and publisher setup for Amazon SQS.

use super::{Broker, DestinationKeys, Support, aws, requests, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const SQS: Place = Place::Section("route.sqs");

pub(super) const BROKER: Broker = Broker {
    name: "sqs",
    about: "Amazon SQS (feature `sqs`).",
    keys: KEYS,
    // Relays compare these values to detect a changed destination. The padding keeps the form of earlier releases.
    destination_keys: DestinationKeys::Padded(&["queue_url"]),
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_sqs", "outbox_aws"],
    messaging_system: "aws_sqs",
    support: Support::built_in(cfg!(feature = "sqs")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.sqs]
# Use a FIFO queue to preserve order. Credentials come from the AWS default credential chain.
queue_url = "https://sqs.us-east-1.amazonaws.com/123456789012/events.fifo"
"#;

const KEYS: &[Key] = &[
    key(
        SQS,
        "queue_url",
        Kind::Text,
        KeyDefault::Required { example: "https://sqs.eu-west-1.amazonaws.com/123456789012/orders.fifo" },
        "URL of the queue, at most 2,048 bytes. A `.fifo` suffix selects per-aggregate ordering and five-minute deduplication.",
    ),
    key(
        SQS,
        "region",
        Kind::Text,
        KeyDefault::Described("the region in `queue_url`, then `AWS_REGION`"),
        "AWS region for request signing.",
    ),
    key(
        SQS,
        "endpoint_url",
        Kind::Text,
        KeyDefault::Described("derived from `queue_url`"),
        "Endpoint override, `https://` or `http://`, for a VPC endpoint or an SQS-compatible server.",
    ),
    aws::access_key_id(SQS),
    aws::secret_access_key(SQS),
    aws::session_token(SQS),
    tls::ca_file(SQS),
    requests::request_timeout(SQS),
    requests::connect_timeout(SQS),
    aws::max_in_flight(SQS),
    key(
        SQS,
        "max_message_bytes",
        Kind::Size,
        KeyDefault::Literal("1MiB"),
        "Maximum message size, including attributes: 1KiB to 1MiB. Keep it within the queue's `MaximumMessageSize`.",
    ),
    key(
        SQS,
        "retention",
        Kind::Duration,
        KeyDefault::Literal("14d"),
        "How long a queue that `provision` creates keeps unread messages: 1m to 14d.",
    ),
    key(
        SQS,
        "tenant_header",
        Kind::Text,
        KeyDefault::Described("no fair queuing"),
        "Name of the header whose value is sent as `MessageGroupId`, which enables fair queuing between tenants. Standard queues only.",
    ),
];
