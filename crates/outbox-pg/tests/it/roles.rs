//! Tests that each documented database role has the privileges it needs and no others.

use std::time::{Duration, SystemTime};

use outbox_fixtures::committed;
use outbox_pg::operator::{Operator, Selector};
use outbox_pg::{Cancellation, EnqueueError, Outbox, Role, RoleNames, SchemaName, migrate, retention, scheduled};
use sqlx::PgConnection;

use crate::database::{Database, code, event, number, run};
use crate::lane::wait_until;

/// Opens a session as the given role. Roles are global to the server, so tests share them, and creating them must be
/// idempotent.
async fn session(database: &Database, role: &str) -> PgConnection {
    let mut conn = database.connect().await;
    run(&mut conn, &format!("SET SESSION AUTHORIZATION {role}")).await.unwrap();
    conn
}

async fn prepared(name: &str) -> Database {
    let database = Database::migrated(name);
    let mut conn = database.connect().await;
    for _ in 0..2 {
        run(&mut conn, &migrate::roles_sql(&SchemaName::default())).await.unwrap();
    }
    database
}

async fn assert_denied(conn: &mut PgConnection, sql: &str) {
    let error = run(conn, sql).await.expect_err(sql);
    assert_eq!(code(&error), "42501", "{sql}: {error}");
}

#[tokio::test]
async fn second_database_gets_the_same_roles_only_by_choice_and_can_leave_them() {
    let name = format!("s{}", uuid::Uuid::now_v7().simple());
    let schema = SchemaName::new(name.as_str()).unwrap();
    let databases = [Database::empty("roles_first"), Database::empty("roles_second")];
    let mut first = databases[0].connect().await;
    let mut second = databases[1].connect().await;
    let owners = [format!("first_{name}"), format!("second_{name}")];
    for (conn, owner) in [&mut first, &mut second].into_iter().zip(&owners) {
        let prepare = format!(
            "CREATE ROLE {owner};
             DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO {owner}', current_database()); END $$;
             SET ROLE {owner}"
        );
        run(conn, &prepare).await.unwrap();
        migrate::up(conn, &schema).await.unwrap();
        run(conn, "RESET ROLE; SET outbox.share_roles TO ''").await.unwrap();
    }
    let script = migrate::roles_sql(&schema);
    let with_access = format!(
        "SELECT count(*) FROM pg_roles
          WHERE starts_with(rolname, '{name}') AND has_any_column_privilege(oid, '{name}.events', 'SELECT')"
    );

    run(&mut first, &script).await.unwrap();
    let refused = run(&mut second, &script).await.unwrap_err();
    assert!(refused.to_string().contains(databases[0].name()), "{refused}");
    run(&mut second, "ROLLBACK").await.unwrap();
    assert_eq!(number(&mut second, &with_access).await, 0);

    run(&mut second, &format!("SET outbox.share_roles TO on; {script} SET outbox.share_roles TO off")).await.unwrap();
    assert_eq!(number(&mut second, &with_access).await, 5);

    // These are the manual's steps. The shared roles keep working until the last one.
    run(&mut second, &RoleNames::with_prefix("shop").sql(&schema)).await.unwrap();
    assert_eq!(number(&mut second, &with_access).await, 5);
    let leave = format!(
        "REASSIGN OWNED BY {name}_migrator TO shop_{name}_migrator;
         DROP OWNED BY {name}_producer, {name}_relay, {name}_operator, {name}_reader, {name}_migrator;
         REVOKE shop_{name}_migrator FROM {name}_migrator"
    );
    run(&mut second, &leave).await.unwrap();
    assert_eq!(number(&mut second, &with_access).await, 0);

    for (role, expected) in [(&format!("shop_{name}_relay"), [0, 1]), (&owners[0], [1, 0]), (&owners[1], [0, 1])] {
        let may_delete = format!("SELECT has_table_privilege('{role}', '{name}.events', 'DELETE')::int::int8");
        assert_eq!([number(&mut first, &may_delete).await, number(&mut second, &may_delete).await], expected, "{role}");
    }
    run(&mut first, &script).await.unwrap();
    assert_eq!(number(&mut first, &with_access).await, 5);
}

