//! Authentication failures and the permissions that the publisher needs.

use outbox_core::{ErrorKind, Publisher};
use outbox_rabbitmq::RabbitMqPublisher;
use outbox_testkit::publisher_suite::{AGGREGATE_TYPE, EVENT_TYPE};
use outbox_testkit::services::rabbitmq::RabbitMq;
use outbox_testkit::services::require;

use crate::fixture::{Broker, Kind, arrived_ids, error, events, ids, new_config, publish, shared_url};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejected_login_is_reported_as_unavailable_without_the_password() {
    let url = shared_url();
    let (scheme, rest) = url.split_once("://").unwrap();
    let address = rest.rsplit_once('@').map_or(rest, |(_, address)| address);
    let wrong = new_config(format!("{scheme}://nobody:hunter2@{address}"), "x");
    let mut no_vhost = new_config(&url, "x");
    no_vhost.url = format!("{}/no-such-vhost", url.rsplit_once('/').unwrap().0);
    for config in [wrong, no_vhost] {
        let publisher = RabbitMqPublisher::connect(config).unwrap();
        let check = publisher.check().await.unwrap_err();
        assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
        let outcomes = publish(&publisher, &events(1)).await;
        let error = error(&outcomes[0]);
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.report());
        for text in [error.report(), format!("{error:?}"), check.report(), format!("{publisher:?}")] {
            assert!(!text.contains("hunter2"), "{text}");
        }
    }
}

/// Verifies the permissions that `docs/brokers/rabbitmq.md` tells operators to grant.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; runs with --full"]
async fn publisher_needs_only_write_permission_on_the_exchange() {
    let node = tokio::task::block_in_place(|| require("amqp", RabbitMq::start()));
    let broker = Broker::bound(&node.url(), Kind::Quorum).await;
    tokio::task::block_in_place(|| {
        node.ctl(&["add_user", "relay", "hunter2"]).unwrap();
        let exchange = format!("^{}$", broker.exchange);
        node.ctl(&["set_permissions", "-p", "/", "relay", "^$", &exchange, "^$"]).unwrap();
    });
    let connect = |exchange: &str| {
        let url = node.url().replace("guest:guest@", "relay:hunter2@");
        RabbitMqPublisher::connect(new_config(url, exchange)).unwrap()
    };
    let publisher = connect(&broker.exchange);
    publisher.check().await.unwrap();
    let batch = events(100);
    assert!(publish(&publisher, &batch).await.iter().all(Result::is_ok));
    assert_eq!(arrived_ids(&broker.take().await), ids(&batch));

    // A login that may not bind still publishes. With the rights to bind, it restores a missing binding.
    let with_binding = || {
        let url = node.url().replace("guest:guest@", "relay:hunter2@");
        RabbitMqPublisher::connect(new_config(url, &broker.exchange).with_binding(&broker.queue, "#")).unwrap()
    };
    assert!(publish(&with_binding(), &events(1)).await[0].is_ok());
    let (write, read) = (format!("^({}|{})$", broker.exchange, broker.queue), format!("^{}$", broker.exchange));
    tokio::task::block_in_place(|| node.ctl(&["set_permissions", "-p", "/", "relay", "^$", &write, &read]).unwrap());
    broker.unbind(&format!("{AGGREGATE_TYPE}.{EVENT_TYPE}")).await;
    assert!(publish(&with_binding(), &events(1)).await[0].is_ok());

    let refusal = connect("missing").provision(outbox_core::Provision::Create).await.unwrap_err().to_string();
    assert!(refusal.contains("exchange `missing`: the user needs `configure` permission"), "{refusal}");

    let outcomes = publish(&connect("amq.topic"), &batch).await;
    for outcome in &outcomes {
        let error = error(outcome);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, None), "{}", error.report());
    }
    assert!(error(&outcomes[0]).report().contains("ACCESS_REFUSED"), "{}", error(&outcomes[0]).report());

    // Publishing to a forbidden topic closes the channel. Retries for that topic must not fail other events.
    let topic = format!("^{AGGREGATE_TYPE}.{EVENT_TYPE}$");
    let grant = ["set_topic_permissions", "-p", "/", "relay", &broker.exchange, &topic, "^$"];
    tokio::task::block_in_place(|| node.ctl(&grant)).unwrap();
    let url = node.url().replace("guest:guest@", "relay:hunter2@");
    let publisher = RabbitMqPublisher::connect(new_config(url, &broker.exchange).with_channels(1)).unwrap();
    let mut refused = events(1);
    refused[0].event_type = "refused".to_owned();
    for _ in 0..3 {
        let outcomes = publish(&publisher, &refused).await;
        let error = error(&outcomes[0]);
        assert_eq!((error.kind(), error.topic()), (ErrorKind::Misconfigured, Some(&*publisher.topic(&refused[0]))));
        let (others, more) = (events(200), events(5));
        let all = tokio::join!(publish(&publisher, &others), publish(&publisher, &refused), publish(&publisher, &more));
        assert!(all.0.iter().chain(&all.2).all(Result::is_ok) && all.1[0].is_err(), "{all:?}");
    }
}
