//! Completes a decoded event's headers, so that it has every value of its message.
//!
//! This happens after the event's ID is known. IDs are stored, so they must not depend on anything that is added here.

use std::mem;

use outbox_core::Headers;
use outbox_core::unstable::add_headers;
use outbox_core::wire::percent_encode;

use super::message::RawMessage;

/// The header that marks a row as unpublishable, and the name under which a message's header of that name is stored.
const DEFECT_HEADER: &str = "outbox-defect";
const ENCODED_DEFECT_HEADER: &str = "outbox%2Ddefect";

/// The name of a header that had none.
const UNNAMED_HEADER: &str = "outbox-unnamed";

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
    if headers.keys().all(|name| substitute_name(name).is_none()) {
        return;
    }

    let mut renamed = Vec::new();
    for (name, value) in mem::take(headers) {
        if let Some(substitute) = substitute_name(&name) {
            renamed.push((substitute, value));
        } else {
            headers.insert(name, value);
        }
    }
    add_headers(headers, renamed);
}

fn substitute_name(name: &str) -> Option<String> {
    match name {
        "" => Some(UNNAMED_HEADER.to_owned()),
        DEFECT_HEADER => Some(ENCODED_DEFECT_HEADER.to_owned()),
        _ if name.contains('\0') => Some(percent_encode(name, |c| c != '\0').into_owned()),
        _ => None,
    }
}
