//! Request parsing and validation.

use super::fuzzing::{change, list};
use crate::admin::Action::{
    CancelScheduled, Discard, DiscardEvents, PurgeHistory, Redrive, Replay, RetryBlocked, SkipBlocked,
};

fn check(action: crate::admin::Action, body: &str, expected: &str) {
    let error = change(action, body.as_bytes()).err().map(|error| error.error).unwrap_or_default();
    assert!(error.starts_with(expected) && error.is_empty() == expected.is_empty() && error.len() < 400, "{error}");
}

#[test]
fn query_values_are_converted_and_bounded() {
    let id = "00000000-0000-4000-8000-000000000001";
    let (filter, page) =
        list(&format!("event_type=a+b&aggregate_id=7&all=false&limit=5&event_ids={id}&event_ids={id}")).unwrap();
    assert_eq!((filter.event_types(), filter.aggregate_id.as_deref()), (vec!["a b"], Some("7")));
    assert_eq!((filter.event_ids, page.limit), (vec![id.parse().unwrap(); 2], 5));
    for (query, expected) in [
        ("kind=%zz", "query: invalid percent-encoded UTF-8; "),
        ("kind=%ff", "query: invalid percent-encoded UTF-8; "),
        ("kind=a&kind=b", "kind: duplicate parameter; "),
        ("limit=1001", "limit: must be an integer from 1 to 1000, got 1001; "),
        ("limit=0", "limit: must be an integer from 1 to 1000, got 0; "),
        ("after=-1", "after: must be an integer from 0 to "),
        ("since=2026-12-01T00:00:00+02:00", "since: `2026-12-01T00:00:00 02:00` is neither an age"),
        ("all=yes", "all: must be a boolean"),
    ] {
        let error = list(query).unwrap_err().error;
        assert!(error.starts_with(expected), "{error}");
    }
}

#[test]
fn body_errors_name_the_field() {
    let check = |body: &str, expected| check(Redrive, body, expected);
    check("{", "body: invalid JSON: ");
    check(r#"{"all":true} x"#, "body: invalid JSON: ");
    check("[]", "body: must be a JSON object with unique fields: ");
    check(r#"{"all":true,"dry_run":true,"dry_run":false}"#, "body: must be a JSON object with unique fields: dup");
    check(&format!("\"{}\"", "x".repeat(60_000)), "body: must be a JSON object");
    check(r#"{"after":"5"}"#, "after: must be an integer");
    check(r#"{"after":1.0}"#, "after: must be an integer");
    check(r#"{"a\\b \"c\"":1}"#, r#"a\b "c": unknown field"#);
    check(r#"{"all":"true"}"#, "all: must be a boolean");
    check(r#"{"kind":null}"#, "kind: must be a string, got null");
    check(r#"{"kind":"\u0000"}"#, "kind: contains a NUL character; ");
    check(r#"{"event_ids":[]}"#, "event_ids: must be a list of 1 to 1000 uuids, got []; ");
    check(r#"{"event_ids":["x"]}"#, "event_ids: must be a list of 1 to 1000 uuids");
    check(r#"{"kinds":"x"}"#, "kinds: unknown field; did you mean `kind`?");
    check(r#"{"entirely":"x"}"#, "entirely: unknown field; valid fields: actor, after, aggregate_id, ");
}

#[test]
fn modifying_requests_require_a_filter_or_an_explicit_all_flag() {
    check(RetryBlocked, r#"{"all":true}"#, "");
    check(Redrive, r#"{"kind":"failed","new_id":true}"#, "");
    check(Discard, r#"{"all":true,"dry_run":true}"#, "");
    check(Discard, r#"{"all":true,"reason":"test data"}"#, "");
    check(Discard, r#"{"all":true}"#, "reason: is missing");
    check(DiscardEvents, r#"{"aggregate_id":"17","reason":"erasure"}"#, "");
    check(DiscardEvents, r#"{"aggregate_id":"17"}"#, "reason: is missing");
    check(DiscardEvents, r#"{"reason":"erasure"}"#, "all: is required when no event filter");
    check(DiscardEvents, r#"{"kind":"failed","reason":"erasure"}"#, "kind: unknown field");
    check(Redrive, "{}", "all: is required when no event filter");
    check(Redrive, r#"{"all":false}"#, "all: is required when no event filter");
    check(Redrive, r#"{"all":true,"kind":"failed"}"#, "all: conflicts");
    check(Redrive, r#"{"kind":"faled"}"#, "kind: `faled` is not a valid error kind; did you mean `failed`?");
    check(RetryBlocked, r#"{"all":true,"new_id":true}"#, "new_id: unknown field");
    check(RetryBlocked, r#"{"all":true,"limit":5}"#, "limit: unknown field");
    check(CancelScheduled, r#"{"since":"2h"}"#, "");
    check(CancelScheduled, r#"{"kind":"failed"}"#, "kind: unknown field");
    check(CancelScheduled, "{}", "all: is required when no event filter");
    check(Replay, r#"{"before":"2h","new_id":true}"#, "");
    check(CancelScheduled, r#"{"due_before":"2h"}"#, "");
    check(CancelScheduled, r#"{"created_before":"2h"}"#, "");
    check(CancelScheduled, r#"{"created_before":"soon"}"#, "created_before: `soon`");
    check(CancelScheduled, r#"{"before":"2h"}"#, "before: unknown field");
    for action in [Replay, Redrive, Discard, DiscardEvents] {
        check(action, r#"{"due_before":"2h"}"#, "due_before: ");
        check(action, r#"{"created_before":"2h"}"#, "created_before: ");
    }
    check(Replay, r#"{"all":true,"kind":"failed"}"#, "kind: unknown field");
    check(Replay, r#"{"all":true,"after":7}"#, "until: is required");
    check(Redrive, r#"{"all":true,"after":7,"until":"now"}"#, "until: `now` is not an RFC 3339 timestamp");
    check(Redrive, r#"{"all":true,"after":7,"until":"2026-12-24T18:00:00Z"}"#, "");
    for operation in [RetryBlocked, SkipBlocked, Discard, CancelScheduled] {
        check(operation, r#"{"all":true,"reason":"x","after":7}"#, "until: is required");
        check(operation, r#"{"all":true,"reason":"x","after":7,"until":"2026-12-24T18:00:00Z"}"#, "");
    }
    check(PurgeHistory, r#"{"before":"30d","reason":"full"}"#, "");
    check(PurgeHistory, r#"{"dry_run":true}"#, "before: is missing");
    check(PurgeHistory, r#"{"all":true}"#, "all: unknown field");
}
