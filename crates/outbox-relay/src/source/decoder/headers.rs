//! Completes a decoded event's headers, so that it has every value of its message.
//!
//! This happens after the event's ID is known. IDs are stored, so they must not depend on anything that is added here.

use outbox_core::Headers;
use outbox_core::unstable::add_headers;
use outbox_core::wire::rename;

use super::message::RawMessage;

/// Adds the message's binary and extra headers, except the one that has become the payload.
pub(super) fn add_remaining(headers: &mut Headers, message: &RawMessage, payload_header: Option<&str>) {
    if message.binary_headers.is_empty() && message.extra_headers.is_empty() {
        return;
    }

    let mut remaining = message.all_headers();
    remaining.retain(|name, _| {
        let is_payload = payload_header.is_some_and(|payload| name.eq_ignore_ascii_case(payload));
        !is_payload && !message.headers.contains_key(name)
    });
    add_headers(headers, remaining);
}

/// Returns the headers that unpacking may percent-decode.
pub(super) fn with_percent_sign(message: &RawMessage) -> Headers {
    let found = message.headers.iter().filter(|(_, value)| value.contains('%'));
    found.map(|(name, value)| (name.clone(), value.clone())).collect()
}

/// Gives headers the values that they had before the message was `unpacked`.
pub(super) fn restore_values(headers: &mut Headers, unpacked: &RawMessage, as_sent: Headers) {
    for (name, sent) in as_sent {
        if let Some(value) = headers.get_mut(&name)
            && unpacked.headers.get(&name) == Some(&*value)
        {
            *value = sent;
        }
    }
}

/// Renames the headers whose names the consumer's queue cannot store.
pub(super) fn rename_unstorable(headers: &mut Headers) {
    let unstorable: Vec<String> = headers.keys().filter(|name| is_unstorable(name)).cloned().collect();

    let renamed: Vec<_> = unstorable.iter().filter_map(|name| Some((rename(name), headers.remove(name)?))).collect();
    add_headers(headers, renamed);
}

fn is_unstorable(name: &str) -> bool {
    // The header `outbox-defect` is reserved: it marks a row as unpublishable.
    name.is_empty() || name.contains('\0') || name == "outbox-defect"
}
