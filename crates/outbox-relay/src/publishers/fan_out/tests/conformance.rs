//! Runs the conformance suite against a fan-out to two memory publishers. The second one has the faults, and its
//! deliveries are the ones that the checks inspect. The suite runs again with a transform in front of the fan-out.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, EventId, PublishError, PublishReport, Publisher, rfc3339_micros};
use outbox_testkit::memory::{MemoryPublisher, Scripted};
use outbox_testkit::publisher_suite::{Arrived, FULL_EVENT_TYPE, Fault, PublisherHarness};

use crate::{FanOut, Transform};

const CLAIMS: Capabilities =
    Capabilities::CAUTIOUS.keeping_order_in_batch().deduplicating().with_max_event_bytes(1 << 20);

/// The state behind the second destination of every fan-out of one check.
struct Broker {
    fault: Mutex<Fault>,
    /// The published envelopes, for the fields that the memory publisher does not record.
    sent: Mutex<HashMap<(i64, EventId), Envelope>>,
    publishers: Mutex<Vec<Arc<MemoryPublisher>>>,
}

/// Omits the envelopes, whose payloads must not be shown.
impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct Faulty {
    broker: Arc<Broker>,
    publisher: Arc<MemoryPublisher>,
}

impl Faulty {
    /// Applies the current fault to a request.
    async fn reach(&self) -> Result<Fault, PublishError> {
        let fault = *self.broker.fault.lock().unwrap();
        match fault {
            Fault::Refuse => return Err(PublishError::new(ErrorKind::Unavailable, "connection refused")),
            Fault::Blackhole => std::future::pending().await,
            Fault::Latency(one_way) => tokio::time::sleep(2 * one_way).await, // tidy: simulates latency
            Fault::None | Fault::CutReplies => {}
        }
        Ok(fault)
    }
}

#[async_trait]
impl Publisher for Faulty {
    fn capabilities(&self) -> Capabilities {
        CLAIMS
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed(&event.event_type)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.broker.sent.lock().unwrap().extend(events.iter().map(|event| ((event.id, event.event_id), event.clone())));
        let fault = match self.reach().await {
            Ok(fault) => fault,
            Err(error) => return PublishReport::all_failed(events.len(), &error),
        };
        let report = self.publisher.publish(events).await;
        if fault == Fault::CutReplies { PublishReport::unfilled(events.len()) } else { report }
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.reach().await?;
        self.publisher.check().await
    }

    async fn close(&self) {
        self.publisher.close().await;
    }
}

struct Harness {
    broker: Arc<Broker>,
    is_transformed: bool,
}

impl Harness {
    fn wrap(&self, fan_out: FanOut) -> Arc<dyn Publisher> {
        let fan_out = Arc::new(fan_out);
        if self.is_transformed { Arc::new(Transform::new(fan_out, |_, _, _| Ok(()))) } else { fan_out }
    }

    fn fan_out(&self, script: fn(&Envelope) -> Scripted) -> FanOut {
        let healthy = || MemoryPublisher::new().with_capabilities(CLAIMS);
        let publisher = Arc::new(healthy().with_script(move |event, _| script(event)));
        self.broker.publishers.lock().unwrap().push(Arc::clone(&publisher));
        let faulty = Faulty { broker: Arc::clone(&self.broker), publisher };
        let destinations: [(&str, Arc<dyn Publisher>); 2] = [("old", Arc::new(healthy())), ("new", Arc::new(faulty))];
        FanOut::new(destinations).unwrap()
    }
}

fn arrived(event: &Envelope) -> Arrived {
    let system = [
        ("event-id", event.event_id.to_string()),
        ("event-type", event.event_type.clone()),
        ("aggregate-type", event.aggregate_type.clone()),
        ("aggregate-id", event.aggregate_id.clone()),
        ("created-at", rfc3339_micros(event.created_at)),
        ("content-type", event.payload.content_type().to_owned()),
    ];
    Arrived::from_fields(system, event.headers.clone(), event.payload.data().clone())
}

#[async_trait]
impl PublisherHarness for Harness {
    fn claims(&self) -> Capabilities {
        CLAIMS
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        self.wrap(self.fan_out(|_| Scripted::Confirm))
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        self.wrap(self.fan_out(|_| Scripted::Confirm).with_publish_timeout(Duration::from_millis(200)))
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        Some(self.wrap(self.fan_out(|event| topic_error(ErrorKind::Misconfigured, event))))
    }

    async fn with_full_topic(&self) -> Option<Arc<dyn Publisher>> {
        Some(self.wrap(self.fan_out(|event| match event.event_type.as_str() {
            FULL_EVENT_TYPE => topic_error(ErrorKind::Throttled, event),
            _ => Scripted::Confirm,
        })))
    }

    async fn failing(&self) -> Option<Arc<dyn Publisher>> {
        Some(self.wrap(self.fan_out(|_| Scripted::Fail(PublishError::new(ErrorKind::Failed, "no").ambiguous()))))
    }

    async fn arrived(&self, _count: usize) -> Vec<Arrived> {
        let (publishers, sent) = (self.broker.publishers.lock().unwrap(), self.broker.sent.lock().unwrap());
        let delivered = publishers.iter().flat_map(|publisher| publisher.delivered());
        delivered.map(|message| arrived(&sent[&(message.id, message.event_id)])).collect()
    }

    async fn set_fault(&self, fault: Fault) -> bool {
        *self.broker.fault.lock().unwrap() = fault;
        true
    }

    fn secrets(&self) -> Vec<String> {
        Vec::new()
    }
}

fn topic_error(kind: ErrorKind, event: &Envelope) -> Scripted {
    Scripted::Fail(PublishError::new(kind, "no").with_topic(event.event_type.as_str()))
}

fn setup(is_transformed: bool) -> std::future::Ready<Option<Harness>> {
    let broker = Broker { fault: Mutex::new(Fault::None), sent: Mutex::default(), publishers: Mutex::default() };
    std::future::ready(Some(Harness { broker: Arc::new(broker), is_transformed }))
}

mod fan_out {
    async fn setup() -> Option<super::Harness> {
        super::setup(false).await
    }

    outbox_testkit::publisher_suite!(setup);
}

mod transform {
    async fn setup() -> Option<super::Harness> {
        super::setup(true).await
    }

    outbox_testkit::publisher_suite!(setup);
}
