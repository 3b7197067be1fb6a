//! Tests that the database check detects and reports each unsuitable configuration.

use outbox_pg::SchemaName;
use outbox_pg::check::{Severity, facts};
use outbox_pg::migrate;

use crate::database::{Database, run};

/// Filters out the durability warnings that every test server produces.
fn is_relevant(text: &str) -> bool {
    !text.contains("fsync is off") && !text.contains("synchronous_commit is off")
}

async fn findings(conn: &mut sqlx::PgConnection) -> Vec<(Severity, String)> {
    let facts = facts(conn, &SchemaName::default()).await.unwrap();
    let found = facts.findings().into_iter().filter(|finding| is_relevant(&finding.text));
    found.map(|finding| (finding.severity, finding.text)).collect()
}

#[track_caller]
fn assert_single_finding(found: &[(Severity, String)], severity: Severity, part: &str) {
    let [(found_severity, text)] = found else { panic!("expected exactly one finding: {found:?}") };
    assert!(*found_severity == severity && text.contains(part), "{found:?}");
}

#[tokio::test]
async fn check_reports_each_schema_and_setting_problem() {
    let database = Database::empty("check");
    let mut conn = database.connect().await;
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "lacks migrations");
    migrate::up(&mut conn, &SchemaName::default()).await.unwrap();
    assert_eq!(findings(&mut conn).await, []);

    run(&mut conn, "ALTER SEQUENCE outbox.events_id_seq CACHE 50").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "CACHE 50");
    run(&mut conn, "ALTER SEQUENCE outbox.events_id_seq CACHE 1").await.unwrap();

    run(&mut conn, "ALTER SEQUENCE outbox.events_id_seq CYCLE").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "CACHE 1 and CYCLE");
    run(&mut conn, "ALTER SEQUENCE outbox.events_id_seq NO CYCLE").await.unwrap();

    run(&mut conn, "ALTER TABLE outbox.events DROP CONSTRAINT events_pkey").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "no primary key");
    run(&mut conn, "ALTER TABLE outbox.events ADD CONSTRAINT events_pkey PRIMARY KEY (id)").await.unwrap();

    run(&mut conn, "CREATE RULE \"No more\" AS ON INSERT TO outbox.events DO INSTEAD NOTHING").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "DROP RULE \"No more\" ON");
    run(&mut conn, "DROP RULE \"No more\" ON outbox.events").await.unwrap();

    let swallow = "CREATE FUNCTION swallow() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'";
    run(&mut conn, swallow).await.unwrap();
    let trigger = "CREATE TRIGGER swallow BEFORE INSERT ON outbox.events FOR EACH ROW EXECUTE FUNCTION swallow()";
    run(&mut conn, trigger).await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Warning, "the trigger swallow runs before each row");
    run(&mut conn, "DROP FUNCTION swallow CASCADE").await.unwrap();

    run(&mut conn, "ALTER TABLE outbox.events SET UNLOGGED").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Warning, "events is unlogged");
    run(&mut conn, "ALTER TABLE outbox.events SET LOGGED").await.unwrap();

    run(&mut conn, "SET synchronous_commit = off").await.unwrap();
    let all = facts(&mut conn, &SchemaName::default()).await.unwrap().findings();
    assert!(all.iter().any(|finding| finding.to_string().starts_with("warning: synchronous_commit is off")));

    run(&mut conn, "SET default_transaction_read_only = on").await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "read only");
    run(&mut conn, "SET default_transaction_read_only = off").await.unwrap();

    let newer = "INSERT INTO outbox._sqlx_migrations VALUES (99990101000000, 'later', now(), true, '', 0)";
    run(&mut conn, newer).await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Warning, "newer release");
    run(&mut conn, "DELETE FROM outbox._sqlx_migrations WHERE version = 99990101000000").await.unwrap();

    for table in ["dead_letters", "events"] {
        run(&mut conn, &format!("DROP TABLE outbox.{table} CASCADE")).await.unwrap();
        assert_single_finding(&findings(&mut conn).await, Severity::Error, &format!("{table} is missing"));
    }
}

