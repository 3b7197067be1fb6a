//! Classifies the result of one request. The relay compares the results of several.

use outbox_core::ErrorKind;

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// No connection: nothing was sent.
    Unreached,
    /// The host has no permitted address: nothing was sent.
    Forbidden,
    /// Sent, in whole or in part, without an HTTP response.
    Unanswered,
    Answered {
        status: u16,
        /// Whether the response has a valid `Retry-After` header.
        retry_after: bool,
    },
}

/// What one failed request proves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) kind: ErrorKind,
    /// Other URLs of the endpoint may still work.
    pub(crate) only_url: bool,
    /// The response does not show how far the fault extends.
    pub(crate) is_ambiguous: bool,
}

/// Returns `None` for an acknowledgement. `is_template` means that the endpoint has several URLs.
pub(crate) fn classify(end: End, is_template: bool) -> Option<Verdict> {
    use ErrorKind::{Failed, Misconfigured, Rejected, Throttled, Unavailable, Unconfirmed};
    let proven = |kind| Verdict { kind, only_url: false, is_ambiguous: false };
    let ambiguous = |kind| Verdict { is_ambiguous: true, ..proven(kind) };
    let (status, retry_after) = match end {
        End::Unreached => return Some(proven(Unavailable)),
        End::Forbidden => return Some(proven(Misconfigured)),
        End::Unanswered => return Some(ambiguous(Unconfirmed)),
        End::Answered { status, retry_after } => (status, retry_after),
    };
    Some(match status {
        200..=299 => return None,
        // A wrong URL, or one unknown customer.
        403 | 404 | 410 => Verdict { only_url: true, ..ambiguous(Misconfigured) },
        // The address, credentials, method or protocol is wrong for every event of this URL.
        0..=199 | 300..=399 | 401 | 402 | 405 | 407 | 421 | 426 | 501 | 505 | 511 => {
            Verdict { only_url: true, ..proven(Misconfigured) }
        }
        // `Retry-After` makes a size limit temporary.
        413 | 431 if !retry_after => proven(Rejected),
        // 509 and 529 are not standard, but commonly mean overload.
        425 | 429 | 503 | 507 | 509 | 529 if is_template => Verdict { only_url: true, ..ambiguous(Throttled) },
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

    fn answered(status: u16) -> End {
        End::Answered { status, retry_after: false }
    }

    #[test]
    fn each_result_has_its_kind_and_scope() {
        let check = |ends: Vec<End>, is_template, kind, only_url, is_ambiguous| {
            for end in ends {
                assert_eq!(classify(end, is_template), Some(Verdict { kind, only_url, is_ambiguous }), "{end:?}");
            }
        };
        let statuses = |statuses: &[u16]| statuses.iter().copied().map(answered).collect::<Vec<_>>();
        for is_template in [false, true] {
            check(vec![End::Unreached], is_template, Unavailable, false, false);
            check(vec![End::Forbidden], is_template, Misconfigured, false, false);
            check(vec![End::Unanswered], is_template, Unconfirmed, false, true);
            let misconfigured = statuses(&[101, 300, 301, 304, 308, 401, 402, 405, 407, 421, 426, 501, 505, 511]);
            check(misconfigured, is_template, Misconfigured, true, false);
            check(statuses(&[403, 404, 410]), is_template, Misconfigured, true, true);
            check(statuses(&[413, 431]), is_template, Rejected, false, false);
            check(vec![End::Answered { status: 413, retry_after: true }], is_template, Failed, false, true);
            check(statuses(&[425, 429, 503, 507, 509, 529]), is_template, Throttled, is_template, is_template);
            check(statuses(&[408, 502, 504, 520, 524, 530, 561, 599]), is_template, Unconfirmed, false, true);
            check(statuses(&[400, 409, 415, 422, 499, 500, 506, 508, 510, 999]), is_template, Failed, false, true);
        }
    }

    #[test]
    fn only_2xx_is_success_and_only_a_size_limit_blames_the_event() {
        for status in 0..=999 {
            let verdict = classify(answered(status), false);
            assert_eq!(verdict.is_none(), (200..300).contains(&status), "{status}");
            let blames =
                verdict.is_some_and(|verdict| matches!(verdict.kind, Failed | Rejected) && !verdict.is_ambiguous);
            assert_eq!(blames, [413, 431].contains(&status), "{status}");
        }
    }
}
