//! Missing, full, sealed and unexpected streams, and deduplication.

use futures_util::StreamExt;
use outbox_core::{ErrorKind, Publisher, Receipt};
use outbox_fixtures::nats::client;
use outbox_nats::NatsPublisher;
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    Namespace, arrived_ids, assert_all_ok, error, events, ids, publish, publish_until_confirmed,
    publish_until_diagnosed, round_trip, shared_url, test_on_each_version,
};

test_on_each_version!(
    topic_template_that_matches_no_stream_is_reported,
    publishes_to_a_full_stream_are_reported_as_throttled_until_it_has_space,
    resent_event_is_reported_as_duplicate_even_if_the_original_was_deleted,
    sealed_stream_is_reported_as_misconfigured,
);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_stream_pauses_the_topic_until_created() {
    let url = shared_url(Version::New);
    let namespace = Namespace::bare(&url).await;
    let publisher = namespace.publisher();
    let to_one_subject = NatsPublisher::connect(namespace.config().with_topic(namespace.subject())).unwrap();
    let batch = events(30);
    for outcome in publish(&publisher, &batch).await {
        let error = error(&outcome);
        let subject = namespace.subject();
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(subject.as_str())));
        let expected = format!(
            "no stream responded on `{subject}`: either its stream has no leader, or no stream has this subject"
        );
        assert_eq!(error.report(), expected);
        assert_eq!(error.topic(), Some(&*publisher.topic(&batch[0])));
    }
    // With a static subject, the health check detects the missing stream before any event is sent.
    publisher.check().await.unwrap();
    let check = to_one_subject.check().await.unwrap_err();
    assert_eq!((check.kind(), check.topic()), (ErrorKind::Misconfigured, None), "{}", check.report());

    namespace.create_stream(|_| {}).await;
    to_one_subject.check().await.unwrap();
    assert_all_ok(&publish(&publisher, &batch).await);
    assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch), "the first attempt must store nothing");
}

async fn topic_template_that_matches_no_stream_is_reported(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::bare(&url).await;
    let prefix = &namespace.prefix;
    namespace.create_stream(|config| config.subjects = vec![format!("{prefix}.order.placed")]).await;
    for (template, missing) in [
        ("{aggregate_type}.{event_type}", None),
        ("{event_type:tokens}", None),
        ("{event_type}", Some("*")),
        ("{aggregate_type}.paid", Some("*.paid")),
        ("invoice.{event_type:tokens}", Some("invoice.>")),
    ] {
        let publisher = NatsPublisher::connect(namespace.config().with_topic(format!("{prefix}.{template}"))).unwrap();
        let expected = missing.map(|filter| {
            format!("no stream captures the subject `{prefix}.{filter}`; add it to the subjects of a stream")
        });
        assert_eq!(publisher.missing_stream().await.unwrap(), expected, "{template}");
    }
    let other = NatsPublisher::connect(namespace.config().with_expected_stream("OTHER")).unwrap();
    assert!(other.missing_stream().await.unwrap().unwrap().contains("not by `OTHER`"));
}

async fn publishes_to_a_full_stream_are_reported_as_throttled_until_it_has_space(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::bare(&url).await;
    namespace
        .create_stream(|config| {
            config.max_messages = 50;
            config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
        })
        .await;
    let publisher = namespace.publisher();
    let batch = events(80);
    let outcomes = publish(&publisher, &batch).await;
    let refused: Vec<_> = batch.iter().zip(&outcomes).filter(|(_, outcome)| outcome.is_err()).collect();
    assert_eq!(refused.len(), 30);
    for (_, outcome) in &refused {
        let error = error(outcome);
        assert_eq!(
            (error.kind(), error.topic()),
            (ErrorKind::Throttled, Some(&*namespace.subject())),
            "{}",
            error.report()
        );
        assert!(error.report().contains("maximum messages exceeded (10077)"), "{}", error.report());
    }
    namespace.stream().await.purge().await.unwrap();
    let left: Vec<_> = refused.iter().map(|(event, _)| (*event).clone()).collect();
    assert_all_ok(&publish(&publisher, &left).await);
}

