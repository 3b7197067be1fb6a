//! Tests of settles, call deadlines and connection quotas on a real server.

use outbox_fixtures::wait::{guard, until};
use outbox_testkit::services::postgres::{TestDb, require_copy};
use sqlx::Connection as _;
use sqlx::postgres::PgConnection;
use tokio::runtime::Runtime;

use outbox_core::{Condition, Ownership, Selection, StoreErrorKind};

use super::*;
use crate::db::config::PgConfig;
use crate::db::session::Pool;
use crate::migrate;
use crate::store::acquisition;
use crate::store::ownership::{self, OwnershipSql, ThisRelay};
use crate::store::renewal;
use crate::store::reports::Reports;
use crate::store::write_back::{WriteBackSql, retry_states};

/// The deadline for calls that are expected to time out.
const SHORT: Duration = Duration::from_millis(400);

const WAITING: &str = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() \
                       AND wait_event_type = 'Lock'";

async fn migrated(name: &str) -> (TestDb, PgConnection) {
    let database = require_copy(name, "outbox", |url| Runtime::new().unwrap().block_on(migrate_up(url)));
    let conn = PgConnection::connect(&database.url).await.unwrap();
    (database, conn)
}

async fn migrate_up(url: &str) {
    let mut conn = PgConnection::connect(url).await.unwrap();
    migrate::up(&mut conn, &SchemaName::default()).await.unwrap();
    conn.close().await.unwrap();
}

fn sessions(database: &TestDb, shared: u32) -> Arc<Sessions> {
    let pool = Pool::new(PgConfig::new(&database.url).connector(), SchemaName::default());
    pool.add_shared_connections(shared);
    // As after a read, so that the calls are prepared.
    pool.connections.mode_selector.record_hit();
    Sessions::of_route(&pool)
}

/// Returns a pool whose sessions use `pg_monitor`, a built-in role without privileges on the outbox.
fn pool_as_monitor(database: &TestDb) -> Arc<Pool> {
    let separator = if database.url.contains('?') { '&' } else { '?' };
    let config = PgConfig::new(format!("{}{separator}options[role]=pg_monitor", database.url));
    Pool::new(config.connector(), SchemaName::default())
}

fn relay() -> ThisRelay<'static> {
    let reports: &Reports = Box::leak(Box::default());
    ThisRelay { name: "test", standby_id: Uuid::new_v4(), keeps_history: false, queues: None, reports, detector: None }
}

async fn acquire(sessions: &Sessions, sql: &OwnershipSql, lease: Duration) -> Ownership {
    let route = Selection::everything("orders");
    acquisition::join(sessions, sql, relay(), &route, lease).await.unwrap().owned().unwrap()
}

async fn count(conn: &mut PgConnection, query: &'static str) -> i64 {
    sqlx::query_scalar(query).fetch_one(conn).await.unwrap()
}

async fn await_no_lock_waiters(conn: &mut PgConnection) {
    until("no backend waits for the lock", async || count(conn, WAITING).await == 0).await;
}

