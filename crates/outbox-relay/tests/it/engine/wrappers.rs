//! What a user's wrapper gets from the defaults of `Publisher`.

use std::borrow::Cow;
use std::sync::Arc;

use async_trait::async_trait;
use outbox_core::{
    BrokerObject, Capabilities, Envelope, Provision, ProvisionError, PublishError, PublishReport, Publisher, Receipt,
};
use outbox_relay::{FanOut, Transform};
use outbox_testkit::memory::{MemoryPublisher, Scripted};

use crate::engine::fixture::event;

/// Adds a header to each event, and implements no optional method but `inner`.
#[derive(Debug)]
struct Stamping(Arc<dyn Publisher>);

#[async_trait]
impl Publisher for Stamping {
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.0)
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.0.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut stamped = events.to_vec();
        for event in &mut stamped {
            event.headers.insert("stamp".into(), "1".into());
        }
        self.0.publish(&stamped).await
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.0.check().await
    }

    async fn close(&self) {
        self.0.close().await;
    }
}

#[derive(Debug)]
struct NearlyFull;

#[async_trait]
impl Publisher for NearlyFull {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn address(&self) -> Option<String> {
        Some("disk orders".to_owned())
    }

    fn topic<'a>(&'a self, _: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("orders")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        events.iter().map(|_| Ok(Receipt::confirmed())).collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        Err(ProvisionError::new(format!("no room to {mode:?}")))
    }

    async fn shortage(&self) -> Option<String> {
        Some("95% full".to_owned())
    }

    async fn close(&self) {}
}

#[tokio::test]
async fn nested_wrappers_speak_for_their_destination() {
    let wrapper = Stamping(Arc::new(Transform::new(Arc::new(NearlyFull), |_, _, _| Ok(()))));
    assert_eq!(wrapper.describe(), "NearlyFull");
    assert_eq!(wrapper.address().unwrap(), "disk orders");
    assert_eq!(wrapper.shortage().await.unwrap(), "95% full");
    assert_eq!(wrapper.provision(Provision::Create).await.unwrap_err().to_string(), "no room to Create");

    let fan_out = FanOut::new([("disk", Arc::new(NearlyFull) as Arc<dyn Publisher>)]).unwrap();
    assert_eq!(Stamping(Arc::new(fan_out)).destination_stats()[0].name(), "disk");
}

#[tokio::test(start_paused = true)]
async fn ordered_batch_does_not_bypass_a_wrapper() {
    let inner = Arc::new(MemoryPublisher::new().with_ordered_batches(100).with_script(|event, _| {
        assert_eq!(event.header("stamp"), Some("1"), "the wrapper was bypassed");
        Scripted::Confirm
    }));
    let wrapper = Stamping(Arc::<MemoryPublisher>::clone(&inner));
    let events = [1, 2].map(|id| Envelope::new(id, uuid::Uuid::now_v7().into(), event("a")));

    assert!(inner.can_batch_in_order(&events[0]));
    assert!(!wrapper.can_batch_in_order(&events[0]));

    let outcomes = wrapper.publish_in_order(&events).await.into_outcomes(2);
    assert_eq!(inner.delivered_ids(), [1]);
    assert!(outcomes[1].as_ref().is_err_and(PublishError::is_deferred));
}
