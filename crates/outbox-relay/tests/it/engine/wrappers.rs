//! What a user's wrapper gets from the defaults of `Publisher`.

use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, Capabilities, Concern, Envelope, Provision, ProvisionError, PublishError, PublishReport, Publisher,
    Receipt,
};
use outbox_relay::Transform;
use outbox_testkit::memory::{MemoryPublisher, Scripted};
use outbox_testkit::publisher_suite::ordered;

use crate::engine::fixture::event;

/// Adds a header to each event, and implements no optional method but `inner`.
#[derive(Debug)]
struct Stamping(Arc<dyn Publisher>);

#[async_trait]
impl Publisher for Stamping {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.0)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut stamped = events.to_vec();
        for event in &mut stamped {
            event.headers.insert("stamp".into(), "1".into());
        }
        self.0.publish(&stamped).await
    }
}

#[derive(Debug)]
struct NearlyFull;

#[async_trait]
impl Publisher for NearlyFull {
    fn address(&self) -> Option<String> {
        Some("disk orders".to_owned())
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        events.iter().map(|_| Ok(Receipt::confirmed())).collect()
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        Err(ProvisionError::new(format!("no room to {mode:?}")))
    }

    async fn warnings(&self, concern: Concern) -> Vec<String> {
        if concern == Concern::Space { vec!["95% full".to_owned()] } else { Vec::new() }
    }
}

#[tokio::test]
async fn nested_wrappers_speak_for_their_destination() {
    let wrapper = Stamping(Arc::new(Transform::new(Arc::new(NearlyFull), |_, _, _| Ok(()))));
    assert_eq!(wrapper.describe(), "NearlyFull");
    assert_eq!(wrapper.address().unwrap(), "disk orders");
    assert_eq!(wrapper.warnings(Concern::Space).await, ["95% full"]);
    assert_eq!(wrapper.provision(Provision::Create).await.unwrap_err().to_string(), "no room to Create");
}

#[tokio::test(start_paused = true)]
async fn ordered_batch_does_not_bypass_a_wrapper() {
    let inner = Arc::new(MemoryPublisher::new().with_ordered_batches(1).with_script(|event, _| {
        assert_eq!(event.header("stamp"), Some("1"), "the wrapper was bypassed");
        Scripted::Confirm
    }));
    let wrapper = Stamping(Arc::<MemoryPublisher>::clone(&inner));
    let events = [1, 2].map(|id| Envelope::new(id, uuid::Uuid::now_v7().into(), event("a")));

    assert!(inner.accepts_ordered_batches(&events[0]));
    assert!(!wrapper.accepts_ordered_batches(&events[0]));

    // The inner publisher defers the second event only if it learns that the batch is ordered.
    let outcomes = wrapper.publish(&ordered(&events)).await.into_outcomes(2);
    assert_eq!(inner.delivered_ids(), [1]);
    assert!(outcomes[1].as_ref().is_err_and(PublishError::is_deferred));
}

#[tokio::test]
async fn wrapper_forwards_everything_but_the_promise_of_order() {
    let capabilities = Capabilities::CAUTIOUS.deduplicating();
    let inner = MemoryPublisher::new().with_capabilities(capabilities.keeping_order_in_batch());
    let wrapper = Stamping(Arc::new(inner.with_topic(|_| "inner".to_owned())));

    assert_eq!(wrapper.capabilities(), capabilities);
    assert_eq!(wrapper.topic(&Envelope::new(1, uuid::Uuid::now_v7().into(), event("a"))), "inner");

    wrapper.check().await.unwrap();
    wrapper.close().await;
    wrapper.check().await.unwrap_err();
}
