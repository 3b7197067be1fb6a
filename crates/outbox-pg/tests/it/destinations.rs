//! Tests of relays that state where they send a route's events.

use std::time::Duration;

use outbox_core::{Acquisition, Condition, Filter, Ownership, Renewal, RouteReport, Routes, Selection, Store as _};
use outbox_pg::{PgConfig, PgStore};

use crate::database::Database;

const LEASE: Duration = Duration::from_secs(600);

fn relay(database: &Database) -> PgStore {
    PgStore::new(&PgConfig::new(database.url()), "test").unwrap()
}

/// Returns the report of a relay that reaches its destination.
fn report(address: Option<&str>) -> RouteReport {
    let mut report = RouteReport::default();
    report.address = address.map(str::to_owned);
    report.can_deliver = true;
    report
}

async fn try_join(store: &PgStore, address: Option<&str>) -> Acquisition {
    store.acquire(&Selection::everything("orders"), LEASE, &report(address)).await.unwrap()
}

#[track_caller]
fn assert_waits_for_address(result: &Acquisition) {
    assert!(matches!(result, Acquisition::Standby { difference, .. } if difference.contains("goes to")), "{result:?}");
}

async fn join(store: &PgStore, address: Option<&str>) -> Ownership {
    match try_join(store, address).await {
        Acquisition::Owned(ownership) => ownership,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn route_is_shared_only_with_the_same_address_or_none() {
    let database = Database::migrated("addresses");
    let [first, same, silent, other] = [(); 4].map(|()| relay(&database));

    // The owner has yet to renew its lease.
    let owned = join(&first, Some("a")).await;
    let difference = "`orders` goes to `b` instead of `a`".to_owned();
    assert_eq!(try_join(&other, Some("b")).await, Acquisition::Standby { difference, is_paused: false });
    let waiting = join(&same, Some("a")).await;
    let unstated = join(&silent, None).await;
    silent.release(&unstated).await.unwrap();

    // The other address takes over before the remaining relay has any bucket.
    first.release(&owned).await.unwrap();
    let taken = join(&other, Some("b")).await;
    assert!(!taken.tokens.is_empty());
    assert_waits_for_address(&same.take_more(&waiting).await.unwrap());
    let renewal = other.renew(&taken, &Condition::default(), &report(Some("b"))).await.unwrap();
    assert!(matches!(renewal, Renewal::Held { standing, .. } if standing.relays == 1), "{renewal:?}");
}

#[tokio::test]
async fn relay_joins_an_owner_that_states_no_address() {
    let database = Database::migrated("no_address");
    let _owned = join(&relay(&database), None).await;

    let joined = try_join(&relay(&database), Some("a")).await;

    assert!(matches!(joined, Acquisition::Owned(_)), "{joined:?}");
}

#[tokio::test]
async fn relay_with_an_outage_has_no_substitute_at_another_address() {
    let database = Database::migrated("outage");
    let production = relay(&database);
    let owned = join(&production, Some("a")).await;
    let mut failing = report(Some("a"));
    failing.can_deliver = false;
    failing.fault = Some("connection refused".to_owned());

    assert_waits_for_address(&try_join(&relay(&database), Some("b")).await);
    let renewal = production.renew(&owned, &Condition::default(), &failing).await.unwrap();

    let Renewal::Held { peers, .. } = renewal else { panic!("the lease was lost") };
    assert!(!peers.any_works && !peers.other_routes_work, "{peers:?}");
}

#[tokio::test]
async fn printing_relay_takes_only_events_that_have_had_no_other_destination() {
    let database = Database::migrated("barred");
    let orders = || Filter::default().aggregate_types(["order"]).unwrap();
    let acquire = async |address, routes: &Routes, route: &str| {
        let store = relay(&database);
        let acquisition = store.acquire(&routes.selection(route).unwrap(), LEASE, &report(address)).await.unwrap();
        let Acquisition::Owned(ownership) = acquisition else { return false };
        store.release(&ownership).await.unwrap();
        true
    };
    let original = Routes::new([("orders", orders())]).unwrap();
    let renamed = Routes::new([("sales", orders()), ("rest", Filter::default())]).unwrap();

    assert!(acquire(Some("stdout"), &original, "orders").await);
    assert!(acquire(Some("memory "), &original, "orders").await);
    assert!(!acquire(Some("stdout"), &original, "orders").await);
    // The route is now recorded as 0.2.0 has left it after `memory:`.
    assert!(acquire(Some("memory "), &original, "orders").await);
    assert!(acquire(None, &original, "orders").await);
    assert!(!acquire(Some("stdout"), &original, "orders").await);
    assert!(!acquire(Some("memory "), &original, "orders").await);
    assert!(acquire(Some("memory a + nats b:4222 orders"), &original, "orders").await);
    assert!(!acquire(Some("stdout"), &Routes::everything("all"), "all").await);

    // The first of these activates the new routes.
    assert!(acquire(Some("stdout"), &renamed, "rest").await);
    assert!(!acquire(Some("stdout"), &renamed, "sales").await);
    assert!(!acquire(Some("memory "), &renamed, "sales").await);
    assert!(acquire(Some("b"), &renamed, "sales").await);
}

#[tokio::test]
async fn relay_takes_over_from_a_printing_one_at_once() {
    for (name, route) in [("evicted", "orders"), ("evicted_routes", "all")] {
        let database = Database::migrated(name);
        let printing = relay(&database);
        let prints = report(Some("stdout"));
        let selection = Selection::everything(route);
        let printed = printing.acquire(&selection, LEASE, &prints).await.unwrap().owned().unwrap();

        let taken = join(&relay(&database), Some("a")).await;

        assert_eq!(taken.tokens.len(), 64);
        assert!(taken.deaths.is_empty());
        assert!(!printing.renew(&printed, &Condition::default(), &prints).await.unwrap().is_held());
        let again = printing.acquire(&selection, LEASE, &prints).await.unwrap();
        assert_waits_for_address(&again);
    }
}

#[tokio::test]
async fn printing_relay_stands_by_for_an_owner_that_states_no_address() {
    let database = Database::migrated("unstated");
    let _owned = join(&relay(&database), None).await;

    let joined = try_join(&relay(&database), Some("stdout")).await;

    assert_waits_for_address(&joined);
}
