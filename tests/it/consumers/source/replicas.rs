//! Several replicas on one subscription: ordinary operation raises no gap, and a broken replica holds nothing back.

use std::time::Duration;

use outbox_fixtures::subscription::{Connected, Subscription};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::subscriber_suite::Subscription as _;

use super::{call, event, publish, source, subscriber_url, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::relay::{Relay, RelayConfig};

const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";
pub(super) const JUMPS: &str =
    "SELECT string_agg(action || ' ' || filter, ', ') FROM consumer_billing.audit WHERE action ~ 'gap$'";

/// Longer than the interval at which a replica compares its positions with the broker's.
const SURVEY: Duration = Duration::from_secs(11);

/// Longer than a read waits for a message. A Redis replica learns of its peers' progress only between reads.
const READ: Duration = Duration::from_secs(2);

struct Service {
    subscription: Subscription,
    db: Database,
    config: RelayConfig,
    url: String,
    sent: u32,
}

impl Service {
    /// `options` extend the source's URL. `NAME` stands for the stream.
    async fn new(broker: &str, options: &str) -> Self {
        let subscription = Subscription::provision(broker).await;
        let db = Database::shared("replicas");
        let url = subscriber_url(&subscription) + &options.replace("NAME", &subscription.name);
        let config = source(&db, &subscription).with("consumer.0.source.0.url", &url).with("route.0.stdout", "{}");
        Self { subscription, db, config, url, sent: 0 }
    }

    async fn start(&self) -> Relay {
        start(&self.config).await
    }

    /// Publishes an event for each of `count` aggregates, each after one that a filter excludes.
    async fn send(&mut self, count: u32) {
        for aggregate in 0..count {
            if self.is_filtered() {
                publish(&self.subscription, &[event(aggregate, "other", "1")]).await;
            }
            publish(&self.subscription, &[event(aggregate, "placed", "1")]).await;
            pass(Duration::from_millis(10)).await;
        }
        self.sent += count;
    }

    fn is_filtered(&self) -> bool {
        self.url.contains("filter_subject")
    }

    /// Lets the broker delete a last message that the filter excludes, once the position has passed it.
    async fn expire_excluded(&self) {
        publish(&self.subscription, &[event(0, "other", "1")]).await;
        let end = 2 * self.sent + 2;
        wait_for(&self.db, "SELECT stored_until[1] FROM consumer_billing.positions", &end.to_string()).await;
        assert!(Connected(self.subscription.clone(), self.subscription.publisher()).delete_all().await);
    }

    async fn expect_all(&self) {
        wait_for(&self.db, RECEIVED, &self.sent.to_string()).await;
    }

    /// Receives events, and lets the broker delete them once they are acknowledged.
    async fn work_and_expire(&mut self) {
        self.send(20).await;
        self.expect_all().await;

        let mut observer = outbox_relay::url::subscriber(&self.url).unwrap();
        until("all are acknowledged", async || observer.progress().await.unwrap().lag == Some(0)).await;
        pass(READ).await;
        assert!(Connected(self.subscription.clone(), self.subscription.publisher()).delete_all().await);
    }
}

async fn start(config: &RelayConfig) -> Relay {
    let relay = config.start_with(&[]).await;
    until("the replica is ready", async || relay.probe("/readyz").await.0 == 200).await;
    relay
}

async fn ordinary_operation_raises_no_gap(broker: &str, options: &str) {
    let mut service = Service::new(broker, options).await;
    let mut replicas = vec![service.start().await];
    service.work_and_expire().await;

    // Scale out, and deploy each replica twice.
    for _ in 0..2 {
        replicas.push(service.start().await);
        service.work_and_expire().await;
    }
    for round in 0..6 {
        service.send(10).await;
        replicas.push(service.start().await);
        let (code, ()) = tokio::join!(replicas.remove(0).stop(), service.send(10));
        assert_eq!(code, Some(0));
        service.work_and_expire().await;
        if round == 2 {
            pass(SURVEY).await;
        }
    }

    // Scale in, once by a crash.
    tokio::join!(replicas.remove(0).kill9(), service.send(10));
    service.work_and_expire().await;
    assert_eq!(replicas.remove(0).stop().await, Some(0));
    service.work_and_expire().await;

    if service.is_filtered() {
        service.expire_excluded().await;
        replicas.push(service.start().await);
    }

    pass(SURVEY).await;
    service.work_and_expire().await;
    assert_eq!(service.db.psql(JUMPS), "");
}

async fn replica_without_a_database_gives_up_its_share(broker: &str) {
    let mut service = Service::new(broker, "").await;
    let network = FaultProxy::start(service.db.authority()).await.unwrap();
    let broken = start(&service.config.clone().with("database.url", &network.url_for(&service.db.url()))).await;
    service.send(1).await;
    service.expect_all().await;

    network.set_mode(Mode::Refuse);
    service.send(10).await;
    let healthy = service.config.start_with(&[]).await;
    until("it withdraws", async || broken.logged("leaving the subscription to other replicas") > 0).await;
    service.expect_all().await;
    assert_eq!(healthy.stop().await, Some(0));

    network.set_mode(Mode::Pass);
    service.send(10).await;
    service.expect_all().await;
    assert_eq!(service.db.psql(JUMPS), "");
}

/// A quorum queue counts each delivery against its limit, so restarting such a replica would drop the messages.
#[tokio::test(flavor = "multi_thread")]
async fn replica_subscribes_only_once_it_can_store_a_row_on_rabbitmq() {
    let mut service = Service::new("rabbitmq", "").await;
    service.db.psql(
        "CREATE FUNCTION disk_full() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN RAISE disk_full; END $$;
         CREATE TRIGGER disk_full BEFORE INSERT ON consumer_billing.events FOR EACH ROW EXECUTE FUNCTION disk_full()",
    );
    service.send(5).await;

    let replica = service.config.start_with(&[]).await;
    until("it reports the failure", async || replica.logged("not receiving events; retrying") > 0).await;
    assert_eq!(replica.logged("consuming from rabbitmq"), 0);
    let mut observer = outbox_relay::url::subscriber(&service.url).unwrap();
    assert_eq!(observer.progress().await.unwrap().lag, Some(5), "no message has been delivered");

    service.db.psql("DROP TRIGGER disk_full ON consumer_billing.events");
    service.expect_all().await;
}

macro_rules! long_tests {
    ($($name:ident: $scenario:expr;)*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "runs with --full"]
        async fn $name() {
            Box::pin($scenario).await;
        }
    )*};
}

