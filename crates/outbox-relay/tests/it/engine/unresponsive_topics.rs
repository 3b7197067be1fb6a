//! Topics that never acknowledge events while the rest of the destination works.

use std::borrow::Cow;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher};
use outbox_fixtures::tier::workload;
use outbox_testkit::memory::{MemoryPublisher, MemoryStore, Scripted};
use tokio::time::Instant;

use crate::engine::fixture::{
    MILLI, SECOND, assert_no_retries_or_dead_letters, assert_once_in_order, config, elapse, insert, run, settled,
};

/// One of several queues sends no acknowledgements, while the broker otherwise responds.
#[tokio::test(start_paused = true)]
async fn unresponsive_topic_does_not_delay_other_topics_and_its_events_use_no_attempts() {
    let (store, recovered) = (MemoryStore::new(), Arc::new(AtomicBool::new(false)));
    let works = Arc::clone(&recovered);
    let silent = || Scripted::Fail(PublishError::new(ErrorKind::Unconfirmed, "no confirm").with_topic("silent"));
    let publisher = MemoryPublisher::new().with_topic(|event| event.aggregate_id.clone());
    let publisher = Arc::new(publisher.with_script(move |event, _| match &*event.aggregate_id {
        "silent" if !works.load(Relaxed) => silent(),
        _ => Scripted::Confirm,
    }));
    insert(&store, ["silent"; 3]);
    let running = run(config(), &store, &publisher);
    let rounds = workload(4, 8, 100);
    for n in 0..rounds {
        insert(&store, [n]);
        elapse(20 * SECOND).await;
        assert_eq!(store.view(|view| view.pending()), 3, "the other topic's event is delivered");
    }
    assert_no_retries_or_dead_letters(&store);
    assert_eq!(running.health.counters().outages, 0);
    recovered.store(true, Relaxed);
    settled(&store).await;
    publisher
        .view(|view| assert_eq!((view.delivered().len(), view.copies(), view.inversions()), (rounds + 3, 0, vec![])));
    running.stop().await;
}

/// The publisher's acknowledgement timeout.
const ACK_TIMEOUT: Duration = Duration::from_secs(12);

/// A publisher with one topic per aggregate. A call that includes an unresponsive topic delivers its other events at
/// once, but returns only after the acknowledgement timeout.
#[derive(Debug)]
struct PartlyUnresponsive {
    inner: MemoryPublisher,
    /// Whether topics that start with `a` are unresponsive.
    is_a_silent: AtomicBool,
    /// Whether topics that start with `b` are unresponsive.
    is_b_silent: AtomicBool,
}

impl PartlyUnresponsive {
    fn new(inner: MemoryPublisher) -> Self {
        let inner = inner.with_topic(|event| event.aggregate_id.clone()).with_latency(MILLI);
        Self { inner, is_a_silent: AtomicBool::new(true), is_b_silent: AtomicBool::new(true) }
    }

    fn is_silent(&self, event: &Envelope) -> bool {
        match event.aggregate_id.as_bytes().first() {
            Some(b'a') => self.is_a_silent.load(Relaxed),
            Some(b'b') => self.is_b_silent.load(Relaxed),
            _ => false,
        }
    }
}

#[async_trait]
impl Publisher for PartlyUnresponsive {
    fn capabilities(&self) -> Capabilities {
        self.inner.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.inner.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let (silent, responsive): (Vec<usize>, Vec<usize>) =
            (0..events.len()).partition(|index| self.is_silent(&events[*index]));
        let sent: Vec<Envelope> = responsive.iter().map(|index| events[*index].clone()).collect();
        let outcomes = self.inner.publish(&sent).await.into_outcomes(sent.len());
        let mut report = PublishReport::unfilled(events.len());
        for (index, outcome) in responsive.into_iter().zip(outcomes) {
            report.set(index, outcome);
        }
        if !silent.is_empty() {
            elapse(ACK_TIMEOUT).await;
        }
        for index in silent {
            let error = PublishError::new(ErrorKind::Unconfirmed, "no confirm").with_topic(&events[index].aggregate_id);
            report.set(index, Err(error));
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.inner.check().await
    }

    async fn close(&self) {
        self.inner.close().await;
    }
}

#[tokio::test(start_paused = true)]
async fn recovered_topics_do_not_wait_for_unresponsive_ones() {
    let store = MemoryStore::new();
    let publisher = Arc::new(PartlyUnresponsive::new(MemoryPublisher::new()));
    insert(&store, (0..400).map(|n| format!("{}{n}", if n % 2 == 0 { 'a' } else { 'b' })));
    let running = run(config(), &store, &publisher);
    elapse(100 * SECOND).await;
    publisher.is_a_silent.store(false, Relaxed);
    let recovered = Instant::now();
    store.wait_until(|view| view.pending() == 200).await;
    assert!(recovered.elapsed() < 60 * SECOND, "took {:?}", recovered.elapsed());
    publisher.is_b_silent.store(false, Relaxed);
    settled(&store).await;
    assert_once_in_order(&store, &publisher.inner, 400);
    running.stop().await;
}

#[tokio::test(start_paused = true)]
async fn isolated_event_is_not_starved_by_unresponsive_topics() {
    let store = MemoryStore::new();
    let inner = MemoryPublisher::new().with_script(|event, nth| match &*event.aggregate_id {
        "unlucky" if nth <= 2 => Scripted::fail(ErrorKind::Unconfirmed),
        _ => Scripted::Confirm,
    });
    let publisher = Arc::new(PartlyUnresponsive::new(inner));
    let running = run(config(), &store, &publisher);
    for n in 0..40 {
        insert(&store, [format!("a{n}")]);
        elapse(700 * MILLI).await;
    }
    insert(&store, ["unlucky"]);
    let (begun, mut others) = (Instant::now(), 0);
    while publisher.inner.view(|view| view.delivered().iter().all(|event| event.aggregate_id != "unlucky")) {
        let more = workload(10, 100, 100);
        insert(&store, others..others + more);
        others += more;
        elapse(100 * MILLI).await;
        assert!(begun.elapsed() < 60 * SECOND, "the isolated event is still waiting after {others} other events");
    }
    publisher.is_a_silent.store(false, Relaxed);
    settled(&store).await;
    assert_once_in_order(&store, &publisher.inner, 41 + others);
    running.stop().await;
}
