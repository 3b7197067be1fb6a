//! Events that NATS cannot carry, and headers that resemble protocol syntax.

use std::collections::BTreeMap;

use outbox_core::{Envelope, ErrorKind, Payload};
use outbox_nats::NatsPublisher;
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    MAX_SUBJECT_BYTES, Namespace, arrived_ids, assert_all_ok, error, events, ids, publish, set_header, shared_url,
    test_on_each_version,
};

test_on_each_version!(header_values_are_escaped_and_cannot_inject_headers);

/// For each cause of rejection, one event in a batch of 100 is invalid, and the other 99 must be delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_event_is_rejected_without_affecting_its_batch() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let proxy = FaultProxy::start(url.rsplit('/').next().unwrap()).await.unwrap();
    let mut config = namespace.config().with_topic(format!("{}.{{header:last}}", namespace.prefix));
    config.url = proxy.url_for(&url);
    let publisher = NatsPublisher::connect(config).unwrap();
    type Corrupt = fn(&mut Envelope);
    let kinds: [(Corrupt, &str); 6] = [
        (|event| event.payload = Payload::bytes(vec![b'x'; 1_048_577], "text/plain"), "the body has 1048577 bytes"),
        (|event| event.payload = Payload::bytes(vec![b'x'; 1_048_576], "text/plain"), "max_payload allows 1048576"),
        (|event| set_header(event, "padding", "p".repeat(65_536)), "JetStream allows 65535"),
        (|event| set_header(event, "", "v"), "a header has an empty name (0 bytes)"),
        (|event| set_header(event, "last", "s".repeat(MAX_SUBJECT_BYTES)), "bytes, the broker allows 4000"),
        (|event| set_header(event, "last", ""), "the topic template needs header `last`"),
    ];
    let mut accepted = Vec::new();
    for (round, (corrupt, reason)) in kinds.into_iter().enumerate() {
        let mut batch = events(100);
        batch.iter_mut().for_each(|event| set_header(event, "last", format!("round{round}")));
        let bad = 7 + round * 9;
        corrupt(&mut batch[bad]);
        let outcomes = publish(&publisher, &batch).await;
        for (index, outcome) in outcomes.iter().enumerate() {
            assert_eq!(outcome.is_err(), index == bad, "round {round}, event {index}: {outcome:?}");
        }
        let error = error(&outcomes[bad]);
        assert_eq!(error.kind(), ErrorKind::Rejected);
        assert!(error.report().contains(reason), "{}", error.report());
        batch.remove(bad);
        accepted.extend(batch);
    }
    let arrived = namespace.arrived().await;
    assert_eq!(arrived_ids(&arrived), ids(&accepted));
    assert_eq!(proxy.accepted(), 1, "invalid events must not cause a reconnect");
}

/// Event data must not be able to inject a header or override a system header.
async fn header_values_are_escaped_and_cannot_inject_headers(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::with_stream(&url).await;
    let mut batch = events(3);
    let odd = [
        ("injected", "a\r\nNats-Msg-Id: other", "a%0D%0ANats-Msg-Id: other"),
        ("mentions", "x Nats-Msg-Id: other", "x Nats-Msg-Id: other"),
        ("lone", "\r", "%0D"),
        ("null", "\0", "%00"),
        ("emoji", "🦀", "%F0%9F%A6%80"),
        ("blank", " a ", "%20a%20"),
        ("empty", "", ""),
        ("message-id", "own", "own"),
        ("x-death", "own", "own"),
    ];
    for (name, value, _) in odd {
        set_header(&mut batch[0], name, value);
    }
    set_header(&mut batch[0], &"n".repeat(300), "v".repeat(10_000));
    for name in ["Nats-Msg-Id", "nats-msg-id", "Orig-Nats-Msg-Id", "Nats-Expected-Last-Sequence", "Nats-Rollup"] {
        set_header(&mut batch[1], name, "77");
    }
    set_header(&mut batch[1], "Event-Id", "forged");
    assert_all_ok(&publish(&namespace.publisher(), &batch).await);
    let arrived = namespace.arrived().await;
    assert_eq!(arrived_ids(&arrived), ids(&batch), "each event must keep its own ID");
    let custom_headers = |index: usize| {
        let id = batch[index].event_id.to_string();
        let mut headers = arrived.iter().find(|message| message.event_id == id).unwrap().headers.clone();
        for system in ["event-id", "event-type", "aggregate-type", "aggregate-id", "created-at", "content-type"] {
            headers.remove(system).unwrap();
        }
        headers
    };
    let mut expected: BTreeMap<_, _> =
        odd.iter().map(|(name, _, as_sent)| ((*name).to_owned(), (*as_sent).to_owned())).collect();
    expected.insert("n".repeat(300), "v".repeat(10_000));
    assert_eq!(custom_headers(0), expected);
    let mut renamed = custom_headers(1);
    assert_eq!(renamed["outbox-header-Nats%2DRollup"], "77");
    outbox_core::wire::restore_names(&mut renamed);
    assert_eq!(renamed, batch[1].headers);
    assert_eq!(custom_headers(2), BTreeMap::new());
}
