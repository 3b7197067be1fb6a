//! Missing and deleted queues.

use outbox_core::{ErrorKind, Publisher};

use crate::fixture::{Kind, Queue, error, events, ids, publish, shared_url, unique_name};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_queue_is_reported_as_misconfigured_until_created() {
    let endpoint = shared_url();
    for kind in Kind::ALL {
        let name = unique_name(kind);
        let queue = Queue::create_named(&endpoint, &name, &[]).await;
        let delete = || async { queue.client.delete_queue().queue_url(&queue.url).send().await.unwrap() };
        delete().await;
        let publisher = queue.publisher();
        let batch = events(30);
        let missing = || async {
            let check = publisher.check().await.unwrap_err();
            assert_eq!((check.kind(), check.topic()), (ErrorKind::Misconfigured, None), "{}", check.report());
            assert!(check.report().contains("queue does not exist"), "{}", check.report());
            for outcome in publish(&publisher, &batch).await {
                let error = error(&outcome);
                assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, None), "{}", error.report());
                assert!(error.report().contains("NonExistentQueue"), "{}", error.report());
            }
        };
        missing().await;
        Queue::create_named(&endpoint, &name, &[]).await;
        publisher.check().await.unwrap();
        assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
        assert_eq!(queue.taken_ids(batch.len()).await, ids(&batch));

        delete().await;
        missing().await;
    }
}