/// A message that the stream discards as a duplicate must never be reported as newly stored.
async fn resent_event_is_reported_as_duplicate_even_if_the_original_was_deleted(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::with_stream(&url).await;
    let publisher = namespace.publisher();
    let batch = events(3);
    assert!(publish(&publisher, &batch).await.iter().all(|outcome| *outcome.as_ref().unwrap() == Receipt::confirmed()));
    namespace.stream().await.delete_message(2).await.unwrap();
    let again = publish(&publisher, &batch).await;
    assert!(again.iter().all(|outcome| *outcome.as_ref().unwrap() == Receipt::duplicate()), "{again:?}");
    assert_eq!(namespace.stream().await.info().await.unwrap().state.messages, 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_is_stored_for_each_subject_of_a_stream() {
    let namespace = Namespace::with_stream(&shared_url(Version::New)).await;
    let batch = events(3);
    for name in ["billing", "shipping"] {
        let config = namespace.config().with_topic(format!("{}.{name}", namespace.prefix));
        assert_all_ok(&publish(&NatsPublisher::connect(config).unwrap(), &batch).await);
    }
    assert_eq!(namespace.arrived().await.len(), 2 * batch.len());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subject_captured_by_a_stream_other_than_the_configured_one_is_reported_as_misconfigured() {
    let url = shared_url(Version::New);
    let namespace = Namespace::with_stream(&url).await;
    let other = NatsPublisher::connect(namespace.config().with_expected_stream("OTHER")).unwrap();
    let outcomes = publish(&other, &events(2)).await;
    let error = error(&outcomes[0]);
    assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(namespace.subject().as_str())));
    assert!(error.report().contains("(10060) (expected_stream is `OTHER`)"), "{}", error.report());
    let config = namespace.config().with_topic(namespace.subject());
    let check = NatsPublisher::connect(config.clone().with_expected_stream("OTHER")).unwrap().check().await;
    assert_eq!(check.unwrap_err().kind(), ErrorKind::Misconfigured);

    let right = NatsPublisher::connect(config.with_expected_stream(&namespace.prefix)).unwrap();
    right.check().await.unwrap();
    assert_all_ok(&publish(&right, &events(2)).await);
}

async fn sealed_stream_is_reported_as_misconfigured(version: Version) {
    let url = shared_url(version);
    let namespace = Namespace::with_stream(&url).await;
    let mut config = namespace.stream().await.info().await.unwrap().config.clone();
    config.sealed = true;
    namespace.jetstream.update_stream(config).await.unwrap();
    let outcomes = publish(&namespace.publisher(), &events(1)).await;
    let error = error(&outcomes[0]);
    assert_eq!(error.kind(), ErrorKind::Misconfigured, "{}", error.report());
    assert!(error.topic().is_some() && error.report().contains("sealed"), "{}", error.report());
}

/// Subscribes to all subjects of the test with core NATS, and responds to each message with `reply` if one is given.
async fn core_subscriber(namespace: &Namespace, reply: Option<&'static str>) -> tokio::task::JoinHandle<()> {
    let client = client(&namespace.url, async_nats::ConnectOptions::new()).await;
    let mut requests = client.subscribe(format!("{}.>", namespace.prefix)).await.unwrap();
    round_trip(&client).await;
    tokio::spawn(async move {
        while let Some(request) = requests.next().await {
            if let Some(reply) = reply {
                client.publish(request.reply.unwrap(), reply.into()).await.unwrap();
            }
        }
    })
}

const SHORT: std::time::Duration = std::time::Duration::from_millis(500);

/// A core NATS subscriber never acknowledges an event, even if it replies. It also suppresses the server's "no
/// responders" status, which would reveal that no stream captures the subject.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subject_with_a_core_nats_subscriber_but_no_stream_is_reported_as_misconfigured() {
    let replies = [None, Some("{\"ok\":true}"), Some(r#"{"error":{"code":400,"description":"no such order"}}"#)];
    for reply in replies {
        let url = shared_url(Version::New);
        let namespace = Namespace::bare(&url).await;
        let subscriber = core_subscriber(&namespace, reply).await;
        let publisher = NatsPublisher::connect(namespace.config().with_confirm_timeout(SHORT)).unwrap();
        let mut batch = events(20);
        batch[7].event_type = "other".to_owned();
        for (event, outcome) in batch.iter().zip(publish_until_diagnosed(&publisher, &batch).await) {
            let (error, subject) = (error(&outcome), publisher.topic(event));
            assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(&*subject)), "{reply:?}");
            let expected = format!(
                "no acknowledgement within confirm_timeout (500ms): no stream captures the subject `{subject}`; add it to the subjects of a stream"
            );
            assert_eq!(error.report(), expected);
        }
        publisher.check().await.unwrap();

        namespace.create_stream(|_| {}).await;
        assert_all_ok(&publish(&namespace.publisher(), &batch).await);
        assert_eq!(arrived_ids(&namespace.arrived().await), ids(&batch), "the subscriber must not affect the stream");
        subscriber.abort();
    }
}

/// The error is restricted to the topic, so the relay uses no attempt and continues with other topics.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_with_acks_disabled_leaves_events_unconfirmed_and_pauses_only_its_topic() {
    let url = shared_url(Version::New);
    let namespace = Namespace::bare(&url).await;
    namespace.create_stream(|config| config.no_ack = true).await;
    let publisher = NatsPublisher::connect(namespace.config().with_confirm_timeout(SHORT)).unwrap();
    for event in events(2) {
        let outcomes = publish_until_diagnosed(&publisher, std::slice::from_ref(&event)).await;
        let error = error(&outcomes[0]);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Unconfirmed, Some(&*publisher.topic(&event))));
        assert_eq!(error.report(), "no acknowledgement within confirm_timeout (500ms)");
        publisher.check().await.unwrap();
    }
    let mut config = namespace.stream().await.info().await.unwrap().config.clone();
    config.no_ack = false;
    namespace.jetstream.update_stream(config).await.unwrap();
    publish_until_confirmed(&publisher, &events(1)[0]).await;
    publisher.check().await.unwrap();
}
