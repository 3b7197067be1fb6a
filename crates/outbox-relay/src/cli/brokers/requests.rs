//! The timeouts that SQS, SNS and Pub/Sub share. Their publishers wait for a free slot, and then send an HTTP request.

use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

pub(super) const fn request_timeout(place: Place) -> Key {
    key(
        place,
        "request_timeout",
        Kind::Duration,
        KeyDefault::Literal("10s"),
        "Total timeout for a request: 100ms to 1h, and less than half of `publish_timeout`.",
    )
}

pub(super) const fn connect_timeout(place: Place) -> Key {
    key(
        place,
        "connect_timeout",
        Kind::Duration,
        KeyDefault::Literal("3s"),
        "Timeout for connecting, including the TLS handshake: 100ms to `request_timeout`.",
    )
}
