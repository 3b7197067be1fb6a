//! Invalid events and forged headers must not affect other events or the request's own headers.

use outbox_core::{ErrorKind, Payload};
use outbox_webhook::{Responses, WebhookPublisher};

use crate::fixture::receiver::{Receiver, Reply, SECRET};
use crate::fixture::{config, events, id, kinds, publish, publisher};

/// Covers invalid headers and webhook-specific failures. Each error states its cause, all other events arrive, and no
/// event can inject a header.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_events_do_not_affect_the_rest_of_the_batch() {
    let receiver = Receiver::start().await;
    let mut batch = events(100);
    batch[10].payload = Payload::bytes(vec![b'x'; (1 << 20) + 1], "text/plain");
    batch[20].headers.insert("bad name".into(), "v".into());
    batch[30].headers.insert("note".into(), "a\r\nwebhook-id: other\r\n\r\nGET / HTTP/1.1".into());
    batch[40].headers.insert("long".into(), "v".repeat(20_000));
    batch[50].aggregate_id = "refused".into();
    batch[60].aggregate_id = "..".into();
    batch[70].headers.insert("Transfer-Encoding".into(), "chunked".into());
    batch[80].headers.insert("Content-Length".into(), "3".into());
    receiver.respond_with(|received| Reply::status(if received.path == "/refused" { 400 } else { 204 }));
    let publisher = publisher(receiver.url("/{aggregate_id}"));
    let outcomes = publish(&publisher, &batch).await;

    let mut expected = [Ok(()); 100];
    for rejected in [10, 20, 40, 60] {
        expected[rejected] = Err(ErrorKind::Rejected);
    }
    expected[50] = Err(ErrorKind::Failed);
    assert_eq!(kinds(&outcomes), expected);
    let report = |at: usize| outcomes[at].as_ref().unwrap_err().report();
    assert!(report(10).contains("1048577 bytes, max_message_bytes allows 1048576"), "{}", report(10));
    assert!(report(20).contains("\"bad name\" of 8 bytes is not valid in HTTP"), "{}", report(20));
    assert!(report(40).contains("16384 are allowed"), "{}", report(40));
    assert!(report(50).contains("returned 400 Bad Request"), "{}", report(50));

    let received = receiver.received();
    let mut arrived = receiver.ids();
    arrived.sort_unstable();
    let mut sent: Vec<_> = (0..100).filter(|at| ![10, 20, 40, 60].contains(at)).map(|at| id(&batch[at])).collect();
    sent.sort_unstable();
    assert_eq!(arrived, sent);
    assert!(received.iter().all(|request| request.is_signed_by(SECRET)));
    let injected = received.iter().find(|request| request.id() == id(&batch[30])).unwrap();
    assert_eq!(injected.headers["note"], "a%0D%0Awebhook-id: other%0D%0A%0D%0AGET / HTTP/1.1");
    assert_eq!(injected.headers.get_all("webhook-id").iter().count(), 1);
    for at in [70, 80] {
        let request = received.iter().find(|request| request.id() == id(&batch[at])).unwrap();
        assert!(!request.headers.contains_key("transfer-encoding"));
        assert_eq!(request.headers["content-length"], request.body.len().to_string().as_str());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_header_reaches_a_handler_or_the_error_has_a_remedy() {
    let receiver = Receiver::start().await;
    let publisher = WebhookPublisher::connect(config(receiver.url("/")).with_responses(Responses::Handler)).unwrap();
    let mut batch = events(1);
    batch[0].headers.insert("data".into(), "v".repeat(20_000));

    publish(&publisher, &batch).await.remove(0).unwrap();
    assert_eq!(receiver.received()[0].headers["data"].len(), 20_000);

    for status in [400, 431] {
        receiver.respond_to_all(Reply::status(status));
        let report = publish(&publisher, &batch).await.remove(0).unwrap_err().report();
        assert!(report.contains("raise the server's limit for headers"), "{report}");
    }
}

/// An event cannot override the headers that identify or authenticate a request.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_headers_that_imitate_signature_id_or_sender_headers_are_renamed() {
    let receiver = Receiver::start().await;
    let mut batch = events(1);
    for name in [
        "Webhook-Id",
        "WEBHOOK-SIGNATURE",
        "webhook-timestamp",
        "webhook_id",
        "Event-Id",
        "event_id",
        "Host",
        "User-Agent",
        "X-Forwarded-For",
    ] {
        batch[0].headers.insert(name.into(), "forged".into());
    }
    batch[0].headers.insert("x-mine".into(), "kept".into());
    publish(&publisher(receiver.url("/")), &batch).await.remove(0).unwrap();
    let request = receiver.received().remove(0);
    assert!(request.is_signed_by(SECRET));
    assert_eq!(request.id(), id(&batch[0]));
    assert_eq!(request.headers["x-mine"], "kept");
    let forged = request.headers.iter().filter(|(_, value)| *value == "forged");
    let is_renamed: Vec<bool> = forged.map(|(name, _)| name.as_str().starts_with("outbox-header-")).collect();
    assert_eq!(is_renamed, [true; 9], "{:?}", request.headers);
}
