//! Sizes and names at the edge of what NATS takes.

use outbox_core::{Envelope, ErrorKind, Payload, Publisher};
use outbox_nats::NatsPublisher;
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    MAX_SUBJECT_BYTES, Namespace, VERSIONS, arrived_ids, assert_all_ok, error, events, ids, own_server_with, publish,
    set_header, url,
};

const MAX_PAYLOAD: usize = 65_536;

/// The bytes that a message of the suite takes beside its body, by the report of one that is too large.
async fn header_bytes(publisher: &dyn Publisher, event: &Envelope) -> usize {
    let mut probe = event.clone();
    probe.payload = Payload::bytes(vec![b'x'; MAX_PAYLOAD], "text/plain");
    let report = error(&publish(publisher, &[probe]).await[0]).report();
    let (_, rest) = report.split_once("headers (").unwrap();
    rest.split_once(" bytes)").unwrap().0.parse().unwrap()
}

/// The limit counts header bytes, and one event over it disturbs nobody.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_servers_max_payload_counts_headers_to_the_last_byte() {
    for version in VERSIONS {
        let Some(server) = own_server_with(version, &format!("max_payload: {MAX_PAYLOAD}\n")) else { return };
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
        assert!(!log.contains("maximum payload"), "nothing too large was sent: {log}");
    }
}

/// A limit that is lowered while we are connected costs one connection, then the event is found.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_max_payload_that_is_lowered_is_learned() {
    let Some(mut server) = own_server_with(Version::New, "max_payload: 100000\n") else { return };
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

/// The stream's own limit is smaller than the server's.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_event_over_the_streams_own_limit_is_rejected_alone() {
    for version in VERSIONS {
        let Some(url) = url(version) else { return };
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
}

/// Our limits are the server's: what is just within them passes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_longest_subject_and_the_largest_headers_pass() {
    for version in VERSIONS {
        let Some(url) = url(version) else { return };
        let namespace = Namespace::with_stream(&url).await;
        let config = namespace.config().with_topic(format!("{}.{{header:last}}", namespace.prefix));
        let publisher = NatsPublisher::connect(config).unwrap();
        let mut batch = events(2);
        set_header(&mut batch[0], "last", "s".repeat(MAX_SUBJECT_BYTES - namespace.prefix.len() - 1));
        set_header(&mut batch[1], "last", "x");
        // The report of one that is a kilobyte too large tells what is left.
        set_header(&mut batch[1], "padding", "p".repeat(65_535));
        let report = error(&publish(&publisher, &batch[1..]).await[0]).report();
        let (_, rest) = report.split_once("the headers take ").unwrap();
        let bytes: usize = rest.split_once(' ').unwrap().0.parse().unwrap();
        set_header(&mut batch[1], "padding", "p".repeat(65_535 - (bytes - 65_535)));
        assert_all_ok(&publish(&publisher, &batch).await);
        assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch));
    }
}