#[tokio::test]
async fn missing_privileges_are_reported_with_working_grants() {
    let database = Database::migrated("check_rights");
    let mut admin = database.connect().await;
    // Roles are shared by the whole server, so the name includes the database name. The quote tests identifier
    // escaping.
    let role = format!("\"Relay \"\"{}\"", database.name());
    run(&mut admin, &format!("CREATE ROLE {role}")).await.unwrap();
    run(&mut admin, "ALTER TABLE outbox.events ENABLE ROW LEVEL SECURITY").await.unwrap();
    let mut conn = database.connect().await;
    run(&mut conn, &format!("SET SESSION AUTHORIZATION {role}")).await.unwrap();

    let before = facts(&mut conn, &SchemaName::default()).await.unwrap();
    assert!(before.migrations.is_none());
    assert!(before.missing_privileges.len() > 20, "{before:?}");
    for privilege in &before.missing_privileges {
        run(&mut admin, &privilege.grant).await.unwrap();
    }
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "row-level security on \"outbox\".events");
    run(&mut admin, "ALTER TABLE outbox.events DISABLE ROW LEVEL SECURITY").await.unwrap();
    assert_eq!(findings(&mut conn).await, []);

    // Membership in the documented `outbox_relay` role grants the same privileges.
    run(&mut admin, &format!("DROP OWNED BY {role}")).await.unwrap();
    assert!(!findings(&mut conn).await.is_empty());
    run(&mut admin, &migrate::roles_sql(&SchemaName::default())).await.unwrap();
    run(&mut admin, &format!("GRANT outbox_relay TO {role}")).await.unwrap();
    assert_eq!(findings(&mut conn).await, []);
    run(&mut admin, &format!("DROP ROLE {role}")).await.unwrap();
}

#[tokio::test]
async fn check_rejects_logical_replication_subscriber() {
    let database = Database::migrated("check_subscriber");
    let mut conn = database.connect().await;
    let name = database.name();
    let subscribe = format!(
        "CREATE SUBSCRIPTION {name} CONNECTION 'dbname=nowhere' PUBLICATION none WITH (connect = false, slot_name = NONE)"
    );
    run(&mut conn, &subscribe).await.unwrap();
    assert_eq!(findings(&mut conn).await, []);
    let table = format!(
        "INSERT INTO pg_subscription_rel (srsubid, srrelid, srsubstate) \
         SELECT oid, 'outbox.events'::regclass, 'r' FROM pg_subscription WHERE subname = '{name}'"
    );
    run(&mut conn, "SET allow_system_table_mods = on").await.unwrap();
    run(&mut conn, &table).await.unwrap();
    assert_single_finding(&findings(&mut conn).await, Severity::Error, "logical subscription");
    run(&mut conn, &format!("DROP SUBSCRIPTION {name}")).await.unwrap();
}

#[tokio::test]
async fn public_security_definer_functions_are_reported_with_a_working_fix() {
    let database = Database::migrated("check_public_functions");
    let mut conn = database.connect().await;
    run(&mut conn, "GRANT EXECUTE ON ALL FUNCTIONS IN SCHEMA outbox TO PUBLIC").await.unwrap();
    let found = findings(&mut conn).await;
    assert_single_finding(
        &found,
        Severity::Warning,
        "outbox.cancel(uuid), outbox.extend_history(boolean), outbox.mark_history(), outbox.order_at_commit(), \
         outbox.purge_history(timestamp with time zone, bigint), outbox.renumber_moved() FROM",
    );
    let text = &found[0].1;
    run(&mut conn, &text[text.find("REVOKE").unwrap()..]).await.unwrap();
    assert_eq!(findings(&mut conn).await, []);
}
