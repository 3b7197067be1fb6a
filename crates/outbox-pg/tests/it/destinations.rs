//! Tests of relays that state where they send a route's events.

use std::time::Duration;

use outbox_core::{Acquisition, Condition, Ownership, Renewal, RouteReport, Selection, Store as _};
use outbox_pg::outboxes::BarredRoutes;
use outbox_pg::{PgConfig, PgStore};

use crate::database::Database;

const LEASE: Duration = Duration::from_secs(600);

fn relay(database: &Database, address: Option<&str>) -> PgStore {
    let store = PgStore::new(&PgConfig::new(database.url()), "test").unwrap();
    store.set_report("orders", report(address));
    store
}

/// Returns the report of a relay that reaches its destination.
fn report(address: Option<&str>) -> RouteReport {
    let mut report = RouteReport::default();
    report.address = address.map(str::to_owned);
    report.can_deliver = Some(true);
    report
}

async fn try_join(store: &PgStore) -> Acquisition {
    store.acquire(&Selection::everything("orders"), LEASE).await.unwrap()
}

async fn join(store: &PgStore) -> Ownership {
    match try_join(store).await {
        Acquisition::Owned(ownership) => ownership,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn route_is_shared_only_with_the_same_address_or_none() {
    let database = Database::migrated("addresses");
    let [first, same, silent, other] = [Some("a"), Some("a"), None, Some("b")].map(|address| relay(&database, address));

    // The owner has yet to renew its lease.
    let owned = join(&first).await;
    let difference = "`orders` goes to `b` instead of `a`".to_owned();
    assert_eq!(try_join(&other).await, Acquisition::OtherDestination { difference });
    let waiting = join(&same).await;
    let unstated = join(&silent).await;
    silent.release(&unstated).await.unwrap();

    // The other address takes over before the remaining relay has any bucket.
    first.release(&owned).await.unwrap();
    let taken = join(&other).await;
    assert!(!taken.tokens.is_empty());
    assert!(matches!(same.take_more(&waiting).await.unwrap(), Acquisition::OtherDestination { .. }));
    let renewal = other.renew(&taken, &Condition::default()).await.unwrap();
    assert!(matches!(renewal, Renewal::Held(standing) if standing.relays == 1), "{renewal:?}");
}

#[tokio::test]
async fn relay_joins_an_owner_that_states_no_address() {
    let database = Database::migrated("no_address");
    let _owned = join(&relay(&database, None)).await;

    let joined = try_join(&relay(&database, Some("a"))).await;

    assert!(matches!(joined, Acquisition::Owned(_)), "{joined:?}");
}

#[tokio::test]
async fn relay_with_an_outage_has_no_substitute_at_another_address() {
    let database = Database::migrated("outage");
    let production = relay(&database, Some("a"));
    let owned = join(&production).await;
    let mut failing = report(Some("a"));
    failing.can_deliver = Some(false);
    failing.fault = Some("connection refused".to_owned());
    production.set_report("orders", failing);

    assert!(matches!(try_join(&relay(&database, Some("b"))).await, Acquisition::OtherDestination { .. }));
    assert!(production.renew(&owned, &Condition::default()).await.unwrap().is_held());

    let peers = production.peers("orders");
    assert!(!peers.any_works && !peers.other_routes_work, "{peers:?}");
}

#[tokio::test]
async fn process_that_would_print_a_delivered_route_stays_barred_from_it() {
    let database = Database::migrated("barred");
    let production = relay(&database, Some("a"));
    let barred = BarredRoutes::default();
    let printing = || relay(&database, Some("stdout")).with_barred_routes(barred.clone());

    let owned = join(&production).await;
    assert!(matches!(try_join(&printing()).await, Acquisition::OtherDestination { .. }));
    production.release(&owned).await.unwrap();

    assert!(matches!(try_join(&printing()).await, Acquisition::OtherDestination { .. }));
    assert!(try_join(&relay(&database, Some("stdout"))).await.owned().is_some(), "a restart lifts the bar");
}

#[tokio::test]
async fn printing_relay_compares_descriptions_with_an_owner_that_states_no_address() {
    let database = Database::migrated("described");
    let described = |address, destination: &str| {
        let (store, mut report) = (relay(&database, address), report(address));
        destination.clone_into(&mut report.destination);
        store.set_report("orders", report);
        store
    };

    for (destination, stands_by) in [("NATS", true), ("Standard output", false)] {
        let owner = described(None, destination);
        let owned = join(&owner).await;
        assert!(owner.renew(&owned, &Condition::default()).await.unwrap().is_held());

        let joined = try_join(&described(Some("stdout"), "Standard output")).await;
        assert_eq!(matches!(joined, Acquisition::OtherDestination { .. }), stands_by, "{joined:?}");
        owner.release(&owned).await.unwrap();
    }
}
