//! An endpoint that refuses one aggregate and accepts the others.

use outbox_core::{Envelope, ErrorKind, EventId, NewEvent, Payload, Publisher as _};
use outbox_webhook::{WebhookConfig, WebhookPublisher};

use crate::receiver::{Receiver, Reply, SECRET};

#[tokio::test]
async fn refused_aggregate_uses_attempts_while_the_url_accepts_others() {
    for status in [403, 404, 410] {
        let receiver = Receiver::start().await;
        receiver
            .answer(move |request| Reply::status(if request.headers["aggregate-id"] == "gone" { status } else { 200 }));
        let publisher = WebhookPublisher::connect(WebhookConfig::new(receiver.url("/hook"), SECRET)).unwrap();
        let send = async |aggregate| {
            let event = NewEvent::new("order", aggregate, "placed", Payload::raw_json("{}"));
            let report = publisher.publish(&[Envelope::new(1, EventId::from_uuid(uuid::Uuid::now_v7()), event)]).await;
            report.into_outcomes(1).remove(0).err().map(|error| error.kind())
        };
        assert_eq!(send("gone").await, Some(ErrorKind::Misconfigured));
        assert_eq!(send("healthy").await, None);
        assert_eq!(send("gone").await, Some(ErrorKind::Failed));
        receiver.answer_all(Reply::status(status));
        assert_eq!([send("healthy").await, send("gone").await], [Some(ErrorKind::Misconfigured); 2]);
    }
}
