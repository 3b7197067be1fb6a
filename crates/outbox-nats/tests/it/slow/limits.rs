//! Messages at and above the size limits of the server and the stream.

use outbox_core::{Envelope, ErrorKind, Payload, Publisher};
use outbox_nats::NatsPublisher;
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    MAX_SUBJECT_BYTES, Namespace, arrived_ids, assert_all_ok, error, events, ids, private_server_with, publish,
    set_header, shared_url, test_on_each_version,
};

test_on_each_version!(
    server_accepts_a_subject_and_headers_of_the_largest_size_that_the_publisher_allows,
    stream_size_limit_rejects_only_the_oversized_event,
);

const MAX_PAYLOAD: usize = 65_536;

/// Returns the encoded size of the event's headers, parsed from the error for an oversized copy of the event.
async fn header_bytes(publisher: &dyn Publisher, event: &Envelope) -> usize {
    let mut probe = event.clone();
    probe.payload = Payload::bytes(vec![b'x'; MAX_PAYLOAD], "text/plain");
    let report = error(&publish(publisher, &[probe]).await[0]).report();
    let (_, rest) = report.split_once("headers (").unwrap();
    rest.split_once(" bytes)").unwrap().0.parse().unwrap()
}

/// `max_payload` includes the headers, and an oversized event does not affect the rest of its batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn max_payload_check_counts_header_bytes_exactly() {
    let server = private_server_with(Version::New, &format!("max_payload: {MAX_PAYLOAD}\n"));
    let namespace = Namespace::with_stream(&server.url()).await;
    let publisher = namespace.publisher();
    let mut batch = events(53);
    let headers = header_bytes(&publisher, &batch[0]).await;
    let body = |bytes: usize| Payload::bytes(vec![b'x'; bytes], "text/plain");
    batch[0].payload = body(MAX_PAYLOAD - headers);
    batch[20].payload = body(MAX_PAYLOAD - headers + 1);
    batch[20].aggregate_id = batch[0].aggregate_id.clone();
    batch[30].payload = body(MAX_PAYLOAD - 1000);
    set_header(&mut batch[30], "padding", "p".repeat(1000));
    let outcomes = publish(&publisher, &batch).await;
    for (index, outcome) in outcomes.iter().enumerate() {
        assert_eq!(outcome.is_err(), matches!(index, 20 | 30), "event {index}: {outcome:?}");
    }
    let text = format!(
        "headers ({headers} bytes) and body take {} bytes, the server's max_payload allows {MAX_PAYLOAD}",
        MAX_PAYLOAD + 1
    );
    assert_eq!((error(&outcomes[20]).kind(), error(&outcomes[20]).report()), (ErrorKind::Rejected, text));
    assert_eq!(error(&outcomes[30]).kind(), ErrorKind::Rejected);
    let kept: Vec<_> = batch.iter().enumerate().filter(|(index, _)| !matches!(index, 20 | 30)).collect();
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(kept.into_iter().map(|(_, event)| event)));
    let log = std::fs::read_to_string(server.log()).unwrap();
    assert!(!log.contains("maximum payload"), "an oversized message reached the server: {log}");
}

/// If the limit is lowered while the publisher is connected, the server closes the connection once. The oversized event
/// is rejected after the reconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lowered_max_payload_is_applied_after_reconnect() {
    let mut server = private_server_with(Version::New, "max_payload: 100000\n");
    let namespace = Namespace::with_stream(&server.url()).await;
    let publisher = namespace.publisher();
    let mut batch = events(2);
    batch[0].payload = Payload::bytes(vec![b'x'; 70_000], "text/plain");
    assert_all_ok(&publish(&publisher, &events(1)).await);
    tokio::task::block_in_place(|| server.reload("max_payload: 65536\n")).unwrap();
    let mut attempts = 0;
    loop {
        attempts += 1;
        let outcomes = publish(&publisher, &batch).await;
        match error(&outcomes[0]).kind() {
            ErrorKind::Rejected => break,
            ErrorKind::Unconfirmed | ErrorKind::Unavailable => assert!(attempts < 4, "{outcomes:?}"),
            other => panic!("{other}: {outcomes:?}"),
        }
    }
    assert_all_ok(&publish(&publisher, &batch[1..]).await);
}

/// The stream has a message size limit below the server's `max_payload`.
async fn stream_size_limit_rejects_only_the_oversized_event(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::bare(&url).await;
    namespace.create_stream(|config| config.max_message_size = 5000).await;
    let mut batch = events(51);
    batch[25].payload = Payload::bytes(vec![b'x'; 5001], "text/plain");
    let outcomes = publish(&namespace.publisher(), &batch).await;
    let error = error(&outcomes[25]);
    assert_eq!((error.kind(), error.topic()), (ErrorKind::Rejected, None));
    assert!(error.report().contains("(10054) (it has 5"), "{}", error.report());
    batch.remove(25);
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
}

/// The publisher's limits match the server's, so a message exactly at each limit is accepted.
async fn server_accepts_a_subject_and_headers_of_the_largest_size_that_the_publisher_allows(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::with_stream(&url).await;
    let config = namespace.config().with_topic(format!("{}.{{header:last}}", namespace.prefix));
    let publisher = NatsPublisher::connect(config).unwrap();
    let mut batch = events(2);
    set_header(&mut batch[0], "last", "s".repeat(MAX_SUBJECT_BYTES - namespace.prefix.len() - 1));
    set_header(&mut batch[1], "last", "x");
    // Derive the largest allowed padding from the size in the error for an oversized event.
    set_header(&mut batch[1], "padding", "p".repeat(65_535));
    let report = error(&publish(&publisher, &batch[1..]).await[0]).report();
    let (_, rest) = report.split_once("the headers take ").unwrap();
    let bytes: usize = rest.split_once(' ').unwrap().0.parse().unwrap();
    set_header(&mut batch[1], "padding", "p".repeat(65_535 - (bytes - 65_535)));
    assert_all_ok(&publish(&publisher, &batch).await);
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
}
