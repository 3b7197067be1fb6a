//! Classifies the result of one request. The relay compares the results of several.

use outbox_core::ErrorKind;

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RequestEnd {
    /// No connection: nothing was sent.
    NotConnected,
    /// The host has no permitted address: nothing was sent.
    Forbidden,
    /// Sent, in whole or in part, without an HTTP response.
    NoResponse,
    Responded {
        status: u16,
        /// Whether the response has a valid `Retry-After` header.
        retry_after: bool,
    },
}

/// What one failed request proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) kind: ErrorKind,
    /// Other URLs of the endpoint may still work.
    pub(crate) only_url: bool,
    /// The response does not show how far the fault extends.
    pub(crate) is_ambiguous: bool,
}

/// Returns `None` for an acknowledgement. `is_template` means that the endpoint has several URLs.
pub(crate) fn classify(end: RequestEnd, is_template: bool) -> Option<Classification> {
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};
    let proven = |kind| Classification { kind, only_url: false, is_ambiguous: false };
    let ambiguous = |kind| Classification { is_ambiguous: true, ..proven(kind) };
    let (status, retry_after) = match end {
        RequestEnd::NotConnected => return Some(proven(Unavailable)),
        RequestEnd::Forbidden => return Some(proven(Misconfigured)),
        RequestEnd::NoResponse => return Some(ambiguous(Unconfirmed)),
        RequestEnd::Responded { status, retry_after } => (status, retry_after),
    };
    Some(match status {
        200..=299 => return None,
        // A wrong URL, or one unknown customer.
        403 | 404 | 410 => Classification { only_url: true, ..ambiguous(Misconfigured) },
        // The address, credentials, method or protocol is wrong for every event of this URL.
        0..=199 | 300..=399 | 401 | 402 | 405 | 407 | 421 | 426 | 501 | 505 | 511 => {
            Classification { only_url: true, ..proven(Misconfigured) }
        }
        // `Retry-After` makes a size limit temporary.
        413 | 431 if !retry_after => proven(Rejected),
        // 509 and 529 are not standard, but commonly mean overload.
        425 | 429 | 503 | 507 | 509 | 529 if is_template => Classification { only_url: true, ..ambiguous(Throttled) },
        425 | 429 | 503 | 507 | 509 | 529 => proven(Throttled),
        // A timeout or a gateway error, so the event may have arrived. Cloudflare uses 520 to 527 and 530, AWS 561, and
        // some proxies 598 and 599. Unassigned codes in between are treated alike.
        408 | 502 | 504 | 512..=599 => ambiguous(Unconfirmed),
        _ => ambiguous(Failed),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};

    fn responded(status: u16) -> RequestEnd {
        RequestEnd::Responded { status, retry_after: false }
    }

    #[test]
    fn each_result_has_its_kind_and_scope() {
        let check = |ends: Vec<RequestEnd>, is_template, kind, only_url, is_ambiguous| {
            for end in ends {
                assert_eq!(
                    classify(end, is_template),
                    Some(Classification { kind, only_url, is_ambiguous }),
                    "{end:?}"
                );
            }
        };
        let statuses = |statuses: &[u16]| statuses.iter().copied().map(responded).collect::<Vec<_>>();
        for is_template in [false, true] {
            check(vec![RequestEnd::NotConnected], is_template, Unavailable, false, false);
            check(vec![RequestEnd::Forbidden], is_template, Misconfigured, false, false);
            check(vec![RequestEnd::NoResponse], is_template, Unconfirmed, false, true);
            let misconfigured = statuses(&[101, 300, 301, 304, 308, 401, 402, 405, 407, 421, 426, 501, 505, 511]);
            check(misconfigured, is_template, Misconfigured, true, false);
            check(statuses(&[403, 404, 410]), is_template, Misconfigured, true, true);
            check(statuses(&[413, 431]), is_template, Rejected, false, false);
            check(vec![RequestEnd::Responded { status: 413, retry_after: true }], is_template, Failed, false, true);
            check(statuses(&[425, 429, 503, 507, 509, 529]), is_template, Throttled, is_template, is_template);
            check(statuses(&[408, 502, 504, 520, 524, 530, 561, 599]), is_template, Unconfirmed, false, true);
            check(statuses(&[400, 409, 415, 422, 499, 500, 506, 508, 510, 999]), is_template, Failed, false, true);
        }
    }

    #[test]
    fn only_2xx_is_success_and_only_a_size_limit_blames_the_event() {
        for status in 0..=999 {
            let classification = classify(responded(status), false);
            assert_eq!(classification.is_none(), (200..300).contains(&status), "{status}");
            let blames = classification.is_some_and(|classification| {
                matches!(classification.kind, Failed | Rejected) && !classification.is_ambiguous
            });
            assert_eq!(blames, [413, 431].contains(&status), "{status}");
        }
    }
}
