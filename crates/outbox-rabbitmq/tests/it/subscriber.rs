//! The subscriber's exchanges, other producers' messages, and a quorum queue's delivery limit.

use lapin::BasicProperties;
use lapin::options::BasicPublishOptions;
use lapin::types::{AMQPValue, DecimalValue, FieldTable};
use outbox_core::{KnownUse, Origin, Provision, Subscriber};
use outbox_rabbitmq::RabbitMqSubscriber;
use outbox_testkit::subscriber_suite::receive_raw;

use crate::fixture::{Broker, Kind, events, publish, shared_url, subscriber_config, until};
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
            let mut subscriber = RabbitMqSubscriber::connect(subscriber_config(&broker.url, &broker.queue)).unwrap();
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
    let config = subscriber_config(&broker.url, &broker.queue).with_binding(exchanges, ["#"]);
    RabbitMqSubscriber::connect(config).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn provisioning_without_keys_does_not_widen_the_bindings_of_a_queue_with_messages() {
    let broker = Broker::bound(&shared_url(), Kind::Classic).await;
    let narrow = format!("{}-narrow", broker.exchange);
    let subscriber = |keys: &[&str]| {
        let config = subscriber_config(&broker.url, &broker.queue);
        RabbitMqSubscriber::connect(config.with_binding(&narrow, keys.iter().copied())).unwrap()
    };
    bound_to(&broker, &broker.exchange).provision(Provision::Create, KnownUse::default()).await.unwrap();
    subscriber(&["nothing.*"]).provision(Provision::Create, KnownUse::default()).await.unwrap();
    let mut subscriber = subscriber(&[]);
    send(&broker, &broker.exchange, BasicProperties::default(), b"waiting").await;
    until(|| async { broker.message_count().await == 1 }).await;
    let binding = subscriber.provision(Provision::Create, KnownUse::default()).await.unwrap().pop().unwrap();
    assert!(binding.detail.contains("set `binding_keys`"), "{binding:?}");
    send(&broker, &narrow, BasicProperties::default(), b"unwanted").await;
    send(&broker, &broker.exchange, BasicProperties::default(), b"wanted").await;
    assert_eq!(receive_raw(&mut subscriber, 2).await[1].body, "wanted");
}

#[test]
fn second_exchange_needs_binding_keys() {
    let config = subscriber_config("amqp://localhost", "billing").with_binding("orders,refunds", [""; 0]);
    let error = RabbitMqSubscriber::connect(config).unwrap_err().to_string();
    assert!(error.contains("binding_keys") && error.contains("several exchanges"), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_listed_exchange_is_checked_and_bound() {
    let broker = Broker::bound(&shared_url(), Kind::Classic).await;
    let second = format!("{}-second", broker.exchange);
    let mut subscriber = bound_to(&broker, &format!("{},{second}", broker.exchange));
    let error = subscriber.check_subscription().await.unwrap_err();
    assert!(error.to_string().contains(&format!("`{second}` does not exist")), "{error}");

    subscriber.provision(Provision::Create, KnownUse::default()).await.unwrap();
    subscriber.check_subscription().await.unwrap();
    send(&broker, &broker.exchange, BasicProperties::default(), b"1").await;
    send(&broker, &second, BasicProperties::default(), b"2").await;
    let bodies: Vec<_> = receive_raw(&mut subscriber, 2).await.into_iter().map(|message| message.body).collect();
    assert_eq!(bodies, ["1", "2"]);

    let name_with_comma = format!("{second}-a,{second}-b");
    broker.declare_fanout_exchange(&name_with_comma).await;
    bound_to(&broker, &name_with_comma).check_subscription().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_message_keeps_its_properties_and_typed_headers() {
    let broker = Broker::bound(&shared_url(), Kind::Classic).await;
    broker.bind("key").await;
    let mut table = FieldTable::default();
    table.insert("app:version".into(), AMQPValue::LongInt(-7));
    table.insert("app-id".into(), AMQPValue::ByteArray(b"header".to_vec().into()));
    table.insert("digest".into(), AMQPValue::ByteArray(vec![0xff_u8, 0].into()));
    table.insert("price".into(), AMQPValue::DecimalValue(DecimalValue { scale: 2, value: 110 }));
    let properties = BasicProperties::default()
        .with_headers(table)
        .with_app_id("property".into())
        .with_content_encoding("gzip".into())
        .with_correlation_id("c-1".into())
        .with_message_id("m-1".into())
        .with_timestamp(60)
        .with_type("placed".into());
    send(&broker, &broker.exchange, properties, b"\x1f\x8b").await;

    let message = receive_raw(&mut bound_to(&broker, &broker.exchange), 1).await.remove(0);
    for (name, value) in [
        ("amqp-exchange", broker.exchange.as_str()),
        ("app-id", "header"),
        ("app:version", "-7"),
        ("content-encoding", "gzip"),
        ("correlation-id", "c-1"),
        ("message-id", "m-1"),
        ("price", "1.10"),
        ("timestamp", "1970-01-01T00:01:00.000000Z"),
        ("type", "placed"),
    ] {
        assert_eq!(message.headers.get(name).map(String::as_str), Some(value), "{name}");
    }
    assert_eq!(message.binary_headers["digest"], b"\xff\0".as_slice());
    assert_eq!(message.body, b"\x1f\x8b".as_slice());
    assert_eq!(message.origin, Origin::new("key", "m-1"));
}
