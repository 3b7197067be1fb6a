//! A route that fans out to two destinations.

use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError, Publisher};
use outbox_fixtures::tier::workload;
use outbox_relay::metrics::{Outside, render};
use outbox_relay::{DestinationState, FanOut, Relay, RouteStatus};
use outbox_testkit::memory::{Hold, MemoryPublisher, MemoryStore, Scripted};

use crate::engine::fixture::{
    ROUTE, SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, dead_lettering, elapse, insert,
    run, settled,
};

fn pair(old: MemoryPublisher, new: MemoryPublisher) -> (Arc<FanOut>, Arc<MemoryPublisher>, Arc<MemoryPublisher>) {
    let (old, new) = (Arc::new(old), Arc::new(new));
    let destinations: [(&str, Arc<dyn Publisher>); 2] =
        [("old", Arc::clone(&old) as _), ("new", Arc::clone(&new) as _)];
    let fan_out = FanOut::new(destinations).expect("the names are valid");
    (Arc::new(fan_out.with_publish_timeout(config().publish_timeout)), old, new)
}

fn names_new(status: &RouteStatus) -> bool {
    matches!(
        &status.destination,
        DestinationState::Paused(reason) | DestinationState::TopicsPaused(_, reason) if reason.contains("destination `new`")
    )
}

#[tokio::test(start_paused = true)]
async fn failing_destination_holds_the_route_without_duplicates_or_attempts() {
    let missing = PublishError::new(ErrorKind::Misconfigured, "no such topic").with_topic("order");
    let hang = Scripted::hold(&Hold::new(), Scripted::Confirm);
    for fault in [Scripted::fail(ErrorKind::Unavailable), Scripted::Fail(missing), hang] {
        let store = MemoryStore::new();
        let ordered = || MemoryPublisher::new().with_ordered_batches(3);
        let (fan_out, old, new) = pair(ordered(), ordered().with_script(move |_, _| fault.clone()));
        insert(&store, (0..50).map(|number| number % 5));
        let running = run(config(), &store, &fan_out);
        running.status(names_new).await;
        elapse(workload(35, 65, 120) * SECOND).await;
        new.set_script(|_, _| Scripted::Confirm);
        settled(&store).await;
        assert_once_in_order(&store, &old, 50);
        assert_once_in_order(&store, &new, 50);
        running.stop().await;
    }
}

#[tokio::test(start_paused = true)]
async fn rejected_event_is_dead_lettered_only_after_the_other_destination_has_it() {
    let store = MemoryStore::new();
    let failing = |kind: ErrorKind| MemoryPublisher::new().with_script(move |_, _| Scripted::fail(kind));
    let (fan_out, _, new) = pair(failing(ErrorKind::Rejected), failing(ErrorKind::Unavailable));
    insert(&store, [1]);
    let running = run(dead_lettering(), &store, &fan_out);
    elapse(60 * SECOND).await;
    assert_no_retries_or_dead_letters(&store);
    new.set_script(|_, _| Scripted::Confirm);
    store.wait_until(|view| view.dead_letters().len() == 1).await;
    assert_eq!(new.delivered().len(), 1);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn metrics_name_each_destination() {
    let (fan_out, _, new) = pair(MemoryPublisher::new(), MemoryPublisher::new());
    let relay = Relay::builder(Arc::new(MemoryStore::new())).publish(config(), Arc::clone(&fan_out)).build().unwrap();
    new.set_down();
    let event = outbox_core::Envelope::new(1, uuid::Uuid::nil().into(), crate::engine::fixture::event(1));
    assert_eq!(fan_out.publish(&[event]).await.len(), 1);
    let scrape = render(&relay.health(), &Outside::default());
    for (family, rest) in [
        ("acknowledged_total", r#""old"} 1"#),
        ("acknowledged_total", r#""new"} 0"#),
        ("errors_total", r#""new",kind="unavailable"} 1"#),
        ("up", r#""old"} 1"#),
        ("up", r#""new"} 0"#),
    ] {
        let sample = format!("outbox_destination_{family}{{route=\"{ROUTE}\",destination={rest}");
        assert!(scrape.lines().any(|line| line == sample), "{sample} is not in\n{scrape}");
    }
}

#[tokio::test(start_paused = true)]
async fn ambiguous_failure_is_judged_by_the_topic_of_the_destination_that_failed() {
    for (shares_url, dead_letters) in [(true, 1), (false, 0)] {
        let store = MemoryStore::new();
        let per_aggregate = || MemoryPublisher::new().with_topic(|event| event.aggregate_id.clone());
        let shared = MemoryPublisher::new();
        let (webhook, other) = if shares_url { (shared, per_aggregate()) } else { (per_aggregate(), shared) };
        let webhook = webhook.with_script(|event, _| match &*event.aggregate_id {
            "poison" => Scripted::Fail(PublishError::new(ErrorKind::Failed, "422").ambiguous()),
            _ => Scripted::Confirm,
        });
        insert(&store, ["poison"]);
        let running = run(dead_lettering().with_max_attempts(2), &store, &pair(other, webhook).0);
        for aggregate in 0..60 {
            insert(&store, [aggregate]);
            elapse(SECOND).await;
        }
        assert_eq!(store.view(|view| view.dead_letters().len()), dead_letters);
        running.stop().await;
    }
}
