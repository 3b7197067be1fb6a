//! No relay is built whose publisher can outlast the route's `publish_timeout`.

use std::sync::Arc;

use outbox_core::{Capabilities, Publisher};
use outbox_relay::{FanOut, HandlerPublisher, Relay, Transform};
use outbox_testkit::memory::{MemoryPublisher, MemoryStore};

use crate::engine::fixture::SECOND;

const REFUSAL: &str = "route[0].publish_timeout: 2 × timeout (30s) must be less than publish_timeout (30s)";

fn taking(seconds: u32) -> Arc<dyn Publisher> {
    let capabilities = Capabilities::CAUTIOUS.with_publish_duration(seconds * SECOND, "timeout", "2 × timeout");
    Arc::new(MemoryPublisher::new().with_capabilities(capabilities))
}

fn refusal(publisher: Arc<dyn Publisher>) -> Option<String> {
    let built = Relay::builder(Arc::new(MemoryStore::new())).publish("orders", publisher).build();
    built.err().map(|errors| errors.to_string())
}

#[tokio::test]
async fn publish_duration_must_be_less_than_publish_timeout() {
    assert_eq!(refusal(taking(29)), None);
    assert_eq!(refusal(taking(30)).unwrap(), REFUSAL);
}

#[tokio::test]
async fn wrapper_and_fan_out_take_as_long_as_their_slowest_publisher() {
    let transform = Transform::new(taking(30), |_, _, _| Ok(()));
    assert_eq!(refusal(Arc::new(transform)).unwrap(), REFUSAL);

    let unknown: Arc<dyn Publisher> = Arc::new(MemoryPublisher::new());
    let fan_out = FanOut::new([("a", unknown), ("b", taking(30)), ("c", taking(1))]).unwrap();
    assert_eq!(refusal(Arc::new(fan_out)).unwrap(), REFUSAL);
}

#[tokio::test]
async fn timeout_of_a_handler_must_fit_the_route() {
    let handler = || HandlerPublisher::new(async |_| Ok(()));
    assert_eq!(refusal(Arc::new(handler())), None);

    let refused = refusal(Arc::new(handler().with_timeout(20 * SECOND))).unwrap();
    assert!(refused.ends_with("(30s) must be less than publish_timeout (30s)"), "{refused}");
}

#[cfg(feature = "postgres")]
#[tokio::test]
async fn every_builder_refuses_a_slow_publisher() {
    use outbox_relay::outboxes::PgOutboxes;
    use outbox_relay::postgres::PgConfig;
    use outbox_relay::{Destination, PgRelay, Service};

    let relay = || PgRelay::builder(PgConfig::new("postgres://127.0.0.1/unused"));
    let direct = relay().fan_out("orders", [Destination::new("partner", taking(30))]);
    let queued = relay().fan_out("orders", [Destination::queued("partner", taking(30))]);

    for errors in [
        relay().publish("orders", taking(30)).build().err(),
        direct.build().err(),
        Service::builder().relay(relay().publish("orders", taking(30))).build().err(),
        Service::builder().relay(queued).build().err(),
        PgOutboxes::builder().publish("orders", taking(30)).build().err(),
    ] {
        let refused = errors.unwrap().to_string();
        assert!(refused.ends_with(REFUSAL), "{refused}");
    }
}
