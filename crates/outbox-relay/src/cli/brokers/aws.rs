//! The configuration keys that Amazon SQS and SNS share.

use crate::cli::settings::keys::{Key, KeyDefault, Kind, Place, key};

pub(super) const fn access_key_id(place: Place) -> Key {
    key(
        place,
        "access_key_id",
        Kind::Text,
        KeyDefault::Described("the AWS default credential chain"),
        "AWS access key ID. Requires `secret_access_key`.",
    )
}

pub(super) const fn secret_access_key(place: Place) -> Key {
    key(
        place,
        "secret_access_key",
        Kind::Secret,
        KeyDefault::Described("none"),
        "AWS secret access key. Requires `access_key_id`.",
    )
}

pub(super) const fn session_token(place: Place) -> Key {
    key(
        place,
        "session_token",
        Kind::Secret,
        KeyDefault::Described("none"),
        "Session token for temporary credentials. Requires `access_key_id`.",
    )
}

pub(super) const fn max_in_flight(place: Place) -> Key {
    key(
        place,
        "max_in_flight",
        Kind::Number,
        KeyDefault::Literal("64"),
        "Maximum concurrent requests: 1 to 256. Each contains up to 10 events. The relay sends less while it is throttled.",
    )
}