long_tests! {
    ordinary_operation_on_kafka: ordinary_operation_raises_no_gap("kafka", "");
    ordinary_operation_on_nats: ordinary_operation_raises_no_gap("nats", "&start_from_now=true");
    ordinary_operation_on_nats_with_a_filter: ordinary_operation_raises_no_gap("nats", "&filter_subject=NAME.*.placed");
    ordinary_operation_on_redis: ordinary_operation_raises_no_gap("redis", "&start_from_now=true");
    lasting_outage_on_kafka: replica_without_a_database_gives_up_its_share("kafka");
    lasting_outage_on_rabbitmq: replica_without_a_database_gives_up_its_share("rabbitmq");
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_from_before_the_first_start_is_a_possible_gap_on_redis() {
    let mut service = Service::new("redis", "").await;
    let replica = service.start().await;
    service.send(3).await;
    service.expect_all().await;
    assert_eq!(replica.stop().await, Some(0));

    service.db.psql("DROP SCHEMA consumer_billing CASCADE");
    call(&service.config, &["migrate", "up"], 0);
    let _replica = service.start().await;
    wait_for(&service.db, "SELECT action FROM consumer_billing.audit", "possible-gap").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn burst_beyond_the_length_limit_is_a_gap_with_two_replicas_on_redis() {
    let mut service = Service::new("redis", "").await;
    let _replicas = [service.start().await, service.start().await];
    let burst = "for i = 1, 900 do redis.call('XADD', KEYS[1], 'MAXLEN', 300, '*', 'payload', i) end";

    for _ in 0..3 {
        service.send(1).await;
        service.expect_all().await;
        pass(READ).await;
        let Subscription { url, name, .. } = &service.subscription;
        outbox_fixtures::redis::command::<()>(url, &["EVAL", burst, "1", name]).await;
        service.sent += 300;
        service.expect_all().await;
        assert!(call(&service.config, &["gaps", "acknowledge"], 0).contains("gaps acknowledged: 1"));
    }
    assert_ne!(service.db.number("SELECT count(*) FROM consumer_billing.audit WHERE action = 'gap'").await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn first_batch_that_a_peer_has_read_from_a_trimmed_stream_is_no_gap_on_redis() {
    for has_position in [false, true] {
        let mut service = Service::new("redis", "").await;
        let mut peer = outbox_relay::url::subscriber(&service.url).unwrap();
        until("the group exists", async || peer.receive(9).await.is_ok()).await;
        if has_position {
            let replica = service.start().await;
            wait_for(&service.db, "SELECT stored_until FROM consumer_billing.positions", "{0,1}").await;
            assert_eq!(replica.stop().await, Some(0));
        }

        // The fixture creates a stream by adding an entry and trimming it.
        service.send(3).await;
        until("the peer has read", async || !peer.receive(9).await.unwrap_or_default().is_empty()).await;

        let _replica = service.start().await;
        service.expect_all().await;
        assert_eq!(service.db.psql(JUMPS), "");
    }
}
