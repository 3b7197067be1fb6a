//! Tests of ownership and fencing under concurrency, delays on the database clock, and the relay role's privileges.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    Acquisition, Buckets, Change, Claimed, Condition, Ownership, RouteReport, Selection, Store, WriteBack,
    WriteBackStatus,
};
use outbox_fixtures::tier::workload;
use outbox_pg::{PgConfig, PgStore, SchemaName, migrate};
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::task::JoinSet;

use crate::database::{Database, run};
use crate::lane::{ROUTE, Reader, WAITING, forward, ids, insert, wait_until};

const LEASE: Duration = Duration::from_secs(600);

fn store(database: &Database) -> Arc<PgStore> {
    Arc::new(PgStore::new(&PgConfig::new(database.url()), "test").unwrap())
}

fn change(event: &Claimed, change: Change) -> WriteBack {
    WriteBack {
        id: event.envelope.id,
        event_id: event.envelope.event_id,
        bucket: event.bucket,
        attempts: 1,
        crashes: 0,
        kind: "failed",
        error: "no".to_owned(),
        change,
    }
}

async fn expire_leases(conn: &mut PgConnection) {
    run(conn, "UPDATE outbox.relays SET lease_end = clock_timestamp() - interval '1 millisecond'").await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_of_concurrently_joining_relays_acquires_buckets() {
    let database = Database::migrated("claims");
    let stores: Vec<_> = (0..8).map(|_| store(&database)).collect();
    let mut conn = database.connect().await;
    let mut last_token = 0;
    // The first round also creates the bucket rows. Later rounds follow a clean release or expired leases in turn.
    for round in 0..workload(3, 6, 6) {
        let mut claims = JoinSet::new();
        for store in &stores {
            let store = Arc::clone(store);
            claims.spawn(async move {
                store.acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default()).await.unwrap()
            });
        }
        let mut members = Vec::new();
        for claim in claims.join_all().await {
            let Acquisition::Owned(ownership) = claim else { panic!("{claim:?}") };
            members.push(ownership);
        }
        // The first relay to join acquires all free buckets. The others wait for a rebalance.
        let owners: Vec<&Ownership> = members.iter().filter(|member| !member.tokens.is_empty()).collect();
        let [owner] = owners.as_slice() else { panic!("round {round}: {owners:?}") };
        let first = owner.tokens[&0];
        assert!(owner.tokens.len() == 64 && first > last_token, "{owner:?}");
        assert!(owner.tokens.values().all(|token| *token == first), "{owner:?}");
        last_token = first;
        assert!(stores[3].renew(owner, &Condition::default(), &RouteReport::default()).await.unwrap().is_held());
        if round % 2 == 0 {
            for member in &members {
                stores[1].release(member).await.unwrap();
            }
        } else {
            expire_leases(&mut conn).await;
        }
    }
}

#[tokio::test]
async fn takeover_waits_for_a_concurrent_lease_renewal_and_succeeds_only_if_it_rolls_back() {
    let database = Database::migrated("renewals");
    let (first, second) = (store(&database), store(&database));
    let (mut renewing, mut watch) = (database.connect().await, database.connect().await);
    let owner =
        first.acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default()).await.unwrap().owned().unwrap();
    for commits in [true, false] {
        expire_leases(&mut watch).await;
        let renew = "BEGIN; UPDATE outbox.relays SET lease_end = clock_timestamp() + interval '1 hour'";
        run(&mut renewing, renew).await.unwrap();
        let claim = tokio::spawn({
            let second = Arc::clone(&second);
            async move {
                second.acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default()).await.unwrap().owned()
            }
        });
        wait_until(&mut watch, WAITING).await;
        run(&mut renewing, if commits { "COMMIT" } else { "ROLLBACK" }).await.unwrap();
        assert_eq!(claim.await.unwrap().is_none(), commits);
        assert_eq!(
            first.renew(&owner, &Condition::default(), &RouteReport::default()).await.unwrap().is_held(),
            commits,
            "renewal fails for the relay that lost the route"
        );
    }
}

#[tokio::test]
async fn write_back_that_waited_for_a_bucket_takeover_checks_the_new_fencing_token() {
    let database = Database::migrated("fence");
    let (mut taking, mut watch) = (database.connect().await, database.connect().await);
    for aggregate in ["a", "b", "c"] {
        insert(&mut watch, aggregate).await;
    }
    let mut reader = Reader::open(database.url()).await;
    let events = reader.read(10).await.events;
    for (commits, expected) in [(false, WriteBackStatus::Done), (true, WriteBackStatus::Fenced)] {
        run(&mut taking, "BEGIN; UPDATE outbox.buckets SET token = token + 1").await.unwrap();
        let changes = [
            change(&events[0], Change::Retry { delay: Duration::from_secs(1) }),
            change(&events[1], Change::Retry { delay: Duration::from_secs(1) }),
            change(&events[2], Change::Dead),
        ];
        let write = tokio::spawn({
            let (store, ownership) = (Arc::clone(&reader.store), reader.ownership.clone());
            let changes = if commits { changes.to_vec() } else { changes[..2].to_vec() };
            async move { store.write_back(&ownership, &changes).await.unwrap() }
        });
        wait_until(&mut watch, WAITING).await;
        run(&mut taking, if commits { "COMMIT" } else { "ROLLBACK" }).await.unwrap();
        let statuses = write.await.unwrap();
        assert!(statuses.iter().all(|status| *status == expected), "{statuses:?}");
    }
    let counts = "SELECT (SELECT count(*) FROM outbox.events) = 3 AND (SELECT count(*) FROM outbox.retries) = 2 \
                  AND (SELECT count(*) FROM outbox.dead_letters) = 0";
    wait_until(&mut watch, counts).await;
    // Conversely, a takeover does not wait for a write-back. It skips the locked bucket and acquires it later.
    let locked = "BEGIN; SELECT bucket FROM outbox.buckets WHERE bucket = 5 FOR SHARE";
    run(&mut taking, locked).await.unwrap();
    expire_leases(&mut watch).await;
    let owned = reader
        .store
        .acquire(&Selection::everything(ROUTE), LEASE, &RouteReport::default())
        .await
        .unwrap()
        .owned()
        .unwrap();
    assert_eq!(owned.buckets(), Buckets::ALL.difference(Buckets::NONE.with(5)));
    run(&mut taking, "COMMIT").await.unwrap();
    let owned = reader.store.take_more(&owned).await.unwrap().owned().unwrap();
    assert_eq!(owned.buckets(), Buckets::ALL);
}

