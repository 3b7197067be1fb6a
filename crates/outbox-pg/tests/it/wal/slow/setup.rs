//! Tests of capture setup without a superuser, with database-level settings, and after changes of ownership.

use outbox_pg::operator::Operator;
use outbox_pg::wal::Start;
use outbox_testkit::services::postgres::require_major;
use sqlx::Executor as _;

use crate::wal::fixture::{Fixture, TABLE, insert, logical};

#[tokio::test]
async fn setup_script_runs_without_a_superuser() {
    let roles = "CREATE ROLE app; CREATE ROLE ready REPLICATION; CREATE ROLE managed;
        GRANT CREATE ON DATABASE postgres TO app; GRANT USAGE ON SCHEMA outbox TO app;
        ALTER TABLE outboxevent OWNER TO app; ALTER TABLE outbox.capture_position OWNER TO app";
    let mut pg = Fixture::with(logical(), &format!("{TABLE}; {roles}")).await;
    for (login, preparation) in [
        ("ready", "SELECT"),
        ("managed", "CREATE ROLE rds_replication; GRANT rds_replication TO app WITH ADMIN OPTION"),
    ] {
        pg.sql(preparation).await;
        pg.config = pg.config.with_url(format!("postgres://{login}@127.0.0.1/postgres"));
        pg.session(&format!("SET ROLE app; {}", pg.admin().setup_sql().unwrap())).await;
        pg.sql("DROP PUBLICATION app").await;
    }
    assert_eq!(pg.sql("SELECT pg_has_role('managed', 'rds_replication', 'USAGE')").await, "t");
}

#[tokio::test]
async fn transaction_timeout_does_not_end_a_backfill_on_postgres_17() {
    let mut pg = Fixture::with(logical(), &format!("{TABLE}; {}", insert("old"))).await;
    require_major(&pg.server.url(), 17);
    pg.config.batch_size = 1;
    pg.publish().await;
    pg.sql("ALTER DATABASE postgres SET transaction_timeout = '2s'").await;
    let (admin, operator) = (pg.admin(), Operator::default());
    let mut lock = pg.session("SET transaction_timeout = 0; BEGIN; LOCK outbox.events IN SHARE MODE").await;

    // The table lock makes the backfill wait, so its transactions on both connections outlast `transaction_timeout`.
    let start = Start::Backfill { order_by: "type".to_owned(), since: None };
    let (copied, ()) = tokio::join!(admin.init(&start, &operator, drop), async {
        pg.until("pg_stat_activity WHERE wait_event = 'relation' AND xact_start < now() - interval '2.5 s'").await;
        lock.execute("COMMIT").await.unwrap();
    });
    assert_eq!(copied, Ok(Some(1)));
}

#[tokio::test]
async fn changing_the_owner_of_a_table_or_publication_does_not_halt_capture() {
    let ddl = format!("{TABLE}; CREATE ROLE first; CREATE ROLE second; ALTER TABLE outboxevent OWNER TO second");
    let pg = Fixture::with(logical(), &ddl).await;
    pg.init().await;
    for change in [
        "ALTER PUBLICATION app OWNER TO first",
        "REASSIGN OWNED BY first TO second",
        "REASSIGN OWNED BY second TO postgres",
    ] {
        pg.sql(change).await;
        assert_eq!(pg.admin().status().await.unwrap().gap_reason, None, "{change}");
    }
    let capture = pg.capture();
    pg.sql(&insert("a")).await;
    pg.expect("a").await;
    pg.sql("ALTER PUBLICATION app SET (publish = 'insert')").await;
    capture.halts_with("publication or one of its tables changed").await;
}
