//! Invalid or unusual events must not affect the rest of their batch.

use outbox_core::{Envelope, ErrorKind, Payload};
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::proxy::FaultProxy;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, publish, shared_url};

/// Creates a publisher behind a proxy that counts its connections.
async fn proxied_publisher(broker: &Broker) -> (FaultProxy, RabbitMqPublisher) {
    let address = broker.url.rsplit_once('@').unwrap().1.split('/').next().unwrap();
    let proxy = FaultProxy::start(address).await.unwrap();
    let mut config = broker.config();
    config.url = proxy.url_for(&broker.url);
    (proxy, RabbitMqPublisher::connect(config).unwrap())
}

/// A function that makes an event invalid, and the expected prefix of the error message.
type InvalidCase = (fn(&mut Envelope), &'static str);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_event_is_rejected_without_affecting_batch_or_connection() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let (proxy, publisher) = proxied_publisher(&broker).await;
    let kinds: [InvalidCase; 5] = [
        (
            |event| event.payload = Payload::bytes(vec![b'x'; (1 << 20) + 1], "text/plain"),
            "the payload has 1048577 bytes, max_message_bytes allows 1048576",
        ),
        (
            |event| drop(event.headers.insert("n".repeat(300), "v".into())),
            "the header name `nnnnnnnnnnnnnnnnnnnnnnnnnn",
        ),
        (|event| drop(event.headers.insert("padding".into(), "p".repeat(200_000))), "headers and names take 2003"),
        (|event| event.event_type = "#".repeat(100), "the topic has 306 bytes, the broker allows 255"),
        (
            |event| event.payload = Payload::bytes("x", "t".repeat(256)),
            "the content type `ttttttttttttttttttttttttttttttt",
        ),
    ];
    for (number, (invalidate, report)) in kinds.into_iter().enumerate() {
        let mut batch = events(100);
        let at = 13 * (number + 1);
        invalidate(&mut batch[at]);
        let outcomes = publish(&publisher, &batch).await;
        let failed: Vec<_> = (0..100).filter(|index| outcomes[*index].is_err()).collect();
        assert_eq!(failed, [at], "{report}");
        let error = error(&outcomes[at]);
        assert_eq!(error.kind(), ErrorKind::Rejected, "{}", error.report());
        assert!(error.report().starts_with(report), "{}", error.report());
        batch.remove(at);
        assert_eq!(arrived_ids(&broker.take().await), ids(&batch), "{report}");
    }
    assert_eq!(proxy.accepted(), 1, "invalid events must not cause a reconnect");
}

/// AMQP header names and values are length-prefixed, so their content cannot inject another header.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unusual_headers_arrive_unchanged_without_injection() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let (proxy, publisher) = proxied_publisher(&broker).await;
    let long = "v".repeat(70_000);
    let odd: [(&str, &str); 13] = [
        ("injection", "a\r\nevent-id: other"),
        ("lone", "\r"),
        ("nul", "a\0b"),
        ("emoji", "🦀"),
        ("long", &long),
        ("bad name", "v"),
        ("a:b", "v"),
        ("ключ", "v"),
        ("line\r\nname", "v"),
        ("cc", "elsewhere"),
        ("Bcc", "elsewhere"),
        ("empty", ""),
        ("", "v"),
    ];
    for (name, value) in odd {
        let mut batch = events(3);
        let plain = batch[0].clone();
        batch[1].headers.insert(name.to_owned(), value.to_owned());
        let outcomes = publish(&publisher, &batch).await;
        assert!(outcomes.iter().all(Result::is_ok), "{name:?}: {outcomes:?}");
        let mut arrived = broker.take().await;
        assert_eq!(arrived_ids(&arrived), ids(&batch), "{name:?}");
        let of = |id: &str| arrived.iter().position(|message| message.event_id == id).unwrap();
        let (normal, odd) = (of(&plain.event_id.to_string()), of(&batch[1].event_id.to_string()));
        assert_eq!(arrived[odd].headers.remove(name).as_deref(), Some(value), "{name:?}");
        let names = |at: usize| arrived[at].headers.keys().cloned().collect::<Vec<_>>();
        assert_eq!(names(odd), names(normal), "{name:?} must not add other headers");
    }
    assert_eq!(proxy.accepted(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_headers_cannot_override_system_headers() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let (proxy, publisher) = proxied_publisher(&broker).await;
    let names = ["message-id", "message_id", "Event-ID", "event-id", "CONTENT-TYPE", "x-death", "Nats-Msg-Id", "type"];
    let batch: Vec<_> = names
        .into_iter()
        .zip(events(8))
        .map(|(name, mut event)| {
            event.headers.insert(name.to_owned(), "forged".to_owned());
            event
        })
        .collect();
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    let arrived = broker.take().await;
    assert_eq!(arrived_ids(&arrived), ids(&batch), "the property message_id is the event id");
    for message in arrived {
        assert_eq!(message.headers["event-id"], message.event_id);
        assert_eq!(message.headers["content-type"], "application/json");
        let forged: Vec<_> = message.headers.iter().filter(|(_, value)| *value == "forged").map(|(n, _)| n).collect();
        let is_free = |name: &str| ["message-id", "message_id", "Nats-Msg-Id", "type"].contains(&name);
        assert!(forged.iter().all(|name| is_free(name) || name.starts_with("outbox-header-")), "{forged:?}");
    }
    assert_eq!(proxy.accepted(), 1);
}
