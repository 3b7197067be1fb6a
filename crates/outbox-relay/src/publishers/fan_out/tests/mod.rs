use std::panic::AssertUnwindSafe;

use futures_util::FutureExt as _;
use outbox_core::{CallMode, ErrorKind, EventId, NewEvent, Payload, RequestLimits};
use outbox_testkit::memory::{Hold, MemoryPublisher, Scripted};
use outbox_testkit::publisher_suite::ordered;

use super::progress::GENERATION_SIZE;
use super::*;
use crate::config::NAME_HEADER;

mod conformance;

const SECOND: Duration = Duration::from_secs(1);

fn pair(old: MemoryPublisher, new: MemoryPublisher) -> (FanOut, Arc<MemoryPublisher>, Arc<MemoryPublisher>) {
    let (old, new) = (Arc::new(old), Arc::new(new));
    let destinations: [(&str, Arc<dyn Publisher>); 2] =
        [("old", Arc::clone(&old) as _), ("new", Arc::clone(&new) as _)];
    (FanOut::new(destinations).unwrap(), old, new)
}

fn event(row: i64, aggregate: &str) -> Envelope {
    let event_id = EventId::from_uuid(uuid::Uuid::from_u64_pair(0, row.unsigned_abs()));
    Envelope::new(row, event_id, NewEvent::new("order", aggregate, "placed", Payload::raw_json("{}")))
}

fn scripted(action: Scripted) -> MemoryPublisher {
    MemoryPublisher::new().with_script(move |_, _| action.clone())
}

fn error(kind: ErrorKind) -> PublishError {
    PublishError::new(kind, "no")
}

async fn publish(fan_out: &FanOut, event: &Envelope) -> Outcome {
    fan_out.publish(std::slice::from_ref(event)).await.into_outcomes(1).remove(0)
}

/// Publishes an ordered batch. In the result, `+` is an acknowledgement, `>` a deferred event and `!` a failure.
async fn publish_in_order(fan_out: &FanOut, events: &[Envelope]) -> String {
    let symbol = |outcome: Outcome| match outcome {
        Ok(_) => '+',
        Err(error) if error.is_deferred() => '>',
        Err(_) => '!',
    };
    fan_out.publish(&ordered(events)).await.into_outcomes(events.len()).into_iter().map(symbol).collect()
}

#[test]
fn names_and_number_of_destinations_are_validated() {
    let problem = |names: &[&str]| {
        let destinations = names.iter().map(|name| (*name, Arc::new(MemoryPublisher::new()) as Arc<dyn Publisher>));
        FanOut::new(destinations).err().map(|error| error.to_string()).unwrap_or_default()
    };
    let names: Vec<&str> = "a b c d e f g h i j k l m n o p q".split(' ').collect();
    assert_eq!(problem(&names[..16]), "");
    assert_eq!(problem(&names), "destination: must have 1 to 16 entries, got 17");
    assert_eq!(problem(&[]), "destination: must have 1 to 16 entries, got 0");
    assert_eq!(problem(&["a", "a"]), "name: `a` is the name of an earlier destination");
    assert_eq!(problem(&["a\n"]), "name: must be 1 to 63 bytes without control characters, got 2 bytes");
}

#[test]
fn fan_out_is_found_behind_a_transform() {
    let by_tenant = MemoryPublisher::new().with_topic(|event| event.header("tenant").unwrap_or("none").to_owned());
    let (fan_out, ..) = pair(MemoryPublisher::new(), by_tenant);
    let transform = Transform::new(Arc::new(fan_out), |_, _, headers| {
        headers.insert("tenant".into(), "blue".into());
        Ok(())
    });

    assert_eq!(destination_stats(&transform)[1].name(), "new");
    assert_eq!(destination_topics(&transform, &event(1, "a")), ["old: order", "new: blue"]);
}

#[test]
fn small_batches_are_used_only_if_every_destination_takes_them() {
    let single = CallMode::Requests(RequestLimits::new(4));
    let small = CallMode::Requests(RequestLimits::new(4).with_aggregates_per_request(10));
    let with = |calls: CallMode| MemoryPublisher::new().with_capabilities(Capabilities::CAUTIOUS.with_calls(calls));

    for (other, expected) in [(small, small), (single, single), (CallMode::LongBatches, CallMode::Batches)] {
        let (fan_out, ..) = pair(with(small), with(other));
        assert_eq!(fan_out.capabilities().calls, expected);
    }
}

