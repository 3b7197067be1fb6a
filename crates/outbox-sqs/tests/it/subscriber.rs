//! The subscriber and other producers' messages.

use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::MessageAttributeValue;
use outbox_core::Origin;
use outbox_sqs::SqsSubscriber;
use outbox_testkit::subscriber_suite::receive_raw;

use crate::fixture::{Kind, Queue, shared_url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_message_keeps_its_group_and_typed_attributes() {
    let queue = Queue::create(&shared_url(), Kind::Fifo).await;
    let typed = |kind: &str| MessageAttributeValue::builder().data_type(kind);
    let binary = |bytes: &[u8]| typed("Binary").binary_value(Blob::new(bytes.to_vec())).build().unwrap();
    let request = queue
        .client
        .send_message()
        .queue_url(&queue.url)
        .message_body("{}")
        .message_group_id("order-7")
        .message_deduplication_id("1")
        .message_attributes("count", typed("Number").string_value("7").build().unwrap())
        .message_attributes("text", binary(b"hi"))
        .message_attributes("digest", binary(b"\xff\0"));
    let sent = Box::pin(request.send()).await.unwrap();

    let mut subscriber = SqsSubscriber::connect(queue.config().into()).unwrap();
    let message = receive_raw(&mut subscriber, 1).await.remove(0);
    assert_eq!([&message.headers["count"], &message.headers["text"]], ["7", "hi"]);
    assert_eq!(message.binary_headers["digest"], b"\xff\0".as_slice());
    let origin = Origin::new(queue.url.rsplit('/').next().unwrap(), sent.message_id().unwrap());
    assert_eq!(message.origin, origin.with_key(Some("order-7".into())));
}