#[tokio::test]
async fn timed_out_store_calls_do_not_pile_up_as_server_sessions_waiting_for_a_lock() {
    let (database, mut conn) = migrated("pile_up").await;
    let mut watch = PgConnection::connect(&database.url).await.unwrap();
    let sessions = sessions(&database, 2);
    let mut settler = Settler { deadline: SHORT, ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };
    let mut write_back_sql = WriteBackSql::new(&SchemaName::default(), LockWait::Unlimited);
    write_back_sql.deadline = SHORT;
    let event_id = EventId::from_uuid(Uuid::now_v7());
    let (plain, retried) = (
        [Confirmed { id: 1, event_id, retried: false, locked: false }],
        [Confirmed { id: 1, event_id, retried: true, locked: false }],
    );
    conn.execute("BEGIN; LOCK TABLE outbox.events IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let timed_out = settler.settle(&sessions, &plain, History::Off, None).await.unwrap_err();
    assert_eq!(timed_out.kind(), StoreErrorKind::Unavailable, "{timed_out}");
    settler.settle(&sessions, &retried, History::Off, None).await.unwrap_err();
    retry_states(&sessions, &write_back_sql, &[(1, event_id)]).await.unwrap_err();
    // The lock is still held, so only the server can end these calls.
    await_no_lock_waiters(&mut watch).await;

    conn.execute("COMMIT").await.unwrap();
    settler.deadline = DEADLINE;
    settler.settle(&sessions, &plain, History::Off, None).await.unwrap();
}

#[tokio::test]
async fn deadline_of_a_settle_is_also_its_statement_timeout() {
    let (database, mut conn) = migrated("statement_timeout").await;
    let record = "CREATE TABLE timeouts (timeout interval);
                  CREATE FUNCTION record_timeout() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
                    INSERT INTO public.timeouts VALUES (current_setting('statement_timeout')::interval); RETURN NULL;
                  END $$;
                  CREATE TRIGGER record_timeout AFTER DELETE ON outbox.events EXECUTE FUNCTION record_timeout()";
    conn.execute(record).await.unwrap();
    let sessions = sessions(&database, 2);
    let settler =
        Settler { deadline: Duration::from_hours(1), ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };

    // An event that was found locked goes straight to the second attempt.
    for locked in [false, true] {
        let event = [Confirmed { id: 1, event_id: EventId::from_uuid(Uuid::now_v7()), retried: true, locked }];
        settler.settle(&sessions, &event, History::Off, None).await.unwrap();
    }
    let as_deadline = "SELECT count(*) FROM timeouts WHERE timeout BETWEEN '50 minutes' AND '1 hour'";
    assert_eq!(count(&mut conn, as_deadline).await, 2);
}

#[tokio::test]
async fn renewal_times_out_after_a_third_of_the_lease() {
    let (database, mut conn) = migrated("slow_renewal").await;
    let mut watch = PgConnection::connect(&database.url).await.unwrap();
    let sessions = sessions(&database, 0);
    let sql = OwnershipSql::new(&SchemaName::default(), LockWait::Unlimited);
    let owned = Ownership { lease: SHORT * 3, ..acquire(&sessions, &sql, Duration::from_secs(60)).await };
    conn.execute("BEGIN; LOCK TABLE outbox.relays IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let timed_out = renewal::renew(&sessions, &sql, &owned, &Condition::default(), relay()).await.unwrap_err();
    assert_eq!(timed_out.kind(), StoreErrorKind::Unavailable);
    // The client and the server both time out after a third of the lease. Either may report it first.
    let cause = format!("{timed_out:?}");
    assert!(cause.contains("within 400ms") || cause.contains("canceling statement"), "{cause}");
    await_no_lock_waiters(&mut watch).await;
    conn.execute("ROLLBACK").await.unwrap();
}

#[tokio::test]
async fn renewal_succeeds_while_all_work_connections_are_busy() {
    let (database, _) = migrated("reserved").await;
    let sessions = sessions(&database, 0);
    let sql = OwnershipSql::new(&SchemaName::default(), LockWait::Unlimited);
    let lease = Duration::from_secs(60);
    let owned = acquire(&sessions, &sql, lease).await;
    let (_read, _settle) = (sessions.open().await.unwrap(), sessions.open().await.unwrap());
    let third = tokio::time::timeout(SHORT, sessions.open()).await;
    assert!(third.is_err(), "the route must not exceed its quota");
    assert!(renewal::renew(&sessions, &sql, &owned, &Condition::default(), relay()).await.unwrap().is_held());
    ownership::release_route(&sessions, &sql, &owned).await.unwrap();
}

#[tokio::test]
async fn stalled_route_does_not_use_connections_reserved_for_another_route() {
    let (database, _) = migrated("budgets").await;
    let pool = Pool::new(PgConfig::new(&database.url).connector(), SchemaName::default());
    pool.add_shared_connections(1);
    let (hanging, other) = (Sessions::of_route(&pool), Sessions::of_route(&pool));
    let mut held = Vec::new();
    for _ in 0..3 {
        held.push(hanging.open().await.unwrap());
    }
    assert!(tokio::time::timeout(SHORT, hanging.open()).await.is_err(), "the quota is two reserved and one shared");
    let _both = (other.open().await.unwrap(), other.open().await.unwrap());
    assert!(tokio::time::timeout(SHORT, other.open()).await.is_err(), "the route must not exceed its quota");
    let sql = OwnershipSql::new(&SchemaName::default(), LockWait::Unlimited);
    let owned = acquire(&hanging, &sql, Duration::from_secs(60)).await;
    assert!(renewal::renew(&hanging, &sql, &owned, &Condition::default(), relay()).await.unwrap().is_held());
    held.pop().unwrap().roll_back().await.unwrap();
    other.open().await.unwrap().keep();
}

#[tokio::test]
async fn lock_on_the_history_table_makes_settling_fail_only_if_history_is_enabled() {
    let (database, mut conn) = migrated("locked_history").await;
    let sessions = sessions(&database, 2);
    let mut settler =
        Settler { deadline: Duration::from_secs(1), ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };
    let event = [Confirmed { id: 1, event_id: EventId::from_uuid(Uuid::now_v7()), retried: false, locked: false }];
    conn.execute("BEGIN; LOCK TABLE outbox.history IN ACCESS EXCLUSIVE MODE").await.unwrap();
    let error = settler.settle(&sessions, &event, History::Kept, None).await.unwrap_err();
    assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");

    // Only the first call is expected to time out.
    settler.deadline = DEADLINE;
    settler.settle(&sessions, &event, History::Off, None).await.unwrap();
    conn.execute("ROLLBACK").await.unwrap();
    settler.settle(&sessions, &event, History::Kept, None).await.unwrap();
}

#[tokio::test]
async fn event_stays_if_its_deletion_or_its_copy_is_refused() {
    let (database, mut conn) = migrated("blamed_history").await;
    let grants = "GRANT USAGE ON SCHEMA outbox TO pg_monitor; GRANT ALL ON ALL TABLES IN SCHEMA outbox TO pg_monitor";
    let sessions = Sessions::of_route(&pool_as_monitor(&database));

    let insert = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                  VALUES ('a', 'b', 'c', '1') RETURNING id, event_id";
    let (id, event_id): (i64, Uuid) = sqlx::query_as(insert).fetch_one(&mut conn).await.unwrap();
    let event = [Confirmed { id, event_id: EventId::from_uuid(event_id), retried: false, locked: false }];

    let deferred_trigger = "CREATE FUNCTION refuse() RETURNS trigger LANGUAGE plpgsql
                            AS 'BEGIN RAISE ''refused''; END';
                            CREATE CONSTRAINT TRIGGER refuse AFTER DELETE ON outbox.events INITIALLY DEFERRED
                            FOR EACH ROW EXECUTE FUNCTION refuse()";
    for (fault, expected) in [
        ("REVOKE INSERT ON outbox.history FROM pg_monitor", StoreErrorKind::Unprepared),
        ("REVOKE DELETE ON outbox.events FROM pg_monitor", StoreErrorKind::Unprepared),
        (deferred_trigger, StoreErrorKind::Failed),
    ] {
        conn.execute(grants).await.unwrap();
        conn.execute(fault).await.unwrap();

        let settler = Settler { deadline: guard(), ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };
        let error = settler.settle(&sessions, &event, History::Kept, None).await.unwrap_err();
        assert_eq!(error.kind(), expected, "{fault}: {error}");
        assert_eq!(count(&mut conn, "SELECT count(*) FROM outbox.events").await, 1, "{fault}");
    }
}

/// The range also contains unacknowledged events, and a row ID that another event had before a restore.
#[tokio::test]
async fn settling_a_range_of_row_ids_keeps_the_unacknowledged_events_in_that_range() {
    let (database, mut conn) = migrated("settled_range").await;
    let (sessions, settler) = (sessions(&database, 2), Settler::new(&SchemaName::default(), LockWait::Unlimited));
    let nil = Uuid::nil();
    for history in [History::Off, History::Kept] {
        let insert = "INSERT INTO outbox.events (event_id, aggregate_type, aggregate_id, event_type, payload)
                      SELECT CASE n WHEN 3 THEN $1 ELSE gen_random_uuid() END, 'a', 'b', 'c', '1'
                        FROM generate_series(1, 6) AS n RETURNING id, event_id";
        let events: Vec<(i64, Uuid)> = sqlx::query_as(insert).bind(nil).fetch_all(&mut conn).await.unwrap();
        let confirmed = |index: usize, event_id| Confirmed {
            id: events[index].0,
            event_id: EventId::from_uuid(event_id),
            retried: false,
            locked: false,
        };
        let own = |index: usize| confirmed(index, events[index].1);
        let gone = [own(5), own(0), confirmed(3, Uuid::now_v7()), own(1)];
        assert!(settler.settle(&sessions, &gone, history, None).await.unwrap().is_empty());
        let left = "DELETE FROM outbox.events RETURNING id";
        let mut left: Vec<i64> = sqlx::query_scalar(left).fetch_all(&mut conn).await.unwrap();
        left.sort_unstable();
        assert_eq!(left, [events[2].0, events[3].0, events[4].0], "{history:?}");
    }
    let copies: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.history").fetch_one(&mut conn).await.unwrap();
    assert_eq!(copies, 3);
}

/// The role may not use PL/pgSQL, which a hardened database can revoke.
#[tokio::test]
async fn fenced_settle_deletes_only_on_the_server_that_was_read() {
    let (database, mut conn) = migrated("fenced").await;
    let harden = "REVOKE USAGE ON LANGUAGE plpgsql FROM PUBLIC;
                  GRANT USAGE ON SCHEMA outbox TO pg_monitor; GRANT ALL ON ALL TABLES IN SCHEMA outbox TO pg_monitor";
    conn.execute(harden).await.unwrap();
    let pool = pool_as_monitor(&database);
    pool.add_shared_connections(2);
    pool.connections.mode_selector.record_hit();
    let (sessions, settler) = (Sessions::of_route(&pool), Settler::new(&SchemaName::default(), LockWait::Unlimited));
    let insert =
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', 'b', 'c', '1')
                  RETURNING id, event_id, (extract(epoch FROM pg_postmaster_start_time()) * 1000000)::bigint";
    let count = "SELECT count(*) FROM outbox.events";
    for (history, locked) in [(History::Off, false), (History::Kept, false), (History::Off, true)] {
        let (id, event_id, started): (i64, Uuid, i64) = sqlx::query_as(insert).fetch_one(&mut conn).await.unwrap();
        let event = [Confirmed { id, event_id: EventId::from_uuid(event_id), retried: false, locked }];
        let fence = ServerFence::default();
        fence.set(0);
        let error = settler.settle(&sessions, &event, history, Some(&fence)).await.unwrap_err();
        assert_eq!(error.kind(), StoreErrorKind::Restarted, "{error}");
        assert_eq!(sqlx::query_scalar::<_, i64>(count).fetch_one(&mut conn).await.unwrap(), 1);
        fence.set(started);
        settler.settle(&sessions, &event, history, Some(&fence)).await.unwrap();
        assert_eq!(sqlx::query_scalar::<_, i64>(count).fetch_one(&mut conn).await.unwrap(), 0);
    }
}

mod slow {
    use super::*;

    /// A lock on the whole `events` table blocks every settle. It must not be attributed to one event or to `history`.
    #[tokio::test]
    async fn locked_events_table_is_reported_as_unavailable() {
        let (database, mut conn) = migrated("locked_table").await;
        let sessions = sessions(&database, 2);
        let settler =
            Settler { deadline: Duration::from_secs(1), ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };
        let insert =
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', 'b', 'c', '1')";
        conn.execute(insert).await.unwrap();
        let event_id: Uuid =
            sqlx::query_scalar("SELECT event_id FROM outbox.events").fetch_one(&mut conn).await.unwrap();
        let event = [Confirmed { id: 1, event_id: EventId::from_uuid(event_id), retried: false, locked: false }];
        conn.execute("BEGIN; LOCK TABLE outbox.events IN ACCESS EXCLUSIVE MODE").await.unwrap();
        for history in [History::Kept, History::Kept, History::Off] {
            let error = settler.settle(&sessions, &event, history, None).await.unwrap_err();
            assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
        }
        let mut watch = PgConnection::connect(&database.url).await.unwrap();
        await_no_lock_waiters(&mut watch).await;
        let settler = Settler { deadline: guard(), ..Settler::new(&SchemaName::default(), LockWait::Unlimited) };
        let (settled, ()) = tokio::join!(settler.settle(&sessions, &event, History::Kept, None), async {
            let waits = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock' \
                         AND query LIKE '%SKIP LOCKED%'";
            until("the second attempt waits for the table lock", async || count(&mut watch, waits).await > 0).await;
            conn.execute("COMMIT").await.unwrap();
        });
        assert_eq!(settled.unwrap(), [0; 0]);
        let kept: i64 = sqlx::query_scalar("SELECT count(*) FROM outbox.history").fetch_one(&mut conn).await.unwrap();
        assert_eq!(kept, 1);
    }
}