#[tokio::test]
async fn prefix_changes_only_by_choice_and_can_change_back() {
    let database = Database::empty("roles_prefix");
    let mut conn = database.connect().await;
    // Roles are global to the server, so their names must be unique.
    let name = format!("s{}", uuid::Uuid::now_v7().simple());
    let schema = SchemaName::new(name.as_str()).unwrap();
    let added = SchemaName::new(format!("{name}_added")).unwrap();
    migrate::up(&mut conn, &schema).await.unwrap();
    migrate::up(&mut conn, &added).await.unwrap();

    let shop = RoleNames::with_prefix("shop");
    run(&mut conn, &shop.sql(&schema)).await.unwrap();

    let forgotten = migrate::roles_sql(&schema);
    for script in [&forgotten, &RoleNames::with_prefix("shpo").sql(&schema), &migrate::roles_sql(&added)] {
        let refused = run(&mut conn, script).await.unwrap_err();
        assert!(refused.to_string().contains("`outbox-relay migrate roles --prefix shop`"), "{refused}");
        run(&mut conn, "ROLLBACK").await.unwrap();
    }
    run(&mut conn, &shop.sql(&added)).await.unwrap();

    let owned_by_shop = format!(
        "SELECT count(*) FROM pg_tables
          WHERE schemaname = '{name}' AND tablename = 'events' AND tableowner = 'shop_{name}_migrator'"
    );
    run(&mut conn, &format!("SET outbox.change_prefix TO on; {forgotten} RESET outbox.change_prefix")).await.unwrap();
    assert_eq!(number(&mut conn, &owned_by_shop).await, 0);

    run(&mut conn, &shop.sql(&schema)).await.unwrap();
    assert_eq!(number(&mut conn, &owned_by_shop).await, 1);
}

#[tokio::test]
async fn producer_role_can_only_enqueue_and_cancel_events() {
    let database = prepared("roles_producer").await;
    let mut conn = session(&database, "outbox_producer").await;
    committed!(&mut conn, |tx| Outbox::default().enqueue(tx, &event("one"))).await.unwrap();
    committed!(&mut conn, |tx| Outbox::default().enqueue_many(tx, &[event("two"), event("three")])).await.unwrap();
    run(&mut conn, "SELECT outbox.enqueue('a', 'b', 'c', '1')").await.unwrap();
    let insert = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                  VALUES ('a', 'b', 'c', '1')";
    run(&mut conn, insert).await.unwrap();
    let id = committed!(&mut conn, |tx| Outbox::default().enqueue_in(tx, Duration::from_secs(60), &event("later")))
        .await
        .unwrap();
    assert_eq!(committed!(&mut conn, |tx| Outbox::default().cancel(tx, id)).await.unwrap(), Cancellation::Cancelled);
    let scheduled = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at) \
                     VALUES ('a', 'b', 'c', '1', now())";
    run(&mut conn, scheduled).await.unwrap();
    // ORMs read the primary key back. It is the only readable column, and is not enough to lock a row.
    for (table, insert) in [("events", insert), ("scheduled", scheduled)] {
        run(&mut conn, &format!("{insert} RETURNING id")).await.unwrap();
        assert_denied(&mut conn, &format!("SELECT id FROM outbox.{table} FOR KEY SHARE")).await;
        let columns = "event_id aggregate_type aggregate_id event_type payload payload_bytes content_type headers \
                       created_at";
        for column in columns.split(' ') {
            assert_denied(&mut conn, &format!("SELECT id FROM outbox.{table} WHERE {column} IS NULL")).await;
        }
    }
    // A producer can cancel an event whose ID it knows, but cannot read or change any others.
    assert_denied(&mut conn, &format!("{scheduled} RETURNING event_id")).await;
    assert_denied(&mut conn, "SELECT event_id FROM outbox.scheduled").await;
    assert_denied(&mut conn, "DELETE FROM outbox.scheduled").await;
    assert_denied(&mut conn, "UPDATE outbox.scheduled SET due_at = now()").await;
    assert_denied(&mut conn, &format!("{insert} RETURNING event_id")).await;
    assert_denied(&mut conn, "SELECT nextval('outbox.events_id_seq')").await;
    assert_denied(&mut conn, "SELECT setval('outbox.events_id_seq', 1)").await;
    assert_denied(&mut conn, "SELECT bucket FROM outbox.events").await;
    assert_denied(&mut conn, "SELECT count(*) FROM outbox.all_events").await;
    assert_denied(&mut conn, "DELETE FROM outbox.events").await;
    assert_denied(&mut conn, "UPDATE outbox.events SET payload = '2'").await;
    assert_denied(&mut conn, "TRUNCATE outbox.events").await;
    assert_denied(&mut conn, "SELECT outbox.redrive(gen_random_uuid())").await;
    assert_denied(&mut conn, "SELECT outbox.extend_history(false)").await;
    assert_denied(&mut conn, "SELECT outbox.purge_history(now(), 0)").await;
    assert_denied(&mut conn, "INSERT INTO outbox.dead_letters (id) VALUES (1)").await;
    let by_hand = "INSERT INTO outbox.events (id, aggregate_type, aggregate_id, event_type, payload) \
                   OVERRIDING SYSTEM VALUE VALUES (1, 'a', 'b', 'c', '1')";
    assert_denied(&mut conn, by_hand).await;
}

