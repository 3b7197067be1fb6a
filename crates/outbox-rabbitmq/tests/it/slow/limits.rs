//! Size and name limits of AMQP and the broker.

use outbox_core::{ErrorKind, Payload};
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::services::rabbitmq::RabbitMq;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, publish, publish_until_confirmed, shared_url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_events_with_an_invalid_header_name_or_content_type_are_rejected() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let publisher = broker.publisher();
    let mut batch = events(7);
    batch[1].headers.insert("n".repeat(256), "v".into());
    batch[2].headers.insert("n".repeat(255), "v".into());
    batch[3].headers.insert("line".into(), "one\r\ntwo: \u{1}ü".into());
    batch[4].headers.insert("CC".into(), "elsewhere".into());
    batch[5].payload = Payload::bytes("x", "t".repeat(256));
    let outcomes = publish(&publisher, &batch).await;
    let kinds: Vec<_> = outcomes.iter().map(|outcome| outcome.as_ref().err().map(|error| error.kind())).collect();
    let rejected = Some(ErrorKind::Rejected);
    assert_eq!(kinds, [None, rejected, None, None, None, rejected, None]);
    assert!(error(&outcomes[1]).report().contains("256 bytes, AMQP allows 255"));

    let arrived = broker.take().await;
    assert_eq!(arrived_ids(&arrived), ids([0, 2, 3, 4, 6].map(|index| &batch[index])));
    let lines: Vec<_> = arrived.iter().filter_map(|message| message.headers.get("line")).collect();
    assert_eq!(lines, ["one\r\ntwo: \u{1}ü"]);
}

/// AMQP cannot split the header frame, and the broker closes the whole connection if the frame is one byte too large.
/// The largest frame that the publisher allows must therefore be one that the broker accepts.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn headers_up_to_frame_max_are_accepted() {
    let url = shared_url();
    let broker = Broker::bound(&url, Kind::Classic).await;
    let publisher = broker.publisher();
    let (mut passes, mut too_large) = (100_000, 140_000);
    let mut confirmed = 0;
    while too_large - passes > 1 {
        let middle = (passes + too_large) / 2;
        let mut batch = events(3);
        batch[1].headers.insert("padding".into(), "p".repeat(middle));
        let outcomes = publish(&publisher, &batch).await;
        assert!(outcomes[0].is_ok() && outcomes[2].is_ok(), "the connection must survive {middle}: {outcomes:?}");
        match &outcomes[1] {
            Ok(_) => passes = middle,
            Err(error) => {
                assert_eq!(error.kind(), ErrorKind::Rejected, "{}", error.report());
                too_large = middle;
            }
        }
        confirmed += outcomes.iter().filter(|outcome| outcome.is_ok()).count();
    }
    assert!(passes > 130_000, "frame_max is 131072, but only {passes} bytes of padding were accepted");
    let arrived = broker.take().await;
    assert_eq!(arrived.len(), confirmed);
    let longest = arrived.iter().filter_map(|message| message.headers.get("padding")).map(String::len).max();
    assert_eq!(longest, Some(passes));
}

/// When the broker's size limit is below `max_message_bytes`, it closes the channel without identifying the message.
/// Needs a broker whose limit is 50,000 bytes.
pub(super) async fn only_the_event_over_the_broker_size_limit_is_rejected(node: &RabbitMq) {
    let broker = Broker::bound(&node.url(), Kind::Classic).await;
    let publisher = RabbitMqPublisher::connect(broker.config().with_channels(1)).unwrap();
    let mut batch = events(40);
    batch[17].payload = Payload::bytes(vec![b'x'; 50_001], "text/plain");
    batch[18].payload = Payload::bytes(vec![b'x'; 50_000], "text/plain");
    let outcomes = publish(&publisher, &batch).await;
    for (index, outcome) in outcomes.iter().enumerate() {
        match outcome {
            Ok(_) => assert_ne!(index, 17),
            Err(error) => {
                let expected = if index == 17 { ErrorKind::Rejected } else { ErrorKind::Unconfirmed };
                assert_eq!(error.kind(), expected, "event {index}: {}", error.report());
            }
        }
    }
    let report = error(&outcomes[17]).report();
    assert!(report.contains("50001") && report.contains("configured max size 50000"), "{report}");
    batch.remove(17);
    for event in &batch {
        publish_until_confirmed(&publisher, event).await;
    }
    let mut arrived = arrived_ids(&broker.take().await);
    arrived.dedup();
    assert_eq!(arrived, ids(&batch));
}
