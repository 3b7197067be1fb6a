use std::collections::BTreeMap;

use hyper::HeaderMap;
use outbox_core::wire::Format;
use outbox_core::{EventId, NewEvent, Payload, Receipt};
use outbox_fixtures::tier::workload;
use uuid::Uuid;

use super::*;
use crate::error::classify_handler_failure;
use crate::topic::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(15);

fn settings(max_message_bytes: usize) -> EncodeSettings {
    EncodeSettings {
        endpoint: Endpoint::parse("https://h/{event_type}").unwrap(),
        format: Format::Plain,
        max_message_bytes,
        fixed: HeaderMap::new(),
        lenient_headers: false,
    }
}

fn event(id: i64, aggregate: i64, event_type: &str) -> Envelope {
    let event = NewEvent::new("order", aggregate.to_string(), event_type, Payload::raw_json("{}"));
    Envelope::new(id, EventId::from_uuid(Uuid::from_u128(id.unsigned_abs().into())), event)
}

/// The response to a request, and the time that it took.
struct Reply {
    status: u16,
    took: Duration,
}

/// A 2xx response without `events-handled`.
const UNCONFIRMED_SUCCESS: u16 = 200;

fn at_once(status: u16) -> Reply {
    Reply { status, took: Duration::ZERO }
}

/// Runs a call of at most `max_requests` requests to a handler that must confirm its batches.
fn call(
    events: &[Envelope],
    settings: &EncodeSettings,
    sizes: &mut BatchSizes,
    max_requests: usize,
    mut endpoint: impl FnMut(&[&Envelope]) -> Reply,
) -> Vec<Outcome> {
    let mut batch = Batch::new(events, settings);
    batch.rotate(sizes);

    let mut splits = 0;
    for _ in 0..max_requests {
        let Some((request, events)) = batch.next_request(sizes) else { break };
        assert!(request.body.len() <= settings.max_message_bytes);
        assert!(events.iter().all(|event| request.uri.path()[1..] == event.event_type));

        let Reply { status, took } = endpoint(&events);

        let end = RequestEnd::Responded { status, has_retry_after: false };
        let outcome = match classify_handler_failure(end, false) {
            Some(found) if found.is_ambiguous => Err(failure(found.kind).ambiguous()),
            Some(found) => Err(failure(found.kind)),
            None if status == UNCONFIRMED_SUCCESS => Err(failure(ErrorKind::Misconfigured).with_topic("topic")),
            None => Ok(Receipt::confirmed()),
        };
        let pending = batch.pending.len();
        batch.record(&Sent { events: &events, topic: "topic", end, took }, outcome, sizes);

        let is_split = batch.pending.len() == pending;
        if ![429, 402].contains(&status) {
            assert_eq!(is_split, events.len() > 1 && [413, 422].contains(&status));
        }
        splits += usize::from(is_split);
    }

    let mut report = batch.into_report();
    assert_eq!(report.take_splits().len(), splits);
    report.into_outcomes(events.len())
}

fn failure(kind: ErrorKind) -> PublishError {
    PublishError::new(kind, "injected")
}

