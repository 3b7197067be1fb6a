//! Renames an event's header whose own name is reserved by the format or the destination, and restores it.
//!
//! The new name is a prefix and the percent-encoded original. For most names it has only letters, digits and `-`, which
//! every protocol and HTTP proxy passes on. A header that already has the prefix is renamed too, so that restoring a
//! name is never ambiguous.
//!
//! These names are reserved, ignoring case:
//!
//! - Every format: its own headers, `content-type` and `outbox-header-*`.
//! - CloudEvents: the attribute prefix, followed by `-`, `_` or `:`.
//! - NATS: names that contain `nats-`. Their hyphens are encoded too: `outbox-header-origin%2Dnats%2Dcluster`.
//! - RabbitMQ: `CC`, `BCC`, `x-delivery-count` and `x-acquired-count`, in exactly this case.
//! - Redis: `payload`.
//! - Pub/Sub: `goog*`, except `googclient_traceparent` and `googclient_tracestate`.
//! - HTTP: the headers that control the request, which `outbox-webhook` lists, configured headers, and all but one of
//!   the names that differ only in case.

use super::{percent_decode, percent_encode};
use crate::Headers;

/// The prefix of a renamed header, as in `outbox-header-event-id`. It is case-insensitive.
pub const RENAMED_PREFIX: &str = "outbox-header-";

/// Returns the name under which a header with a reserved name is sent.
#[must_use]
pub fn rename(name: &str) -> String {
    let encoded = percent_encode(name, |c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.'));
    format!("{RENAMED_PREFIX}{encoded}")
}

/// Reverses [`rename`], even if more characters after the prefix are percent-encoded. Returns `None` for any other name.
#[must_use]
pub fn original_name(name: &str) -> Option<String> {
    String::from_utf8(percent_decode(without_prefix(name)?.as_bytes())).ok()
}

/// Gives renamed headers their original names. One whose original name is taken keeps the name that it arrived with.
pub fn restore_names(headers: &mut Headers) {
    let mut renamed: Vec<String> = headers.keys().filter(|name| is_renamed(name)).cloned().collect();
    // A header that was renamed because it has the prefix needs the name of a shorter one to be free.
    renamed.sort_by_key(String::len);

    for name in renamed {
        if let Some(original) = original_name(&name)
            && !headers.contains_key(&original)
            && let Some(value) = headers.remove(&name)
        {
            headers.insert(original, value);
        }
    }
}

pub(super) fn is_renamed(name: &str) -> bool {
    without_prefix(name).is_some()
}

fn without_prefix(name: &str) -> Option<&str> {
    let (start, rest) = name.split_at_checked(RENAMED_PREFIX.len())?;
    start.eq_ignore_ascii_case(RENAMED_PREFIX).then_some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_renamed_header_is_restored() {
        let names = ["id", "outbox-header-id", "outbox-header-outbox-header-id", "a:b ü", "5%41", ""];
        let mut headers: Headers = names.iter().map(|name| (rename(name), (*name).to_owned())).collect();

        restore_names(&mut headers);

        assert_eq!(headers, names.iter().map(|name| ((*name).to_owned(), (*name).to_owned())).collect::<Headers>());
    }

    #[test]
    fn restoring_overwrites_no_header() {
        let arrived = [("tenant", "blue"), ("Outbox-Header-tenant", "red"), ("outbox-header-%ff", "not UTF-8")];
        let arrived = Headers::from(arrived.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let mut headers = arrived.clone();

        restore_names(&mut headers);

        assert_eq!(headers, arrived);
    }
}
