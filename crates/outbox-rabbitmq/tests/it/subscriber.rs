//! The subscriber and a quorum queue's delivery limit.

use lapin::types::AMQPValue;
use outbox_core::Subscriber;
use outbox_rabbitmq::{RabbitMqSubscriber, RabbitMqSubscriberConfig};

use crate::fixture::{Broker, Kind, events, publish, shared_url, until};
use crate::logs::Log;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn documented_queue_survives_repeated_redelivery_with_a_warning() {
    let broker = Broker::bare(&shared_url()).await;
    let arguments = [
        ("x-single-active-consumer", AMQPValue::Boolean(true)),
        ("x-delivery-limit", AMQPValue::LongInt(1_000_000_000)),
    ];
    broker.declare_exchange(&[]).await;
    broker.declare_queue(Kind::Quorum, &arguments).await;
    broker.bind("#").await;
    publish(&broker.publisher(), &events(1)).await.remove(0).unwrap();
    let log = Log::default();
    let writer = log.clone();
    let _guard =
        tracing::subscriber::set_default(tracing_subscriber::fmt().with_writer(move || writer.clone()).finish());
    for _ in 0..23 {
        until(|| async {
            let mut subscriber =
                RabbitMqSubscriber::connect(RabbitMqSubscriberConfig::new(&broker.url, &broker.queue)).unwrap();
            let batch = subscriber.receive(1).await.unwrap();
            subscriber.close().await;
            !batch.is_empty()
        })
        .await;
    }
    assert!(String::from_utf8_lossy(&log.0.lock().unwrap()).contains("delivery limit"));
}
