//! Classifies the result of a single request into the error kinds that the relay acts on.
//!
//! A failure may lie with the event, with its URL or with the whole endpoint. Some results prove which: status 413 says
//! that this event is too large. Others are ambiguous: status 500 can mean a bad event or an outage. The relay
//! decides those by comparing them with the outcomes of other events.

use outbox_core::ErrorKind;

/// Classifies a request's failure. Returns `None` if it did not fail, which means a 2xx response. `is_template` says
/// that the URL has placeholders, so that events can go to different URLs.
pub(crate) fn classify_failure(end: RequestEnd, is_template: bool) -> Option<Classification> {
    match end {
        RequestEnd::NotConnected | RequestEnd::AddressRefused => Some(Classification::proven(connect_error_kind(end))),
        RequestEnd::NoResponse => Some(Classification::ambiguous(ErrorKind::Unconfirmed)),
        RequestEnd::Responded { status, has_retry_after } => classify_status(status, has_retry_after, is_template),
    }
}

/// Returns the error kind of a connection attempt that has failed.
pub(crate) fn connect_error_kind(end: RequestEnd) -> ErrorKind {
    if end == RequestEnd::AddressRefused { ErrorKind::Misconfigured } else { ErrorKind::Unavailable }
}

/// Like [`classify_failure`], for `responses = "handler"`. Such an endpoint is the user's own, and answers 503 during
/// an outage. Status 422 therefore rejects the event, and a general error such as 500 is the event's own fault.
pub(crate) fn classify_handler_failure(end: RequestEnd, is_template: bool) -> Option<Classification> {
    let mut classification = classify_failure(end, is_template)?;

    if matches!(end, RequestEnd::Responded { status: 422, .. }) {
        classification.kind = ErrorKind::Rejected;
        classification.is_ambiguous = false;
    } else if classification.kind == ErrorKind::Failed {
        classification.is_ambiguous = false;
    }

    Some(classification)
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestEnd {
    /// The connection failed, so nothing was sent.
    NotConnected,
    /// The host has no permitted address, so nothing was sent.
    AddressRefused,
    /// The request was fully or partly sent, but no HTTP response arrived.
    NoResponse,
    Responded {
        status: u16,
        /// Whether the response has a valid `Retry-After` header.
        has_retry_after: bool,
    },
}

impl RequestEnd {
    /// Whether the endpoint has answered that the body (413) or the headers (431) are too large.
    pub(crate) const fn is_too_large(self) -> bool {
        matches!(self, Self::Responded { status: 413 | 431, .. })
    }
}

/// The kind and scope of a failure, as far as one request can show them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) kind: ErrorKind,
    /// Whether the error is limited to this URL; other URLs of the endpoint may still work.
    pub(crate) only_url: bool,
    /// Whether the response does not show which is at fault: the event, the URL or the whole endpoint.
    pub(crate) is_ambiguous: bool,
}

impl Classification {
    const fn proven(kind: ErrorKind) -> Self {
        Self { kind, only_url: false, is_ambiguous: false }
    }

    const fn ambiguous(kind: ErrorKind) -> Self {
        Self { kind, only_url: false, is_ambiguous: true }
    }

    const fn limited_to_url(self) -> Self {
        Self { only_url: true, ..self }
    }
}