/// The relay regroups the unacknowledged events for each call. The endpoint applies a request in order, and stops at a
/// poison event or at random. It may refuse large requests, and one of its replicas ignores arrays. A call may end after
/// any request.
#[test]
fn simulated_endpoint_applies_events_in_order_and_only_poison_events_are_blamed() {
    for seed in 0..workload(40, 200, 200) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let settings = settings(rng.usize(200..5_000));
        let mut sizes = BatchSizes::new(rng.usize(1..40), TIMEOUT);
        let mut waiting: Vec<_> =
            (0..120).map(|id| event(id, rng.i64(0..6), if rng.u8(..10) == 0 { "rare" } else { "usual" })).collect();
        let poison = [rng.i64(0..60), rng.i64(60..120)];
        let (largest_accepted, too_large) = (rng.usize(1..20), [413, 503, 504][rng.usize(..3)]);
        let (mut applied, mut dead) = (BTreeMap::<String, Vec<i64>>::new(), Vec::new());

        for calls in 0.. {
            assert!(calls < 10_000, "seed {seed}: no progress");
            if waiting.is_empty() {
                break;
            }

            // Half of the endpoints always get the largest call, so that only the publisher can make a request smaller.
            let length = if seed % 2 == 0 { waiting.len() } else { rng.usize(1..=waiting.len()) };
            let events: Vec<_> = waiting.drain(..length).collect();
            let outcomes = call(&events, &settings, &mut sizes, rng.usize(1..5), |events| {
                let (length, status) = match rng.u8(..14) {
                    _ if events.len() > largest_accepted => (rng.usize(..=largest_accepted), too_large),
                    0 => (rng.usize(..=events.len()), 504),
                    1 => (0, 429),
                    2 => (0, 503),
                    3 => (0, UNCONFIRMED_SUCCESS),
                    _ => (events.len(), 204),
                };
                for event in &events[..length] {
                    if poison.contains(&event.id) {
                        return at_once(422);
                    }
                    let ids = applied.entry(event.aggregate_id.clone()).or_default();
                    if !ids.contains(&event.id) {
                        ids.push(event.id);
                    }
                }
                at_once(status)
            });

            let mut retried = Vec::new();
            for (event, outcome) in events.into_iter().zip(outcomes) {
                match outcome {
                    Ok(_) => assert!(applied[&event.aggregate_id].contains(&event.id), "seed {seed}"),
                    Err(error) if error.kind() == ErrorKind::Rejected => dead.push(event.id),
                    Err(_) => retried.push(event),
                }
            }
            waiting.splice(..0, retried);
        }

        dead.sort_unstable();
        assert_eq!(dead, poison, "seed {seed}");
        assert!(applied.values().all(|ids| ids.is_sorted()), "seed {seed}: {applied:?}");
        assert_eq!(applied.values().map(Vec::len).sum::<usize>(), 118, "seed {seed}");
    }
}

/// Delivers a backlog of one aggregate in batches of 100, and returns the length of each request. The endpoint gets
/// that length and the number of events that wait. No failure may blame an event.
fn drain(backlog: i64, mut endpoint: impl FnMut(usize, usize) -> Reply) -> Vec<usize> {
    let (settings, mut sizes) = (settings(1 << 20), BatchSizes::new(100, TIMEOUT));
    let mut waiting: Vec<_> = (0..backlog).map(|id| event(id, 1, "usual")).collect();

    let mut lengths = Vec::new();
    while !waiting.is_empty() {
        assert!(lengths.len() < 1_000, "no progress");
        let outcomes = call(&waiting[..waiting.len().min(100)], &settings, &mut sizes, 1, |events| {
            lengths.push(events.len());
            endpoint(events.len(), waiting.len())
        });

        assert!(
            outcomes
                .iter()
                .all(|outcome| !outcome.as_ref().is_err_and(|error| error.is_ambiguous() || may_blame_event(error)))
        );
        waiting.drain(..outcomes.iter().take_while(|outcome| outcome.is_ok()).count());
    }
    lengths
}

/// Answers with `status` if the request's events take longer than `limit`.
fn timing_out(events: usize, per_event: Duration, limit: Duration, status: u16) -> Reply {
    let took = per_event * u32::try_from(events).unwrap();
    if took < limit { Reply { status: 204, took } } else { Reply { status, took: limit } }
}

#[test]
fn slow_endpoint_gets_requests_that_fit_the_timeout_until_it_is_fast_again() {
    let lengths = drain(400, |events, waiting| {
        timing_out(events, Duration::from_millis(if waiting > 250 { 1_000 } else { 1 }), TIMEOUT, 504)
    });

    assert_eq!(lengths[..3], [100, 25, 6]);
    assert!(lengths[2..20].iter().all(|length| (6..=8).contains(length)), "{lengths:?}");
    assert!(lengths[20..].contains(&100), "{lengths:?}");
}

