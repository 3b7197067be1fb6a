//! Event outcomes for handlers that succeed, fail, panic or hang, with paused time.

use outbox_core::{EventId, NewEvent, Payload, rfc3339_micros};
use outbox_testkit::publisher_suite::{Arrived, Fault, PublisherHarness};
use parking_lot::Mutex;
use uuid::Uuid;

use super::*;

fn events(types: &[&str]) -> Vec<Envelope> {
    let event = |event_type: &&str| {
        Envelope::new(
            1,
            EventId::from_uuid(Uuid::now_v7()),
            NewEvent::new("order", "1", *event_type, Payload::raw_json("{}")),
        )
    };
    types.iter().map(event).collect()
}

async fn published(publisher: &HandlerPublisher, types: &[&str]) -> Vec<Outcome> {
    publisher.publish(&events(types)).await.into_outcomes(types.len())
}

fn kinds(outcomes: &[Outcome]) -> Vec<&'static str> {
    outcomes.iter().map(|outcome| outcome.as_ref().map_or_else(|error| error.kind().as_str(), |_| "ok")).collect()
}

/// A handler whose behaviour depends on the event type. For one type, it panics before returning a future.
fn scripted_handler(event: Envelope) -> HandlerFuture {
    assert_ne!(event.event_type, "panics at once");
    Box::pin(async move {
        match event.event_type.as_str() {
            "fails" => Err(std::io::Error::other("no paper"))?,
            "away" => Err(PublishError::new(ErrorKind::Unavailable, "the database is away"))?,
            "panics" => panic!("no ink"),
            "hangs" => std::future::pending().await,
            _ => Ok(()),
        }
    })
}

#[tokio::test(start_paused = true)]
async fn each_event_gets_the_outcome_of_its_handler_call() {
    let publisher = HandlerPublisher::new(scripted_handler);
    let outcomes = published(&publisher, &["fine", "fails", "away", "panics", "panics at once", "hangs", "fine"]).await;
    assert_eq!(kinds(&outcomes), ["ok", "failed", "unavailable", "failed", "failed", "unconfirmed", "ok"]);
    let messages: Vec<String> =
        outcomes.iter().filter_map(|outcome| Some(outcome.as_ref().err()?.full_report())).collect();
    assert_eq!(messages[0], "the handler failed: no paper");
    assert_eq!(messages[2], "the handler panicked: no ink");
    assert_eq!(messages[4], "the handler did not return within 10s");
}

#[tokio::test(start_paused = true)]
async fn events_waiting_too_long_for_a_slow_handler_are_reported_as_throttled() {
    let slow = HandlerPublisher::new(async |_| {
        tokio::time::timeout(Duration::from_secs(4), std::future::pending::<()>()).await.unwrap_err();
        Ok(())
    });
    let slow = slow.with_concurrency(1);
    let begun = Instant::now();
    assert_eq!(kinds(&published(&slow, &["fine"; 5]).await), ["ok", "ok", "ok", "throttled", "throttled"]);
    assert_eq!(begun.elapsed(), Duration::from_secs(12));
}

/// Runs the conformance suite on a handler that records its events. There is no transport to inject faults into.
#[derive(Default)]
struct RecordingHarness(Arc<Mutex<Vec<Arrived>>>);

#[async_trait]
impl PublisherHarness for RecordingHarness {
    fn claims(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        let recorded = Arc::clone(&self.0);
        Arc::new(HandlerPublisher::new(move |event| {
            recorded.lock().push(arrived(event));
            std::future::ready(Ok(()))
        }))
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        self.publisher().await
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        None
    }

    async fn arrived(&self, _count: usize) -> Vec<Arrived> {
        self.0.lock().clone()
    }

    async fn set_fault(&self, _fault: Fault) -> bool {
        false
    }

    fn secrets(&self) -> Vec<String> {
        Vec::new()
    }
}

/// Converts envelope fields to the system headers that the suite expects.
fn arrived(event: Envelope) -> Arrived {
    let system = [
        ("event-id", event.event_id.to_string()),
        ("created-at", rfc3339_micros(event.created_at)),
        ("content-type", event.payload.content_type().to_owned()),
        ("event-type", event.event_type),
        ("aggregate-type", event.aggregate_type),
        ("aggregate-id", event.aggregate_id),
    ];
    Arrived::from_fields(system, event.headers, event.payload.data().clone())
}

fn setup() -> std::future::Ready<Option<RecordingHarness>> {
    std::future::ready(Some(RecordingHarness::default()))
}

mod handler {
    outbox_testkit::publisher_suite!(super::setup);
}

#[test]
fn wrapped_publish_error_keeps_its_kind_and_topic() {
    #[derive(Debug, thiserror::Error)]
    enum Wrapper {
        #[error(transparent)]
        Transparent(PublishError),
        #[error("billing failed")]
        Source(#[source] PublishError),
        #[error("billing failed: {0}")]
        Quoted(PublishError),
        #[error(transparent)]
        Other(anyhow::Error),
    }
    let down = || PublishError::new(ErrorKind::Throttled, "the tax service is busy").with_topic("tax");
    let wrapped: [HandlerError; 5] = [
        anyhow::Error::new(down()).into(),
        anyhow::Error::new(down()).context("billing failed").into(),
        Wrapper::Transparent(down()).into(),
        Wrapper::Source(down()).into(),
        anyhow::Error::new(Wrapper::Other(down().into())).into(),
    ];
    for error in wrapped {
        let classified = super::classify("handler", error);
        assert_eq!((classified.kind(), classified.topic()), (ErrorKind::Throttled, Some("tax")), "{classified:?}");
        assert_eq!(classified.report(), "the handler failed");
        assert!(classified.log_report().contains("the tax service is busy"), "{classified:?}");
    }

    // These have only the error's text.
    assert_eq!(super::classify("handler", Wrapper::Quoted(down()).into()).kind(), ErrorKind::Failed);
    let lookalike = anyhow::anyhow!("{}", down());
    assert_eq!(super::classify("handler", lookalike.into()).kind(), ErrorKind::Failed);
}
