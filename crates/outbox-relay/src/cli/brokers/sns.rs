//! Configuration keys and publisher setup for Amazon SNS.

use super::{Broker, DestinationKeys, Support, aws, receivers, requests, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const SNS: Place = Place::Section("route.sns");

pub(super) const BROKER: Broker = Broker {
    name: "sns",
    about: "Amazon SNS (feature `sns`).",
    keys: KEYS,
    destination_keys: DestinationKeys::Listed(&["topic_arn"]),
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_sns", "outbox_aws"],
    messaging_system: "aws.sns",
    support: Support::built_in(cfg!(feature = "sns")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.sns]
# Use a FIFO topic to preserve order. Credentials come from the AWS default credential chain.
topic_arn = "arn:aws:sns:us-east-1:123456789012:events.fifo"
"#;

const KEYS: &[Key] = &[
    key(
        SNS,
        "topic_arn",
        Kind::Text,
        KeyDefault::Required { example: "arn:aws:sns:eu-west-1:123456789012:orders.fifo" },
        "ARN of an existing topic. Its name may be a [template](../concepts/routing.md#topic-templates). A `.fifo` suffix selects per-aggregate ordering and five-minute deduplication.",
    ),
    key(
        SNS,
        "region",
        Kind::Text,
        KeyDefault::Described("the region in `topic_arn`"),
        "AWS region for request signing. Must match `topic_arn`.",
    ),
    key(
        SNS,
        "endpoint_url",
        Kind::Text,
        KeyDefault::Described("the regional endpoint"),
        "Endpoint override, `https://` or `http://`, for a FIPS or VPC endpoint or an SNS-compatible server.",
    ),
    aws::access_key_id(SNS),
    aws::secret_access_key(SNS),
    aws::session_token(SNS),
    receivers::on_unroutable(SNS),
    tls::ca_file(SNS),
    requests::request_timeout(SNS),
    requests::connect_timeout(SNS),
    aws::max_in_flight(SNS),
    key(
        SNS,
        "max_message_bytes",
        Kind::Size,
        KeyDefault::Literal("256KiB"),
        "Maximum message size, including attributes: 1KiB to 1MiB. Keep it within the topic's `MaximumMessageSize`.",
    ),
    key(
        SNS,
        "tenant_header",
        Kind::Text,
        KeyDefault::Described("no fair queuing"),
        "Name of the header whose value is sent as `MessageGroupId`, which enables fair queuing between tenants in subscribed SQS queues. Standard topics only.",
    ),
];