#[test]
fn capabilities_are_the_conservative_combination() {
    let cautious = Capabilities::CAUTIOUS;
    let old = cautious
        .keeping_order_in_batch()
        .deduplicating()
        .with_max_event_bytes(9)
        .with_calls(CallMode::Requests(RequestLimits::new(4)));
    let new = cautious.with_calls(CallMode::PipelinedBatches).deduplicating().with_max_event_bytes(5);
    let (fan_out, ..) =
        pair(MemoryPublisher::new().with_capabilities(old), MemoryPublisher::new().with_capabilities(new));
    assert_eq!(
        fan_out.capabilities(),
        cautious.deduplicating().with_max_event_bytes(5).with_calls(CallMode::Requests(RequestLimits::new(4)))
    );
    assert!(!fan_out.accepts_ordered_batches(&event(1, "a")));
    assert_eq!(fan_out.describe(), "fan-out to old (MemoryPublisher), new (MemoryPublisher)");
}

#[tokio::test(start_paused = true)]
async fn destinations_are_called_concurrently() {
    let slow = || MemoryPublisher::new().with_latency(SECOND);
    let (fan_out, ..) = pair(slow(), slow());
    let started = tokio::time::Instant::now();
    publish(&fan_out, &event(1, "a")).await.unwrap();
    assert!(started.elapsed() < 2 * SECOND);
}

#[tokio::test]
async fn retry_goes_only_to_destinations_that_have_not_acknowledged() {
    let (fan_out, old, new) = pair(MemoryPublisher::new(), MemoryPublisher::new());
    new.set_down();
    for _ in 0..3 {
        let error = publish(&fan_out, &event(1, "a")).await.unwrap_err();
        assert_eq!(error.to_string(), "unavailable: destination `new`: the destination is down");
    }
    assert_eq!(fan_out.check().await.unwrap_err().report(), "destination `new`: the destination is down");
    new.set_up();
    let outcomes = fan_out.publish(&[event(2, "b"), event(1, "a")]).await.into_outcomes(2);
    assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
    assert_eq!((old.delivered_ids(), new.delivered_ids()), (vec![1, 2], vec![2, 1]));
    assert_eq!(fan_out.progress.count(), 0);
}

#[tokio::test(start_paused = true)]
async fn acknowledgement_survives_cancellation() {
    let hold = Hold::new();
    let (fan_out, old, new) = pair(scripted(Scripted::hold(&hold, Scripted::Confirm)), MemoryPublisher::new());
    assert!(tokio::time::timeout(SECOND, publish(&fan_out, &event(1, "a"))).await.is_err());
    hold.release();
    publish(&fan_out, &event(1, "a")).await.unwrap();
    assert_eq!((old.delivered_ids(), new.delivered_ids()), (vec![1], vec![1]));
}

#[tokio::test(start_paused = true)]
async fn destination_that_hangs_is_named_before_the_relay_times_out() {
    let (fan_out, ..) = pair(MemoryPublisher::new(), scripted(Scripted::hold(&Hold::new(), Scripted::Confirm)));
    let fan_out = fan_out.with_publish_timeout(SECOND);
    let error = tokio::time::timeout(SECOND, publish(&fan_out, &event(1, "a"))).await.unwrap().unwrap_err();
    assert_eq!(error.to_string(), "unconfirmed: destination `new`: no acknowledgement within publish_timeout");
    let up: Vec<_> = destination_stats(&fan_out).iter().map(|stats| stats.is_up()).collect();
    assert_eq!(up, [Some(true), Some(false)]);
}

#[tokio::test]
async fn redriven_event_and_equal_row_of_another_outbox_are_not_skipped() {
    let (fan_out, old, _) = pair(MemoryPublisher::new(), scripted(Scripted::fail(ErrorKind::Rejected)));
    let mut events = [event(1, "a"), event(1, "a"), event(1, "a"), event(2, "a")];
    events[1].id = 7;
    events[2].headers.insert(NAME_HEADER.to_owned(), "tenant".to_owned());
    events[3].id = 1;
    for event in events.iter().chain(&events) {
        publish(&fan_out, event).await.unwrap_err();
    }
    assert_eq!(old.delivered_ids(), [1, 7, 1, 1]);
}

#[test]
fn memory_is_bounded_and_keeps_events_that_are_being_retried() {
    let (progress, receipt) = (Progress::default(), Receipt::confirmed());
    let is_remembered = |row: i64| progress.recall(&[event(row, "a")])[0].contains(0);
    for row in (0..).take(2 * GENERATION_SIZE + 10) {
        progress.remember(0, std::iter::once((&event(row, "a"), &receipt)));
        assert!(row % 1_000 != 0 || is_remembered(0));
    }
    assert!(progress.count() <= 2 * GENERATION_SIZE);
    assert!(is_remembered(0) && !is_remembered(1));
}