fn classify_status(status: u16, has_retry_after: bool, is_template: bool) -> Option<Classification> {
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unconfirmed};

    let classification = match status {
        200..=299 => return None,
        // The URL may be wrong for all events, or may refer to a single unknown resource, such as one customer.
        403 | 404 | 410 => Classification::ambiguous(Misconfigured).limited_to_url(),
        // The address, credentials, method or protocol is wrong for every event of this URL.
        0..=199 | 300..=399 | 401 | 402 | 405 | 407 | 421 | 426 | 501 | 505 | 511 => {
            Classification::proven(Misconfigured).limited_to_url()
        }
        // The request is too large. With `Retry-After` the limit is temporary, so that case falls through to the last
        // arm instead of rejecting the event.
        413 | 431 if !has_retry_after => Classification::proven(Rejected),
        // The endpoint asks for a lower rate; 509 and 529 are not standard, but commonly mean overload. With a
        // template, that may concern only this URL.
        425 | 429 | 503 | 507 | 509 | 529 if is_template => Classification::ambiguous(Throttled).limited_to_url(),
        425 | 429 | 503 | 507 | 509 | 529 => Classification::proven(Throttled),
        // A timeout or a gateway error, so the event may have arrived. Cloudflare uses 520 to 527 and 530, AWS 561, and
        // some proxies 598 and 599. Unassigned codes in between are treated alike.
        408 | 502 | 504 | 512..=599 => Classification::ambiguous(Unconfirmed),
        _ => Classification::ambiguous(Failed),
    };
    Some(classification)
}

#[cfg(test)]
mod tests {
    use super::*;
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};

    fn responded(status: u16) -> RequestEnd {
        RequestEnd::Responded { status, has_retry_after: false }
    }

    #[test]
    fn http_statuses_and_connection_failures_map_to_the_expected_error_kind_and_scope() {
        let check = |ends: Vec<RequestEnd>, is_template, kind, only_url, is_ambiguous| {
            for end in ends {
                assert_eq!(
                    classify_failure(end, is_template),
                    Some(Classification { kind, only_url, is_ambiguous }),
                    "{end:?}"
                );
            }
        };
        let statuses = |statuses: &[u16]| statuses.iter().copied().map(responded).collect::<Vec<_>>();
        for is_template in [false, true] {
            check(vec![RequestEnd::NotConnected], is_template, Unavailable, false, false);
            check(vec![RequestEnd::AddressRefused], is_template, Misconfigured, false, false);
            check(vec![RequestEnd::NoResponse], is_template, Unconfirmed, false, true);
            let misconfigured = statuses(&[101, 300, 301, 304, 308, 401, 402, 405, 407, 421, 426, 501, 505, 511]);
            check(misconfigured, is_template, Misconfigured, true, false);
            check(statuses(&[403, 404, 410]), is_template, Misconfigured, true, true);
            check(statuses(&[413, 431]), is_template, Rejected, false, false);
            check(vec![RequestEnd::Responded { status: 413, has_retry_after: true }], is_template, Failed, false, true);
            check(statuses(&[425, 429, 503, 507, 509, 529]), is_template, Throttled, is_template, is_template);
            check(statuses(&[408, 502, 504, 520, 524, 530, 561, 599]), is_template, Unconfirmed, false, true);
            check(statuses(&[400, 409, 415, 422, 499, 500, 506, 508, 510, 999]), is_template, Failed, false, true);
        }
    }

    #[test]
    fn handler_is_believed_unless_the_response_may_come_from_a_restart_or_a_proxy() {
        let of = |end| classify_handler_failure(end, false).map(|found| (found.kind, found.is_ambiguous));
        assert_eq!(of(responded(204)), None);
        assert_eq!(of(responded(422)), Some((Rejected, false)));
        assert_eq!([400, 409, 500].map(responded).map(of), [Some((Failed, false)); 3]);
        for end in
            [RequestEnd::NotConnected, RequestEnd::NoResponse].into_iter().chain([404, 429, 502, 503].map(responded))
        {
            assert_eq!(classify_handler_failure(end, false), classify_failure(end, false), "{end:?}");
        }
    }

    #[test]
    fn only_2xx_succeeds_and_only_size_errors_are_attributed_to_the_event() {
        for status in 0..=999 {
            let classification = classify_failure(responded(status), false);
            assert_eq!(classification.is_none(), (200..300).contains(&status), "{status}");
            let blames = classification.is_some_and(|classification| {
                matches!(classification.kind, Failed | Rejected) && !classification.is_ambiguous
            });
            assert_eq!(blames, [413, 431].contains(&status), "{status}");
        }
    }
}
