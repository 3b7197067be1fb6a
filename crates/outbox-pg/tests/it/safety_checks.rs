//! Tests that the store rejects configurations that could lose or duplicate events.

use std::time::Duration;

use outbox_core::{RouteReport, Selection, Store as _, StoreErrorKind};
use outbox_pg::{PgConfig, PgStore};
use sqlx::{Connection as _, Executor as _, PgConnection};

use crate::database::Database;

const LEASE: Duration = Duration::from_secs(600);

#[tokio::test]
async fn route_cannot_be_acquired_under_a_new_name_until_it_is_released_under_the_old_one() {
    let database = Database::migrated("refusals_routes");
    let store = PgStore::new(&PgConfig::new(database.url()), "one").unwrap();
    let other = PgStore::new(&PgConfig::new(database.url()), "two").unwrap();
    let owned = store
        .acquire(&Selection::everything("orders"), LEASE, &RouteReport::default())
        .await
        .unwrap()
        .owned()
        .expect("the route is unowned");
    assert_eq!(
        other.acquire(&Selection::everything("renamed"), LEASE, &RouteReport::default()).await.unwrap().owned(),
        None
    );
    assert_eq!(
        other.acquire(&Selection::everything("orders"), LEASE, &RouteReport::default()).await.unwrap().owned(),
        None
    );
    store.release(&owned).await.unwrap();
    assert!(
        other
            .acquire(&Selection::everything("renamed"), LEASE, &RouteReport::default())
            .await
            .unwrap()
            .owned()
            .is_some()
    );
    assert_eq!(
        store.acquire(&Selection::everything("orders"), LEASE, &RouteReport::default()).await.unwrap().owned(),
        None
    );
}

#[tokio::test]
async fn opening_a_lane_fails_if_the_id_sequence_caches_values_or_row_level_security_applies() {
    let database = Database::migrated("refusals_reader");
    let mut admin = PgConnection::connect(database.url()).await.unwrap();
    let store = PgStore::new(&PgConfig::new(database.url()), "one").unwrap();
    let owned = store
        .acquire(&Selection::everything("orders"), LEASE, &RouteReport::default())
        .await
        .unwrap()
        .owned()
        .expect("the route is unowned");
    assert!(store.open_lane(&owned).await.is_ok());

    admin.execute("ALTER SEQUENCE outbox.events_id_seq CACHE 10").await.unwrap();
    let error = store.open_lane(&owned).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unprepared);
    assert!(error.to_string().contains("CACHE 1"), "{error}");
    admin.execute("ALTER SEQUENCE outbox.events_id_seq CACHE 1").await.unwrap();

    let relay = format!("relay_{}", database.name());
    let grants = format!(
        "CREATE ROLE \"{relay}\" LOGIN; GRANT USAGE ON SCHEMA outbox TO \"{relay}\";
         GRANT SELECT ON outbox.events TO \"{relay}\"; ALTER TABLE outbox.events ENABLE ROW LEVEL SECURITY"
    );
    admin.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(grants))).await.unwrap();
    let url = database.url().replacen("postgres@", &format!("{relay}@"), 1);
    let hidden = PgStore::new(&PgConfig::new(url), "two").unwrap();
    let error = hidden.open_lane(&owned).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unprepared);
    assert!(error.to_string().contains("row-level security"), "{error}");
    let drop = format!("DROP OWNED BY \"{relay}\"; DROP ROLE \"{relay}\"");
    admin.execute(sqlx::raw_sql(sqlx::AssertSqlSafe(drop))).await.unwrap();
}

/// The `DETAIL` field of a constraint violation includes the row's values: "Failing row contains (…)".
#[tokio::test]
async fn constraint_violation_error_omits_the_values_of_the_rejected_row() {
    let database = Database::migrated("refusals_detail");
    let mut admin = PgConnection::connect(database.url()).await.unwrap();
    admin.execute("ALTER TABLE outbox.relays ADD CONSTRAINT house_rule CHECK (version = '')").await.unwrap();
    let store = PgStore::new(&PgConfig::new(database.url()), "hunter2").unwrap();
    let error = store.acquire(&Selection::everything("orders"), LEASE, &RouteReport::default()).await.unwrap_err();
    let mut shown = format!("{error} {error:?} {error:#?}");
    let mut cause = std::error::Error::source(&error);
    while let Some(source) = cause {
        shown.push_str(&format!(" {source} {source:?}"));
        cause = source.source();
    }
    assert!(shown.contains("house_rule") && !shown.contains("hunter2"), "{shown}");
}
