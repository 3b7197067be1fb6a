//! The subscriber on a broker that enforces ACLs, and on a fake cluster that loses a broker.

use krafka::testing::FakeBroker;
use outbox_core::Subscriber;
use outbox_fixtures::publishing::deliver_in_order;
use outbox_fixtures::wait::guarded;
use outbox_kafka::{KafkaSubscriber, KafkaSubscriberConfig, SaslMechanism};

use crate::fixture::{Topic, connect, events, new_config};
use crate::security::{PASSWORD, SecuredBroker};

/// A scenario of the `security` test, whose broker it shares.
pub(crate) async fn missing_read_permission_is_reported(broker: &SecuredBroker) {
    let topic = Topic::created(&broker.server.address()).await.name;
    // `Write` implies `Describe`.
    broker.grant_write(&topic).await;
    let config = KafkaSubscriberConfig::new(broker.server.sasl_address(), &topic, "test")
        .with_connection(broker.login(SaslMechanism::Plain, PASSWORD));
    let error = KafkaSubscriber::connect(config).unwrap().receive(1).await.unwrap_err().to_string();
    assert!(error.contains("grant READ") && error.contains(&topic), "{error}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_moves_on_from_a_leader_that_has_died() {
    let cluster = FakeBroker::start_cluster(2).await.unwrap();
    assert!(cluster.create_topic("orders", 1) && cluster.set_leader("orders", 0, 1));
    cluster.set_group_coordinator("billing", 0);
    let survivor = cluster.broker_addr(0).unwrap().to_string();
    let config = KafkaSubscriberConfig::new(&survivor, "orders", "billing").with_connection(new_config(&survivor));
    let mut subscriber = KafkaSubscriber::connect(config).unwrap();

    let mut send_and_receive = async || {
        let publisher = connect(new_config(&survivor).with_topic("orders"));
        assert_eq!(deliver_in_order(&publisher, &events(1)).await, [0; 0]);
        let receiving = async { while !subscriber.receive(10).await.is_ok_and(|batch| !batch.is_empty()) {} };
        guarded("the event is received", receiving).await;
        subscriber.acknowledge().await.unwrap();
    };
    send_and_receive().await;

    cluster.crash(1);
    assert!(cluster.set_leader("orders", 0, 0));
    send_and_receive().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscriber_joins_although_the_only_bootstrap_server_has_gone() {
    let cluster = FakeBroker::start_cluster(2).await.unwrap();
    assert!(cluster.create_topic("orders", 1) && cluster.set_leader("orders", 0, 0));
    cluster.set_group_coordinator("billing", 0);
    let [survivor, bootstrap] = [0, 1].map(|node| cluster.broker_addr(node).unwrap().to_string());
    assert_eq!(deliver_in_order(&connect(new_config(&survivor).with_topic("orders")), &events(1)).await, [0; 0]);

    // Each use of the cluster, until the subscriber has joined, connects a new client.
    let config = KafkaSubscriberConfig::new(&bootstrap, "orders", "billing").with_connection(new_config(&bootstrap));
    let mut subscriber = KafkaSubscriber::connect(config).unwrap();
    subscriber.check_subscription().await.unwrap();

    cluster.crash(1);
    let receiving = async { while !subscriber.receive(10).await.is_ok_and(|batch| !batch.is_empty()) {} };
    guarded("the event is received", receiving).await;
}