#[tokio::test]
async fn retry_delays_and_leases_use_database_clock() {
    let database = Database::migrated("clock");
    let mut conn = database.connect().await;
    insert(&mut conn, "a").await;
    let mut reader = Reader::open(database.url()).await;
    let events = reader.read(10).await.events;
    for seconds in [0, 1, 3600] {
        let delay = Duration::from_secs(seconds);
        let before: f64 = clock(&mut conn, "clock_timestamp()").await;
        reader.store.write_back(&reader.ownership, &[change(&events[0], Change::Retry { delay })]).await.unwrap();
        let after: f64 = clock(&mut conn, "clock_timestamp()").await;
        let due: f64 = clock(&mut conn, "(SELECT next_attempt_at FROM outbox.retries)").await;
        let delay = delay.as_secs_f64();
        assert!((before + delay..=after + delay).contains(&due), "{before} + {delay} <= {due} <= {after} + {delay}");
    }
    // External tools can write any timestamp. The database clock, not the relay's, decides whether the retry is due.
    for (when, is_due) in [("-infinity", true), ("infinity", false), ("294276-01-01", false), ("1970-01-01", true)] {
        run(&mut conn, &format!("UPDATE outbox.retries SET next_attempt_at = '{when}'")).await.unwrap();
        let mut lane = reader.open_another_lane().await;
        let again = lane.read(forward(10)).await.unwrap().events;
        let due_in = again[0].retrying.unwrap().due_in;
        assert_eq!(due_in.is_zero(), is_due, "{when}: {due_in:?}");
    }
    let before = clock(&mut conn, "clock_timestamp()").await;
    assert!(
        reader.store.renew(&reader.ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held()
    );
    let end = clock(&mut conn, "(SELECT lease_end FROM outbox.relays)").await;
    let after = clock(&mut conn, "clock_timestamp()").await;
    assert!((before + 600.0..=after + 600.0).contains(&end));
}

async fn clock(conn: &mut PgConnection, time: &str) -> f64 {
    let sql = AssertSqlSafe(format!("SELECT extract(epoch FROM {time})::float8"));
    sqlx::query_scalar(sql).persistent(false).fetch_one(conn).await.unwrap()
}

#[tokio::test]
async fn relay_role_has_privileges_for_store_operations() {
    let database = Database::migrated("relay_rights");
    let mut conn = database.connect().await;
    run(&mut conn, &migrate::roles_sql(&SchemaName::default())).await.unwrap();
    let role = format!("relay_{}", database.name());
    // The store must not depend on the role's default isolation level.
    let create = format!(
        "CREATE ROLE \"{role}\" LOGIN IN ROLE outbox_relay; \
         ALTER ROLE \"{role}\" SET default_transaction_isolation = 'serializable'"
    );
    run(&mut conn, &create).await.unwrap();
    let mut written = Vec::new();
    for aggregate in ["a", "b", "c"] {
        written.push(insert(&mut conn, aggregate).await);
    }
    let url = database.url().replace("postgres://postgres", &format!("postgres://{role}"));
    assert!(url.contains(&role));
    let mut reader = Reader::open(&url).await;
    let events = reader.read(10).await.events;
    assert_eq!(ids(&events), written);
    let changes = [change(&events[0], Change::Retry { delay: Duration::ZERO }), change(&events[1], Change::Dead)];
    let statuses = reader.store.write_back(&reader.ownership, &changes).await.unwrap();
    assert_eq!(statuses, [WriteBackStatus::Done; 2]);
    let waiting = [(events[0].envelope.id, events[0].envelope.event_id)];
    reader.store.retry_states(ROUTE, &waiting).await.unwrap();
    reader.settle(&events).await;
    reader.assert_no_unread_events().await;
    assert!(
        reader.store.renew(&reader.ownership, &Condition::default(), &RouteReport::default()).await.unwrap().is_held()
    );
    reader.release().await;
    reader.store.close().await;
    drop(reader);
    let drop_role = format!("DROP OWNED BY \"{role}\"; DROP ROLE \"{role}\"");
    run(&mut conn, &drop_role).await.unwrap();
}
