//! Queued destinations in an embedded service, and the store's part in them.

use std::sync::Arc;

use outbox_core::{Confirmed, Envelope, ErrorKind, NewEvent, Payload, Publisher, RouteReport, Selection, Store as _};
use outbox_pg::queues::{Configured, Queue};
use outbox_pg::{PgConfig, PgStore, SchemaName, migrate};
use outbox_relay::{Destination, PgRelay, Service};
use outbox_testkit::memory::MemoryPublisher;
use outbox_testkit::services::postgres::Mode;
use tokio::task::block_in_place;

use super::QUEUED;
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{seconds, until};
use crate::fixtures::load;

const QUEUED_VERSIONS: &str = "SELECT string_agg(payload::text, ' ' ORDER BY id) FROM outbox_queue_partner.events";

#[tokio::test(flavor = "multi_thread")]
async fn service_migrates_and_runs_the_queue_as_another_outbox() {
    let db = Database::shared("queues_library");
    load::prepare(&db).await;
    load::fill(&db, 500, 7).await;
    let [broker, partner] = [(); 2].map(|()| Arc::new(MemoryPublisher::new()));
    let relay = || {
        let to =
            [Destination::new("broker", Arc::clone(&broker)), Destination::queued("partner", Arc::clone(&partner))];
        PgRelay::builder(PgConfig::new(db.url())).fan_out("orders", to)
    };
    assert!(relay().build().unwrap_err().to_string().contains("Service::builder()"));

    let service = Service::builder().relay(relay()).build().unwrap();
    assert!(service.health().outboxes().iter().any(|outbox| outbox.name == "partner"));
    service.migrate().await.unwrap();
    service.run_until_idle().await.unwrap();
    let history = load::history(&db).await;
    for publisher in [broker, partner] {
        let verdict = history.judge(publisher.delivered().iter().map(|event| event.event_id));
        assert!(verdict.holds(), "{verdict}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn queued_destination_is_reported_with_its_own_state_and_count() {
    let db = Database::shared("queues_state");
    let partner = Arc::new(MemoryPublisher::new());
    partner.set_down();
    let to = [Destination::queued("partner", Arc::clone(&partner))];
    let relay = PgRelay::builder(PgConfig::new(db.url())).fan_out("orders", to);
    let service = Service::builder().relay(relay).build().unwrap();
    service.migrate().await.unwrap();
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}')");
    let health = service.health();
    let shows = |family: &str, value: u64| {
        let labels = r#"outbox="outbox",route="orders",destination="partner""#;
        health.metrics().contains(&format!("outbox_destination_{family}{{{labels}}} {value}\n"))
    };
    let is_stored_as_down = async || {
        let routing = outbox_pg::routes::list(&mut db.connect().await, &SchemaName::default()).await.unwrap();
        let reports = routing.members.into_iter().filter_map(|member| member.report);
        reports
            .flat_map(|report| report.destinations)
            .any(|to| to.is_up == Some(false) && to.acknowledged_per_minute == 0)
    };
    let outage = Box::pin(async {
        until("the event is queued", async || db.count("events").await == 0).await;
        until("it is down", async || shows("up", 0) && shows("acknowledged_total", 0)).await;
        until("the route's report says so", is_stored_as_down).await;
        partner.set_up();
        until("it is up", async || shows("up", 1) && !shows("acknowledged_total", 0)).await;
    });
    Box::pin(service.run(outage)).await.unwrap();
}

/// Returns a store whose route `orders` sends to `partner`, and the publisher that fills the queue if there is one.
fn store(db: &Database, is_queued: bool) -> (PgStore, Option<Arc<dyn Publisher>>) {
    let mut store = PgStore::new(&PgConfig::new(db.url()), "relay").unwrap();
    let partner = Configured { route: "orders".into(), name: "partner".into(), description: String::new(), is_queued };
    let copier = store.set_destinations(vec![partner]).unwrap().copier("partner");
    (store, copier)
}

/// Sets up the queue, and writes two events of one aggregate.
async fn prepare(db: &Database) -> [Envelope; 2] {
    let (queue, mut conn) = (Queue::new(&SchemaName::default(), "partner").unwrap(), db.connect().await);
    migrate::up(&mut conn, queue.schema()).await.unwrap();
    queue.set_up(&mut conn).await.unwrap();
    [1, 2].map(|id| {
        let event_id = db.psql(&format!("SELECT outbox.enqueue('order', '1', 'changed', '{id}')"));
        Envelope::new(
            id,
            event_id.trim().parse().unwrap(),
            NewEvent::new("order", "1", "changed", Payload::raw_json("")),
        )
    })
}

async fn copy(copier: &dyn Publisher, event: &Envelope) -> Result<(), ErrorKind> {
    let outcome = copier.publish(std::slice::from_ref(event)).await.into_outcomes(1).remove(0);
    outcome.map(drop).map_err(|error| error.kind())
}

#[tokio::test(flavor = "multi_thread")]
async fn copy_that_a_failover_loses_is_repeated_before_a_successor_or_a_deletion() {
    let mut db = Database::own().await;
    let [first, second] = prepare(&db).await;
    let (store, copier) = store(&db, true);
    let copier = copier.unwrap();
    assert!(
        store
            .acquire(&Selection::everything("orders"), seconds(600), &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .is_some()
    );
    let fail_over = |db: &mut Database| {
        db.psql("DELETE FROM outbox_queue_partner.events");
        block_in_place(|| db.server().restart(Mode::Fast)).unwrap();
    };

    copy(&*copier, &first).await.unwrap();
    fail_over(&mut db);
    until("the successor is copied", async || copy(&*copier, &second).await.is_ok()).await;
    assert_eq!(db.psql(QUEUED_VERSIONS).trim(), "1 2");

    fail_over(&mut db);
    let confirmed =
        |event: &Envelope| Confirmed { id: event.id, event_id: event.event_id, retried: false, locked: false };
    let both = [confirmed(&first), confirmed(&second)];
    until("the originals are deleted", async || store.settle("orders", &both).await.is_ok()).await;
    assert_eq!(db.psql(QUEUED_VERSIONS).trim(), "1 2");
}

#[tokio::test(flavor = "multi_thread")]
async fn stale_relay_cannot_add_to_a_queue_that_was_found_empty() {
    let db = Database::shared("queues_stale");
    let [first, _] = prepare(&db).await;
    let (route, (stale, copier), (direct, _)) = (Selection::everything("orders"), store(&db, true), store(&db, false));
    assert!(stale.acquire(&route, seconds(600), &RouteReport::default()).await.unwrap().owned().is_some());
    assert!(direct.acquire(&route, seconds(600), &RouteReport::default()).await.unwrap().owned().is_none());

    db.psql("UPDATE outbox.relays SET lease_end = now() - interval '1 s'");
    let owned = direct.acquire(&route, seconds(600), &RouteReport::default()).await.unwrap().owned().unwrap();
    assert!(!owned.is_paused);
    assert_eq!(copy(&*copier.unwrap(), &first).await, Err(ErrorKind::Unavailable));
    assert_eq!(db.number(QUEUED).await, 0);
}