#[test]
fn endpoint_that_times_out_with_503_mostly_gets_requests_that_it_can_finish() {
    let lengths = drain(3_000, |events, _| timing_out(events, Duration::from_millis(30), Duration::from_secs(2), 503));

    assert_eq!(lengths[..5], [100, 100, 1, 100, 50]);
    let refused = lengths.iter().filter(|length| **length > 66).count();
    assert!(refused * 5 < lengths.len() && lengths.len() < 80, "{lengths:?}");
}

#[test]
fn backlog_drains_in_full_batches_after_an_outage_of_any_length() {
    for outage in [1, 2, 3, 10, 200] {
        let mut requests = 0;
        let lengths = drain(1_000, |_, _| {
            requests += 1;
            at_once(if requests <= outage { 503 } else { 204 })
        });

        let after_first_success = &lengths[outage + 1..lengths.len() - 1];
        assert!(after_first_success.iter().all(|length| *length == 100), "{outage}: {lengths:?}");
    }
}

/// The limit admits one request after every ninth wait.
#[test]
fn rate_limit_gets_full_batches_and_few_probes() {
    let (settings, mut sizes) = (settings(1 << 20), BatchSizes::new(100, TIMEOUT));
    let mut waiting: Vec<_> = (0..500).map(|id| event(id, id % 7, "usual")).collect();

    let (mut accepted, mut requests) = (Vec::new(), 0);
    for calls in 1..=50 {
        let mut has_token = calls % 10 == 0;
        let outcomes = call(&waiting[..100], &settings, &mut sizes, usize::MAX, |events| {
            requests += 1;
            if !std::mem::take(&mut has_token) {
                return at_once(429);
            }
            accepted.push(events.len());
            at_once(204)
        });
        waiting.drain(..outcomes.iter().filter(|outcome| outcome.is_ok()).count());
    }

    assert_eq!((accepted, requests), (vec![100; 5], 60));
}

/// The relay offers the events in the same order every time. Each aggregate has two.
#[test]
fn events_that_are_always_refused_hold_back_only_their_aggregates() {
    let single = (0..31).map(|aggregate| vec![aggregate]);
    let several = [(0..10).collect(), (0..31).step_by(2).collect()];

    for refused in single.chain(several) {
        for status in [503, 429, 402] {
            let (settings, mut sizes) = (settings(1 << 20), BatchSizes::new(100, TIMEOUT));
            let mut waiting: Vec<_> = (0..62).map(|id| event(id, id / 2, "usual")).collect();
            let is_refused = |event: &&Envelope| event.id % 2 == 0 && refused.contains(&(event.id / 2));

            let mut calls = 0;
            while waiting.len() > 2 * refused.len() {
                calls += 1;
                assert!(calls <= 50 * refused.len(), "{status} for {refused:?}: {} events wait", waiting.len());

                let outcomes = call(&waiting, &settings, &mut sizes, usize::MAX, |events| {
                    at_once(if events.iter().any(is_refused) { status } else { 204 })
                });
                assert!(!outcomes.iter().any(|outcome| outcome.as_ref().is_err_and(may_blame_event)));

                let mut outcomes = outcomes.iter();
                waiting.retain(|_| outcomes.next().unwrap().is_err());
            }
            assert!(waiting.iter().all(|event| refused.contains(&(event.id / 2))), "{status} for {refused:?}");
        }
    }
}

/// Successes of other events raise the shared limit again, so only the events' own limits can end the refusals.
#[test]
fn slow_events_get_small_requests_although_others_succeed_in_between() {
    let (settings, mut sizes) = (settings(1 << 20), BatchSizes::new(100, TIMEOUT));
    let slow: Vec<_> = (0..100).map(|id| event(id, 1, "usual")).collect();

    let mut lengths = Vec::new();
    while lengths.last() != Some(&1) {
        assert!(lengths.len() < 20, "{lengths:?}");
        call(&slow, &settings, &mut sizes, 1, |events| {
            lengths.push(events.len());
            at_once(503)
        });
        for id in 100..200 {
            call(&[event(id, 2, "usual")], &settings, &mut sizes, 1, |_| at_once(204));
        }
    }
    assert_eq!(lengths, [100, 100, 100, 50, 25, 13, 7, 4, 2, 1]);
}
