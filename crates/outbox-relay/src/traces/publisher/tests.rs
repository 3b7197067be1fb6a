//! Checks that the traced publisher records spans without changing outcomes.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use opentelemetry_sdk::error::{OTelSdkError, OTelSdkResult};
use opentelemetry_sdk::trace::SpanExporter;
use outbox_core::{EventId, NewEvent, Payload, Receipt};
use outbox_testkit::memory::{MemoryPublisher, Scripted};
use parking_lot::Mutex;
use uuid::Uuid;

use super::*;
use crate::publishers::traced::Traced;

const SAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const UNSAMPLED: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-00";

fn event(id: i64, traceparent: Option<&str>) -> Envelope {
    Envelope::new(
        id,
        EventId::from_uuid(Uuid::now_v7()),
        NewEvent::new("order", id.to_string(), "placed", Payload::raw_json("{}")),
    )
    .with_headers(traceparent.map(|value| ("Traceparent".to_owned(), value.to_owned())).into_iter().collect())
}

/// Keeps the spans, and then accepts or rejects them.
#[derive(Debug, Clone, Default)]
struct MockExporter {
    spans: Arc<Mutex<Vec<SpanData>>>,
    is_rejecting: bool,
}

impl SpanExporter for MockExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        self.spans.lock().extend(batch);
        if self.is_rejecting { Err(OTelSdkError::InternalFailure("rejected".to_owned())) } else { Ok(()) }
    }
}

struct Export {
    queue: Arc<SpanQueue>,
    exporter: MockExporter,
    lost: Arc<AtomicU64>,
}

impl Export {
    fn to(exporter: MockExporter) -> Self {
        let lost = Arc::default();
        Self { queue: Arc::new(SpanQueue::new(exporter.clone(), Arc::clone(&lost))), exporter, lost }
    }

    fn watch(&self, inner: MemoryPublisher) -> Traced<Recorder> {
        let watched = SharedAttributes { route: "orders".into(), system: "memory" };
        Traced { inner: Arc::new(inner), tracer: Recorder { watched, spans: Arc::clone(&self.queue) } }
    }

    /// Flushes the queue, and returns each span's event ID and error kind.
    async fn finish(&self) -> Vec<(String, Option<String>)> {
        let queue = Arc::clone(&self.queue);
        tokio::task::spawn_blocking(move || queue.finish(Duration::from_secs(300))).await.unwrap();

        let spans = self.exporter.spans.lock();
        let describe = |span| (attribute(span, "messaging.message.id").unwrap(), attribute(span, "error.type"));
        spans.iter().map(describe).collect()
    }
}

fn attribute(span: &SpanData, key: &str) -> Option<String> {
    span.attributes.iter().find(|attribute| attribute.key.as_str() == key).map(|attribute| attribute.value.to_string())
}

fn span_of(event: &Envelope, error: Option<ErrorKind>) -> (String, Option<String>) {
    (event.event_id.to_string(), error.map(|kind| kind.as_str().to_owned()))
}

#[tokio::test]
async fn each_traced_event_gets_a_span_with_its_outcome() {
    let export = Export::to(MockExporter::default());
    let publisher = export.watch(MemoryPublisher::new().with_script(|event, _| match event.id {
        2 => Scripted::fail(ErrorKind::Rejected),
        4 => Scripted::Forget,
        _ => Scripted::Confirm,
    }));
    let events = [
        event(1, Some(SAMPLED)),
        event(2, Some(SAMPLED)),
        event(3, None),
        event(4, Some(SAMPLED)),
        event(5, Some(UNSAMPLED)),
        event(6, Some("nonsense")),
    ];
    let outcomes = publisher.publish(&events).await.into_outcomes(6);
    let kinds: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().map_err(PublishError::kind)).collect();
    let (confirmed, unconfirmed) = (Ok(&Receipt::confirmed()), Err(ErrorKind::Unconfirmed));
    assert_eq!(kinds, [confirmed, Err(ErrorKind::Rejected), confirmed, unconfirmed, confirmed, confirmed]);
    assert_eq!(publisher.publish(&events[4..]).await.into_outcomes(2).len(), 2);
    let expected = [(0, None), (1, Some(ErrorKind::Rejected)), (3, Some(ErrorKind::Unconfirmed))];
    assert_eq!(export.finish().await, expected.map(|(index, error)| span_of(&events[index], error)));
    assert_eq!(export.lost.load(Relaxed), 0);
}

#[tokio::test]
async fn spans_are_recorded_as_unconfirmed_when_the_publisher_panics() {
    let export = Export::to(MockExporter::default());
    let publisher = export.watch(MemoryPublisher::new().with_script(|_, _| Scripted::Panic));
    let events = [event(1, Some(SAMPLED))];
    let expected = [span_of(&events[0], Some(ErrorKind::Unconfirmed))];
    let panicked = tokio::spawn(async move { publisher.publish(&events).await }).await;
    assert!(panicked.is_err());
    assert_eq!(export.finish().await, expected);
}

#[tokio::test]
async fn full_queue_drops_and_counts_spans_without_blocking() {
    let export = Export::to(MockExporter::default());
    let publisher = export.watch(MemoryPublisher::new());
    let events: Vec<_> = (0..10_000).map(|id| event(id, Some(SAMPLED))).collect();

    // The runtime has one thread, so no export can end while the call queues its spans.
    let outcomes = publisher.publish(&events).await.into_outcomes(events.len());
    assert!(outcomes.iter().all(Result::is_ok));
    let exported = export.finish().await.len() as u64;
    assert!((8192..=8192 + 512).contains(&exported), "{exported} is not the queue plus at most one batch");
    assert_eq!(export.lost.load(Relaxed), 10_000 - exported);

    assert!(publisher.publish(&events[..1]).await.into_outcomes(1)[0].is_ok());
}

#[tokio::test]
async fn spans_of_a_rejected_batch_are_counted_as_lost() {
    let export = Export::to(MockExporter { is_rejecting: true, ..MockExporter::default() });
    let events = [event(1, Some(SAMPLED)), event(2, Some(SAMPLED))];
    assert_eq!(export.watch(MemoryPublisher::new()).publish(&events).await.into_outcomes(2).len(), 2);
    assert_eq!(export.finish().await.len(), 2);
    assert_eq!(export.lost.load(Relaxed), 2);
}
