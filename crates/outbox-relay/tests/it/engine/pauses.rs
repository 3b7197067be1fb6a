//! Routes that an operator pauses.

use std::sync::Arc;

use outbox_testkit::memory::{MemoryPublisher, MemoryStore};

use crate::engine::fixture::{ROUTE, SECOND, config, elapse, insert, run, settled};

#[tokio::test(start_paused = true)]
async fn event_deleted_during_a_pause_is_not_published() {
    let (store, publisher) = (MemoryStore::new(), Arc::new(MemoryPublisher::new()));
    let running = run(config(), &store, &publisher);
    store.set_paused(ROUTE, true);
    running.status(|status| status.paused).await;
    let events = insert(&store, ["erased", "kept", "erased"]);
    elapse(30 * SECOND).await;
    assert!(store.delete_event(events[0].id) && store.delete_event(events[2].id));
    store.set_paused(ROUTE, false);
    settled(&store).await;
    assert_eq!(publisher.delivered_ids(), [events[1].id]);
    running.stop().await;
}