#[tokio::test]
async fn relay_role_can_move_events_but_not_modify_them() {
    let database = prepared("roles_relay").await;
    let mut producer = database.connect().await;
    committed!(&mut producer, |tx| Outbox::default().enqueue(tx, &event("one"))).await.unwrap();
    let mut conn = session(&database, "outbox_relay").await;
    let allowed = [
        "SELECT last_value FROM outbox.events_id_seq",
        "INSERT INTO outbox.relays (id, route, name, lease_end, config_fingerprint, version) \
         VALUES (gen_random_uuid(), 'orders', 'a', now(), '', '')",
        "UPDATE outbox.relays SET lease_end = now()",
        "INSERT INTO outbox.buckets (route, bucket) SELECT 'r', generate_series(0, 63) ON CONFLICT DO NOTHING",
        "SELECT * FROM outbox.buckets FOR UPDATE SKIP LOCKED",
        "SELECT * FROM outbox.config_in_force FOR UPDATE",
        "SELECT * FROM outbox.events FOR UPDATE SKIP LOCKED",
        "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id) \
         SELECT id, event_id, bucket, aggregate_type, aggregate_id FROM outbox.events \
         ON CONFLICT (id) DO UPDATE SET attempts = retries.attempts + 1",
        "WITH d AS (DELETE FROM outbox.events RETURNING *) \
         INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, \
           attempts, reason_kind, reason) \
         SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, 1, 'failed', '' FROM d",
        "INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, created_at, attempts) \
         VALUES (1, gen_random_uuid(), 'a', 'b', 'c', now(), 1)",
        "SELECT * FROM outbox.scheduled FOR UPDATE SKIP LOCKED",
        "DELETE FROM outbox.scheduled",
        "SELECT outbox.extend_history(false)",
        "SELECT * FROM outbox.purge_history(now(), 0)",
        "DELETE FROM outbox.retries",
        "SELECT count(id) FROM outbox.dead_letters",
        "INSERT INTO outbox.audit (os_user, action, affected) VALUES ('ewa', 'blocked skip', 1)",
    ];
    for sql in allowed {
        run(&mut conn, sql).await.unwrap_or_else(|error| panic!("{sql}: {error}"));
    }
    assert_denied(&mut conn, "UPDATE outbox.events SET payload = '2'").await;
    assert_denied(&mut conn, "SELECT payload FROM outbox.dead_letters").await;
    assert_denied(&mut conn, "SELECT payload FROM outbox.history").await;
    assert_denied(&mut conn, "DELETE FROM outbox.history").await;
    assert_denied(&mut conn, "DROP TABLE outbox.history_default").await;
    assert_denied(&mut conn, "DELETE FROM outbox.audit").await;
    assert_denied(&mut conn, "INSERT INTO outbox.audit (who, action, affected) VALUES ('another', '', 1)").await;
    assert_denied(&mut conn, "TRUNCATE outbox.events").await;
    assert_denied(&mut conn, "CREATE TABLE outbox.mine ()").await;
}

