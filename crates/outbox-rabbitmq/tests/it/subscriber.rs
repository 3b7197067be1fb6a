//! The subscriber's exchanges, other producers' messages, and a quorum queue's delivery limit.

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::AMQPValue;
use outbox_core::{Provision, Subscriber};
use outbox_rabbitmq::{RabbitMqSubscriber, RabbitMqSubscriberConfig};
use outbox_testkit::subscriber_suite::receive_raw;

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

async fn send(broker: &Broker, exchange: &str, properties: BasicProperties, body: &[u8]) {
    let options = BasicPublishOptions::default();
    let sent = broker.channel.basic_publish(exchange.into(), "key".into(), options, body, properties);
    Box::pin(sent).await.unwrap().await.unwrap();
}

fn bound_to(broker: &Broker, exchanges: &str) -> RabbitMqSubscriber {
    let config = RabbitMqSubscriberConfig::new(&broker.url, &broker.queue).with_binding(exchanges, ["#"]);
    RabbitMqSubscriber::connect(config).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_listed_exchange_is_checked_and_bound() {
    let broker = Broker::bound(&shared_url(), Kind::Classic).await;
    let second = format!("{}-second", broker.exchange);
    let mut subscriber = bound_to(&broker, &format!("{},{second}", broker.exchange));
    let error = subscriber.check_subscription().await.unwrap_err();
    assert!(error.to_string().contains(&format!("`{second}` does not exist")), "{error}");

    subscriber.provision(Provision::Create).await.unwrap();
    subscriber.check_subscription().await.unwrap();
    send(&broker, &broker.exchange, BasicProperties::default(), b"1").await;
    send(&broker, &second, BasicProperties::default(), b"2").await;
    let bodies: Vec<_> = receive_raw(&mut subscriber, 2).await.into_iter().map(|message| message.body).collect();
    assert_eq!(bodies, ["1", "2"]);

    let name_with_comma = format!("{second}-a,{second}-b");
    broker.declare_fanout_exchange(&name_with_comma).await;
    bound_to(&broker, &name_with_comma).check_subscription().await.unwrap();
}
