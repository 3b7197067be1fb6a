//! Configuration keys and publisher setup for webhooks.
//!
//! [`BROKER`] describes the table `[route.webhook]` to the configuration loader. It exists even without the Cargo
//! feature, so that the loader can say which feature is missing. Each entry of [`KEYS`] is
//! `key(table, name, kind, default, description)`, and the description appears on the reference page.
//! `settings::table` explains the fields of a `Broker`, and `settings::keys` the kinds and defaults.

use super::{Broker, DestinationKeys, Support, tls};
use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

const WEBHOOK: Place = Place::Section("route.webhook");

pub(super) const BROKER: Broker = Broker {
    name: "webhook",
    about: "Signed HTTP POST (feature `webhook`).",
    keys: KEYS,
    // Relays compare these values to detect a changed destination. The padding keeps the form of earlier releases.
    destination_keys: DestinationKeys::Padded(&["url"]),
    url_keys: &["url", "proxy_url"],
    init_template: || TEMPLATE.to_owned(),
    log_targets: &["outbox_webhook"],
    messaging_system: "webhook",
    support: Support::built_in(cfg!(feature = "webhook")),
    ..Broker::DEFAULTS
};

const TEMPLATE: &str = r#"[route.webhook]
# Hosts other than loopback require https.
url = "http://localhost:8080/events"
# The signing secret. Share it with the receiver and keep it out of version control.
# With Helm, add the file to the chart's Secret, and give its path in /run/secrets/outbox.
secret_file = "webhook.secret"
"#;

const KEYS: &[Key] = &[
    key(
        WEBHOOK,
        "url",
        Kind::Secret,
        KeyDefault::Required { example: "https://example.com/hooks" },
        "Endpoint URL. The path may be a [template](../concepts/routing.md#topic-templates). Always redacted, because the path may contain a secret.",
    ),
    key(
        WEBHOOK,
        "secret",
        Kind::Secret,
        KeyDefault::Described("none; required unless `signing = \"none\"`"),
        "Space-separated Standard Webhooks signing secrets (`whsec_…`). Requests carry one signature per secret.",
    ),
    key(
        WEBHOOK,
        "signing",
        Kind::Choice(&["standard", "none"]),
        KeyDefault::Literal("standard"),
        "Request signing scheme. `standard` follows the Standard Webhooks specification.",
    ),
    key(
        WEBHOOK,
        "responses",
        Kind::Choice(&["webhook", "handler"]),
        KeyDefault::Described("`handler` in a `[[consumer]]`, otherwise `webhook`"),
        "What error statuses mean. `webhook`: they may be an outage, and use attempts only while other events succeed. `handler`: [422 rejects the event and 500 uses an attempt](../guides/http-handlers.md#responses).",
    ),
    key(
        WEBHOOK,
        "authorization",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Value of the `Authorization` header sent with every request.",
    ),
    key(
        WEBHOOK,
        "oauth_token_url",
        Kind::Text,
        KeyDefault::Described("none"),
        "Endpoint that issues bearer tokens with the OAuth client credentials grant. Mutually exclusive with `authorization`. The proxy, address and TLS settings also apply to it.",
    ),
    key(
        WEBHOOK,
        "oauth_client_id",
        Kind::Text,
        KeyDefault::Described("none"),
        "OAuth client ID. Required with `oauth_token_url`.",
    ),
    key(
        WEBHOOK,
        "oauth_client_secret",
        Kind::Secret,
        KeyDefault::Described("none"),
        "OAuth client secret. Required with `oauth_token_url`.",
    ),
    key(
        WEBHOOK,
        "oauth_scope",
        Kind::Text,
        KeyDefault::Described("none"),
        "Space-separated scopes to request from `oauth_token_url`.",
    ),
    key(
        WEBHOOK,
        "proxy_url",
        Kind::Secret,
        KeyDefault::Described("none"),
        "HTTP proxy that tunnels every connection with `CONNECT`, such as `http://user:password@proxy:3128`. Cannot be combined with `private_addresses = \"refuse\"`.",
    ),
    key(
        WEBHOOK,
        "headers",
        Kind::SecretTable,
        KeyDefault::Described("none"),
        "Headers added to every request, such as `{ x-api-key = \"…\" }`. In a variable or file, a JSON object.",
    ),
    key(
        WEBHOOK,
        "request_timeout",
        Kind::Duration,
        KeyDefault::Literal("15s"),
        "Request timeout: 100ms to 1h. Raising it or `connect_timeout` [raises the route's timeouts](../brokers/webhook.md#slow-endpoints) too.",
    ),
    key(
        WEBHOOK,
        "connect_timeout",
        Kind::Duration,
        KeyDefault::Literal("5s"),
        "Total timeout for DNS resolution, connecting, the proxy tunnel and the TLS handshake: 100ms to 1h.",
    ),
    key(
        WEBHOOK,
        "max_in_flight",
        Kind::Number,
        KeyDefault::Literal("32"),
        "Maximum number of concurrent requests, each on its own connection: 1 to 1024.",
    ),
    key(
        WEBHOOK,
        "max_batch_events",
        Kind::Number,
        KeyDefault::Described("none"),
        "Sends [batches](../brokers/webhook.md#batches): each request's body is a JSON array of up to this many events, 1 to 1000.",
    ),
    key(
        WEBHOOK,
        "confirm_batches",
        Kind::Switch,
        KeyDefault::Literal("true"),
        "A 2xx response acknowledges a batch only if its header `events-handled` is the number of events in the request. Otherwise they wait. With `false`, an endpoint that ignores arrays loses events.",
    ),
    key(WEBHOOK, "max_message_bytes", Kind::Size, KeyDefault::Literal("1MiB"), "Maximum body size: 1B to 512MiB."),
    key(
        WEBHOOK,
        "private_addresses",
        Kind::Choice(&["allow", "refuse"]),
        KeyDefault::Literal("allow"),
        "Whether to allow connections to non-public IP addresses.",
    ),
    key(
        WEBHOOK,
        "plain_http",
        Kind::Choice(&["loopback", "anywhere"]),
        KeyDefault::Literal("loopback"),
        "Hosts for which unencrypted `http://` is allowed.",
    ),
    tls::ca_file(WEBHOOK),
    tls::cert_file(WEBHOOK),
    tls::key_file(WEBHOOK),
];