#[test]
fn error_that_blames_the_event_least_takes_precedence() {
    let ranked = [
        error(ErrorKind::Unavailable),
        error(ErrorKind::Misconfigured),
        error(ErrorKind::Throttled).with_topic("order"),
        error(ErrorKind::Unconfirmed),
        PublishError::deferred(),
        error(ErrorKind::Failed).ambiguous(),
        error(ErrorKind::Failed),
        error(ErrorKind::Rejected),
        PublishError::dead_letter("unwanted"),
    ];
    let class = |error: &PublishError| {
        (error.kind(), error.topic().is_some(), error.is_ambiguous(), error.is_deferred(), error.is_dead_letter())
    };
    for (index, safer) in ranked.iter().enumerate() {
        for other in &ranked[index..] {
            for errors in [vec![safer.clone(), other.clone()], vec![other.clone(), safer.clone()]] {
                assert_eq!(class(&combine::errors(errors).unwrap()), class(safer));
            }
        }
    }
}

#[tokio::test]
async fn error_names_every_failing_destination_and_the_combined_topic() {
    let missing = Scripted::Fail(error(ErrorKind::Misconfigured).with_topic("events"));
    let new = scripted(missing).with_topic(|_| "events".to_owned());
    let (fan_out, ..) = pair(scripted(Scripted::Fail(error(ErrorKind::Rejected))), new);
    let error = publish(&fan_out, &event(1, "a")).await.unwrap_err();
    assert_eq!(error.to_string(), "misconfigured: destination `new`: no; destination `old`: no");
    assert_eq!(error.topic(), Some("old: order, new: events"));
    assert_eq!(fan_out.topic(&event(1, "a")), "old: order, new: events");
}

#[tokio::test]
async fn receipt_is_a_duplicate_only_if_all_destinations_say_so() {
    let (fan_out, old, new) = pair(MemoryPublisher::new(), scripted(Scripted::ConfirmDuplicate));
    new.set_down();
    publish(&fan_out, &event(1, "a")).await.unwrap_err();
    new.set_up();
    assert_eq!(publish(&fan_out, &event(1, "a")).await.unwrap(), Receipt::confirmed());
    old.set_script(|_, _| Scripted::ConfirmDuplicate);
    assert_eq!(publish(&fan_out, &event(1, "a")).await.unwrap(), Receipt::duplicate());
}

#[tokio::test]
async fn ordered_batch_acknowledges_the_prefix_that_all_destinations_stored() {
    let old = MemoryPublisher::new().with_capabilities(Capabilities::CAUTIOUS.keeping_order_in_batch());
    let (fan_out, old, new) = pair(old, MemoryPublisher::new().with_ordered_batches(2));
    let events: Vec<_> = (1..=4).map(|row| event(row, "a")).collect();
    assert!(fan_out.accepts_ordered_batches(&events[0]));
    assert_eq!(publish_in_order(&fan_out, &events).await, "++>>");
    assert_eq!(publish_in_order(&fan_out, &events[2..]).await, "++");
    assert_eq!((old.delivered_ids(), new.delivered_ids()), (vec![1, 2, 3, 4], vec![1, 2, 3, 4]));
}

#[tokio::test]
async fn ordered_batch_acknowledges_nothing_behind_a_failure() {
    let ordered = || MemoryPublisher::new().with_ordered_batches(9);
    let (fan_out, old, new) = pair(ordered(), ordered());
    let events = [event(1, "a"), event(2, "a")];
    new.set_down();
    assert_eq!(publish_in_order(&fan_out, &events).await, "!>");
    fan_out.progress.forget(events.iter().take(1));
    new.set_up();
    old.set_down();
    assert_eq!(publish_in_order(&fan_out, &events).await, "!>");
    old.set_up();
    assert_eq!(publish_in_order(&fan_out, &events).await, "++");
    assert_eq!((old.delivered_ids(), new.delivered_ids()), (vec![1, 2, 1], vec![1, 2]));
}

#[tokio::test(start_paused = true)]
async fn panic_does_not_lose_the_acknowledgements_of_other_destinations() {
    let (fan_out, _, new) = pair(scripted(Scripted::Panic), MemoryPublisher::new().with_latency(SECOND));
    let events = [event(1, "a"), event(2, "b")];
    assert!(AssertUnwindSafe(fan_out.publish(&events)).catch_unwind().await.is_err());
    let error = publish(&fan_out, &events[0]).await.unwrap_err();
    assert_eq!(error.to_string(), "failed: destination `old`: the publisher panicked: as the test says");
    assert_eq!(new.delivered_ids(), [1, 2]);
}

#[test]
fn drop_at_one_destination_is_reported() {
    let mut acks = progress::Acks::default();
    acks.insert(0, &Receipt::dropped());
    acks.insert(1, &Receipt::confirmed());
    assert_eq!(acks.receipt(), Receipt::dropped());
}
