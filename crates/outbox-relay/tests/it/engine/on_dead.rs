//! Whether a rejected event is blocked or dead-lettered.

use std::sync::Arc;

use outbox_core::{ErrorKind, PublishError};
use outbox_relay::{OnDead, Ordering, RouteConfig};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};

use crate::engine::fixture::{SECOND, config, elapse, insert, run};

#[derive(Debug, PartialEq, Eq)]
struct End {
    is_blocked: bool,
    dead_letters: usize,
    delivered: Vec<i64>,
}

fn blocked(delivered: &[i64]) -> End {
    End { is_blocked: true, dead_letters: 0, delivered: delivered.to_vec() }
}

fn dead_lettered() -> End {
    End { is_blocked: false, dead_letters: 1, delivered: vec![1, 3] }
}

fn rejected() -> PublishError {
    PublishError::new(ErrorKind::Rejected, "too large")
}

/// Publishes three events of one aggregate, of which the second fails with `error`.
async fn fail_second_of_three(config: RouteConfig, error: PublishError) -> End {
    let store = MemoryStore::new();
    let script = move |event: &outbox_core::Envelope, _| match event.id {
        2 => Scripted::Fail(error.clone()),
        _ => Scripted::Confirm,
    };
    let publisher = Arc::new(MemoryPublisher::new().with_script(script));
    insert(&store, ["a", "a", "a"]);

    let running = run(config, &store, &publisher);
    elapse(10 * SECOND).await;
    running.stop().await;

    let mut delivered = publisher.delivered_ids();
    delivered.sort_unstable();
    store.view(|view| End {
        is_blocked: view.retry(2).is_some_and(|row| row.blocked),
        dead_letters: view.dead_letters().len(),
        delivered,
    })
}

#[tokio::test(start_paused = true)]
async fn by_default_a_rejected_event_is_blocked_only_where_there_is_an_order() {
    assert_eq!(fail_second_of_three(config(), rejected()).await, blocked(&[1]));
    assert_eq!(fail_second_of_three(config().with_ordering(Ordering::None), rejected()).await, dead_lettered());
}

#[tokio::test(start_paused = true)]
async fn explicit_on_dead_wins_whenever_the_ordering_is_set() {
    let continuing = config().with_on_dead(OnDead::Continue).with_ordering(Ordering::Aggregate);
    assert_eq!(fail_second_of_three(continuing, rejected()).await, dead_lettered());

    for blocking in [
        config().with_on_dead(OnDead::Block).with_ordering(Ordering::None),
        config().with_ordering(Ordering::None).with_on_dead(OnDead::Block),
    ] {
        assert_eq!(fail_second_of_three(blocking, rejected()).await, blocked(&[1, 3]));
    }
}

#[tokio::test(start_paused = true)]
async fn publisher_gets_the_dead_letter_it_asks_for_unless_block_is_explicit() {
    let error = PublishError::dead_letter("unroutable");
    assert_eq!(fail_second_of_three(config(), error.clone()).await, dead_lettered());
    assert_eq!(fail_second_of_three(config().with_on_dead(OnDead::Block), error).await, blocked(&[1]));
}