#[tokio::test]
async fn operator_and_relay_roles_can_cancel_scheduled_events() {
    let database = prepared("roles_scheduled").await;
    let (schema, all, anonymous) = (SchemaName::default(), Selector::default(), Operator::default());
    for role in ["outbox_operator", "outbox_relay"] {
        let mut producer = database.connect().await;
        committed!(&mut producer, |tx| Outbox::default().enqueue_in(tx, Duration::from_secs(60), &event("later")))
            .await
            .unwrap();
        let mut conn = session(&database, role).await;
        assert_eq!(scheduled::list(&mut conn, &schema, &all, 0, 9).await.unwrap().len(), 1);
        assert_eq!(scheduled::cancel(&mut conn, &schema, &all, &anonymous, 0).await.unwrap().affected, 1, "{role}");
        assert_denied(&mut conn, "UPDATE outbox.scheduled SET due_at = now()").await;
    }
}

#[tokio::test]
async fn reader_role_can_read_all_tables_but_not_write() {
    let database = prepared("roles_reader").await;
    let mut conn = session(&database, "outbox_reader").await;
    run(&mut conn, "SELECT * FROM outbox.all_events").await.unwrap();
    assert_denied(&mut conn, "SELECT outbox.cancel(gen_random_uuid())").await;
    let tables = "events retries dead_letters history scheduled buckets relays config_in_force audit";
    for table in tables.split(' ') {
        run(&mut conn, &format!("SELECT * FROM outbox.{table}")).await.unwrap();
        assert_denied(&mut conn, &format!("TRUNCATE outbox.{table}")).await;
    }
    let error = committed!(&mut conn, |tx| Outbox::default().enqueue(tx, &event("one"))).await.unwrap_err();
    assert!(matches!(error, EnqueueError::Denied { .. }), "{error:?}");
    assert!(error.to_string().contains(r#"the producer role that `\dn+ "outbox"` lists"#), "{error}");
}

/// Simulates two applications that share a database but do not trust each other.
#[tokio::test]
async fn roles_of_one_outbox_cannot_access_another() {
    let database = prepared("roles_two").await;
    let mut admin = database.connect().await;
    // Roles are global to the server, so derive unique names from the test database's name.
    let (other, owner) = (SchemaName::new(database.name()).unwrap(), format!("owner_of_{}", database.name()));
    let create = format!("CREATE ROLE {owner}; GRANT CREATE ON DATABASE {} TO {owner}", database.name());
    run(&mut admin, &create).await.unwrap();
    migrate::up(&mut session(&database, &owner).await, &other).await.unwrap();
    run(&mut admin, &migrate::roles_sql(&other)).await.unwrap();

    let all = [Role::Producer, Role::Relay, Role::Operator, Role::Reader, Role::Migrator];
    let other_roles = all.map(|role| role.of(&other)).into_iter().chain([owner.clone()]);
    let pairs = other_roles
        .map(|role| (role, "outbox"))
        .chain(all.map(|role| (role.of(&SchemaName::default()), other.as_str())));
    for (role, schema) in pairs {
        assert_denied(&mut session(&database, &role).await, &format!("SELECT FROM {schema}.events")).await;
    }
    let mut producer = session(&database, &Role::Producer.of(&other)).await;
    committed!(&mut producer, |tx| Outbox::new(other.clone()).enqueue(tx, &event("one"))).await.unwrap();
    let mut original_owner = session(&database, &owner).await;
    assert_eq!(number(&mut original_owner, &format!("SELECT count(*) FROM {other}.events")).await, 1);

    let roles = all.map(|role| role.of(&other)).join(", ");
    run(&mut admin, &format!("DROP OWNED BY {roles}, {owner} CASCADE; DROP ROLE {roles}, {owner}")).await.unwrap();
}

/// As on RDS, the administrator is no superuser, and the service's login has run the migrations.
#[tokio::test]
async fn administrator_is_told_the_missing_grant() {
    let database = Database::empty("roles_administrator");
    // Roles are global to the server, so derive unique names from the test database's name.
    let name = database.name();
    let schema = SchemaName::new(name).unwrap();
    let script = migrate::roles_sql(&schema);
    let mut superuser = database.connect().await;
    run(&mut superuser, &format!("CREATE ROLE admin_{name} CREATEROLE")).await.unwrap();
    let mut admin = session(&database, &format!("admin_{name}")).await;
    run(&mut admin, &format!("CREATE ROLE shop_{name}")).await.unwrap();
    run(&mut superuser, &format!("GRANT CREATE ON DATABASE {name} TO shop_{name}")).await.unwrap();
    migrate::up(&mut session(&database, &format!("shop_{name}")).await, &schema).await.unwrap();

    let refused = run(&mut admin, &script).await.unwrap_err();
    let grant = format!("GRANT shop_{name} TO admin_{name};");
    assert!(refused.to_string().contains(&grant), "{refused}");

    run(&mut admin, "ROLLBACK").await.unwrap();
    for sql in [&grant, &script, &script] {
        run(&mut admin, sql).await.unwrap();
    }
    let mut producer = session(&database, &Role::Producer.of(&schema)).await;
    committed!(&mut producer, |tx| Outbox::new(schema.clone()).enqueue(tx, &event("one"))).await.unwrap();
    let migrator = Role::Migrator.of(&schema);
    let left = format!("SELECT count(*) FROM pg_tables WHERE schemaname = '{name}' AND tableowner <> '{migrator}'");
    assert_eq!(number(&mut superuser, &left).await, 0);
}

#[tokio::test]
async fn roles_can_call_functions_when_public_execute_is_revoked() {
    let database = Database::empty("roles_functions");
    let (mut admin, schema) = (database.connect().await, SchemaName::default());
    run(&mut admin, "ALTER DEFAULT PRIVILEGES REVOKE EXECUTE ON FUNCTIONS FROM PUBLIC").await.unwrap();
    migrate::up(&mut admin, &schema).await.unwrap();
    run(&mut admin, &migrate::roles_sql(&schema)).await.unwrap();
    let mut producer = session(&database, "outbox_producer").await;
    run(&mut producer, "SELECT outbox.enqueue('a', 'b', 'c', '1'), outbox.cancel(gen_random_uuid())").await.unwrap();
    let mut operator = session(&database, "outbox_operator").await;
    run(&mut operator, "SELECT outbox.redrive(gen_random_uuid())").await.unwrap();
    retention::count(&mut operator, &schema, SystemTime::now()).await.unwrap();
    retention::purge(&mut operator, &schema, SystemTime::now(), &Operator::default(), 0).await.unwrap();
    let mut relay = session(&database, "outbox_relay").await;
    run(&mut relay, "SELECT outbox.extend_history(false)").await.unwrap();
    run(
        &mut relay,
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                     VALUES ('a', 'b', 'c', '1')",
    )
    .await
    .unwrap();
}

/// A read locks `events` and then `retries`, which is the opposite of the script's order.
#[tokio::test]
async fn ownership_changes_without_a_deadlock_beside_a_read() {
    let database = Database::migrated("roles_beside_read");
    let (mut admin, mut reader) = (database.connect().await, database.connect().await);
    let mut observer = database.connect().await;
    let is_waiting = "SELECT count(*) > 0 FROM pg_locks WHERE NOT granted AND relation = 'outbox.events'::regclass
                         AND database = (SELECT oid FROM pg_database WHERE datname = current_database())";
    run(&mut reader, "BEGIN; TABLE outbox.events").await.unwrap();

    // A slow machine must not use up the attempts.
    let script = migrate::roles_sql(&SchemaName::default()).replace("20..0", "2000..0");
    let reading = async {
        wait_until(&mut observer, is_waiting).await;
        run(&mut reader, "TABLE outbox.retries; COMMIT").await
    };
    let (applied, read) = tokio::join!(run(&mut admin, &script), reading);

    applied.unwrap();
    read.unwrap();
    let left = "SELECT count(*) FROM pg_tables WHERE schemaname = 'outbox' AND tableowner <> 'outbox_migrator'";
    assert_eq!(number(&mut admin, left).await, 0);
}
