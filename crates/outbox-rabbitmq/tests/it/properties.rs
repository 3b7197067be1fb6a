//! Setting AMQP properties from event headers.

use lapin::options::BasicGetOptions;
use outbox_core::ErrorKind;
use outbox_rabbitmq::RabbitMqPublisher;

use crate::fixture::{Broker, Kind, error, events, publish, shared_url};

#[tokio::test(flavor = "multi_thread")]
async fn configured_headers_become_amqp_properties_and_only_events_with_invalid_values_are_rejected() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    assert!(RabbitMqPublisher::connect(broker.config().with_properties_from_headers(["user_id"])).is_err());
    let config = broker.config().with_properties_from_headers(["correlation_id", "reply_to", "priority", "expiration"]);
    let mut batch = events(3);
    batch[0].headers.insert("expiration".into(), "-1".into());
    batch[1].headers.insert("priority".into(), "256".into());
    let headers = [
        ("correlation_id", "c"),
        ("reply_to", "r"),
        ("priority", "5"),
        ("expiration", "315360000000"),
        ("app_id", "a"),
    ];
    batch[2].headers.extend(headers.map(|(name, value)| (name.to_owned(), value.to_owned())));
    let outcomes = publish(&RabbitMqPublisher::connect(config).unwrap(), &batch).await;
    assert!(outcomes[..2].iter().all(|outcome| error(outcome).kind() == ErrorKind::Rejected));
    let message = broker.channel.basic_get(broker.queue.as_str().into(), BasicGetOptions::default()).await.unwrap();
    let found = message.unwrap().delivery.properties;
    let texts = [found.correlation_id(), found.reply_to(), found.expiration(), found.app_id()];
    assert_eq!(
        texts.map(|text| text.as_ref().map(|text| text.as_str())),
        [Some("c"), Some("r"), Some("315360000000"), None]
    );
    assert_eq!(*found.priority(), Some(5));
    assert!(found.headers().as_ref().unwrap().contains_key("reply_to"));
}
