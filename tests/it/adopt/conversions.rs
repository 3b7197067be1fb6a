//! Every cut-over script either converts the old table's column types or fails before `COMMIT`.

use sqlx::{AssertSqlSafe, PgConnection};

use super::fixture::Fixture;
use crate::fixtures::database::{number, run};
use crate::fixtures::deadline::until;

const TABLE: &str = "outboxevent";

const MAPPING: &str = "[[capture.table]]\nname = 'public.outboxevent'\ntombstone_on_null = true";

/// The flags of `adopt` that describe an old relay.
type OldRelay = &'static [&'static str];

const SLOT: OldRelay = &["--old-slot", "debezium"];
const DELETES: OldRelay = &["--delete-rows"];
const PROCESSED_AT: OldRelay = &["--published", "processed_at=now"];
const STATUS: OldRelay = &["--published", "status=sent", "--pending", "status=pending"];
const ALL: &[OldRelay] = &[SLOT, DELETES, PROCESSED_AT, STATUS];

/// Each case has a column, its type, the inserted value, and a condition that the forwarded event must meet.
const CONVERSIONS: &[[&str; 4]] = &[
    ["id", "uuid", "$uuid", "event_id = $uuid AND headers IS NULL"],
    ["id", "varchar(36)", "$uuid", "event_id = $uuid AND headers IS NULL"],
    ["id", "char(36)", "upper($uuid)", "event_id = $uuid AND headers ->> 'outbox-id' = upper($uuid)"],
    ["id", "text", "'evt_1'", "headers ->> 'outbox-id' = 'evt_1' AND substr(event_id::text, 15, 1) = '8'"],
    ["id", "serial", "DEFAULT", "headers ->> 'outbox-id' = '1'"],
    ["id", "bigint GENERATED ALWAYS AS IDENTITY", "DEFAULT", "headers ->> 'outbox-id' = '1'"],
    ["aggregateid", "uuid", "$uuid", "aggregate_id = $uuid"],
    ["aggregateid", "bigint", "17", "aggregate_id = '17'"],
    ["type", "label", "'pending'", "event_type = 'pending'"],
    ["payload", "json", "'[1,  2]'", "payload::text = '[1,  2]'"],
    ["payload", "jsonb", "'[1,  2]'", "payload::text = '[1, 2]'"],
    ["payload", "jsonb NOT NULL", "'null'", "payload::text = 'null' AND headers IS NULL"],
    ["payload", "text", "'[1,  2]'", "payload::text = '[1,  2]'"],
    ["payload", "text", "''", "payload_bytes = ''"],
    ["payload", "varchar(99)", "'<a/>'", "payload_bytes = '<a/>' AND content_type LIKE 'text/plain%'"],
    ["payload", "bytea", "decode('00ff', 'hex')", "encode(payload_bytes, 'hex') = '00ff'"],
    ["payload", "blob", "decode('00ff', 'hex')", "encode(payload_bytes, 'hex') = '00ff'"],
    ["payload", "jsonb", "NULL", "payload::text = 'null' AND headers ->> 'outbox-null-payload' = 'true'"],
    ["payload", "bytea", "NULL", "payload::text = 'null' AND headers ->> 'outbox-null-payload' = 'true'"],
];

/// Each case has the affected old relays, a change to the setup, and part of the error of `adopt` or its script.
const REFUSALS: &[(&[OldRelay], &str, &str)] = &[
    (ALL, "ALTER TABLE $table RENAME payload TO body", "has no column"),
    (ALL, "REVOKE outbox_producer FROM table_owner; GRANT USAGE ON SCHEMA outbox TO table_owner", "permission denied"),
    (ALL, "INSERT INTO $table (aggregateid) VALUES (NULL)", "aggregate_id must be"),
    (ALL, "INSERT INTO $table (aggregateid) VALUES ('')", "aggregate_id must be"),
    (&[SLOT], "ALTER TABLE $table ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON $table USING (true)", "row security"),
    (&[&["--old-slot", "misspelled"]], "SELECT", "does not exist"),
    (
        &[DELETES],
        "ALTER TABLE $table ADD UNIQUE (id); CREATE TABLE child (id uuid REFERENCES $table (id))",
        "foreign key",
    ),
    (&[PROCESSED_AT], "ALTER TABLE $table DROP processed_at", "has no column"),
    (&[PROCESSED_AT], "ALTER TABLE $table DROP processed_at, ADD processed_at bigint", "invalid input"),
    (&[STATUS], "ALTER TABLE $table DROP status, ADD status label", "invalid input"),
    (&[STATUS], "ALTER TABLE $table DROP status, ADD status char(1)", "too long"),
    (&[STATUS], "ALTER TABLE $table ADD CHECK (status IN ('pending', 'done'))", "check constraint"),
    (&[STATUS], "ALTER TABLE $table ADD CHECK (status <> 'sent' OR processed_at IS NOT NULL)", "check constraint"),
];

/// Each case has a change to the table after its script was generated, and part of the script's error.
const LATER_CHANGES: &[[&str; 2]] = &[
    ["ALTER TABLE $table RENAME payload TO body", "not found in data type"],
    ["ALTER TABLE $table DROP payload, ADD payload bytea", "generate this script again"],
];

/// Ways in which a service may hold its privilege to insert.
const PRIVILEGES: &[&str] = &[
    "GRANT INSERT (payload) ON $table TO service",
    "GRANT INSERT ON $table TO PUBLIC",
    "ALTER TABLE $table OWNER TO service; GRANT service TO table_owner",
];

/// The owner gets only the part of the operator role that pauses routes, to show that the trigger needs no more.
const ROLES: &str = "CREATE ROLE table_owner; CREATE ROLE service;
    GRANT SELECT ON outbox.relays, outbox.config_in_force TO table_owner;
    GRANT UPDATE (paused_routes) ON outbox.config_in_force TO table_owner;
    DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO table_owner', current_database()); END $$";

/// Recreates the legacy table, empty. The service has no privileges on the schema `outbox`.
const RESET: &str = "RESET ROLE; DROP SCHEMA IF EXISTS cutover_$table, public CASCADE; DELETE FROM outbox.events;
    CREATE SCHEMA public; GRANT ALL ON SCHEMA public TO PUBLIC;
    GRANT outbox_producer TO table_owner; REVOKE outbox_operator, service FROM table_owner;
    SET ROLE table_owner;
    CREATE TYPE label AS ENUM ('pending', 'done'); CREATE DOMAIN blob AS bytea;
    CREATE TABLE $table (
      id uuid DEFAULT gen_random_uuid(), aggregatetype text DEFAULT 'order', aggregateid text DEFAULT '1',
      type text DEFAULT 'placed', payload jsonb DEFAULT '[]', status text DEFAULT 'pending', attempts int DEFAULT 0,
      processed_at timestamptz, available_at timestamptz, created_at timestamptz)";

const GRANT: &str = "GRANT INSERT ON $table TO service;
    DO $$ BEGIN
      IF EXISTS (SELECT FROM information_schema.columns WHERE table_name = '$table' AND column_default LIKE 'nextval%')
      THEN GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO service; END IF;
    END $$";

const INSERT: &str = "SET ROLE service; INSERT INTO $table DEFAULT VALUES; RESET ROLE";

const BEFORE_ROLLBACK: &str =
    "CREATE TABLE written AS SELECT (id, aggregateid, type, payload)::text AS fields FROM $table;
    GRANT outbox_operator TO table_owner; SET ROLE table_owner";

const RESTORED: &str = "$table JOIN written ON fields = (id, aggregateid, type, payload)::text
    WHERE status = 'pending' AND processed_at IS NULL";

const FAIL: &str = "UPDATE $table SET status = 'failed', attempts = 5; SET ROLE table_owner";

/// One cut-over of a fresh table, run as the table's owner.
struct Migration<'a> {
    fixture: &'a Fixture,
    conn: PgConnection,
    old: OldRelay,
    case: String,
}

fn expand(sql: &str) -> String {
    sql.replace("$table", TABLE).replace("$uuid", "'0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b'")
}

impl<'a> Migration<'a> {
    async fn prepare(fixture: &'a Fixture, old: OldRelay, change: &str) -> Self {
        let mut migration = Self { fixture, conn: fixture.db.connect().await, old, case: format!("{old:?}: {change}") };
        migration.run(&[RESET, "RESET ROLE", change, "SET ROLE table_owner"]).await;
        migration
    }

    fn try_script(&self, mapping: &str, part: &str) -> Result<String, String> {
        let part = format!("--sql={part}");
        self.fixture.try_adopt(TABLE, mapping, &[&[part.as_str()][..], self.old].concat())
    }

    fn script(&self, part: &str) -> String {
        self.try_script(MAPPING, part).unwrap_or_else(|error| panic!("{}: {error}", self.case))
    }

    async fn run(&mut self, scripts: &[&str]) {
        for script in scripts {
            let sql = expand(script);
            let result = sqlx::raw_sql(AssertSqlSafe(sql.as_str())).execute(&mut self.conn).await;
            assert!(result.is_ok(), "{}: {result:?} in {sql}", self.case);
        }
    }

    /// Asserts that generating or running the script fails, and that the service's inserts are unaffected.
    async fn assert_refused(&mut self, script: Result<String, String>, expected: &str) {
        let error = match script {
            Ok(sql) => {
                sqlx::raw_sql(AssertSqlSafe(sql)).execute(&mut self.conn).await.expect_err(&self.case).to_string()
            }
            Err(error) => error,
        };
        assert!(error.contains(expected), "{}: {error}", self.case);
        self.run(&["ROLLBACK", GRANT, INSERT]).await;
        self.assert_rows(0, "outbox.events").await;
        self.assert_rows(0, "pg_namespace WHERE nspname LIKE 'cutover%'").await;
    }

    async fn assert_rows(&mut self, expected: i64, from: &str) {
        let sql = expand(&format!("SELECT count(*) FROM {from}"));
        let found = number(&mut self.conn, &sql).await;
        assert_eq!(found, expected, "{}: {sql}", self.case);
    }
}

/// Starts a dedicated server, because roles are cluster-wide.
async fn server() -> Fixture {
    let fixture = Fixture::own().await;
    let mut conn = fixture.db.connect().await;
    run(&mut conn, &outbox_pg::migrate::roles_sql(&outbox_pg::SchemaName::default())).await;
    run(&mut conn, ROLES).await;
    run(&mut conn, "SELECT pg_create_logical_replication_slot('debezium', 'pgoutput')").await;
    fixture
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn cut_over_rollback_and_requeue_scripts_convert_column_types() {
    let fixture = server().await;
    for &old in ALL {
        for &[column, kind, value, expected] in CONVERSIONS {
            let change = format!("ALTER TABLE $table DROP {column}, ADD {column} {kind}");
            let insert = format!("SET ROLE service; INSERT INTO $table ({column}) VALUES ({value}); RESET ROLE");
            let forwarded = format!("outbox.events WHERE {expected}");
            let mut migration = Migration::prepare(&fixture, old, &change).await;
            let (cut_over, rollback) = (migration.script("cutover"), migration.script("rollback"));
            migration.run(&[GRANT, &cut_over, &insert]).await;
            migration.assert_rows(1, &forwarded).await;
            migration.assert_rows(i64::from(old != DELETES), TABLE).await;

            migration.run(&[BEFORE_ROLLBACK, &rollback, "RESET ROLE"]).await;
            migration.assert_rows(1, if old == DELETES { TABLE } else { RESTORED }).await;

            // The old table now has a row. The second cut-over uses it to test the conversion, but must not enqueue
            // it.
            migration.run(&[FAIL, &cut_over, "RESET ROLE"]).await;
            migration.assert_rows(0, "outbox.events").await;
            if [PROCESSED_AT, STATUS].contains(&old) {
                let requeue = migration.script("requeue");
                migration.run(&["SET ROLE table_owner", &requeue, "RESET ROLE"]).await;
                migration.assert_rows(1, &forwarded).await;
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn cut_over_script_rejects_unsupported_tables_and_leaves_inserts_working() {
    let fixture = server().await;
    for &(relays, change, expected) in REFUSALS {
        for &old in relays {
            let mut migration = Migration::prepare(&fixture, old, change).await;
            let script = migration.try_script(MAPPING, "cutover");
            migration.assert_refused(script, expected).await;
        }
    }
    for &[change, expected] in LATER_CHANGES {
        let mut migration = Migration::prepare(&fixture, STATUS, "SELECT").await;
        let script = migration.script("cutover");
        migration.run(&[change]).await;
        migration.assert_refused(Ok(script), expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn cut_over_that_maps_created_at_names_the_privilege_that_it_needs() {
    const PRIVILEGE: &str = "GRANT INSERT (created_at) ON outbox.events TO table_owner";
    let fixture = server().await;
    let mut migration =
        Migration::prepare(&fixture, STATUS, "ALTER TABLE $table ALTER created_at SET DEFAULT 'epoch'").await;
    let script = migration.try_script(&format!("{MAPPING}\ncreated_at = 'created_at'"), "cutover").unwrap();
    migration.assert_refused(Ok(script.clone()), PRIVILEGE).await;
    migration.run(&[PRIVILEGE, "SET ROLE table_owner", &script, INSERT]).await;
    migration.assert_rows(1, "outbox.events WHERE created_at = 'epoch'").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn application_role_can_still_insert_after_the_cut_over() {
    let fixture = server().await;
    for &old in ALL {
        for &grant in PRIVILEGES {
            let mut migration = Migration::prepare(&fixture, old, grant).await;
            let cut_over = migration.script("cutover");
            migration.run(&[&cut_over, INSERT]).await;
            migration.assert_rows(1, "outbox.events").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn row_with_an_invalid_name_becomes_a_dead_letter() {
    let fixture = server().await;
    let mut migration = Migration::prepare(&fixture, STATUS, GRANT).await;
    let cut_over = migration.script("cutover");
    let insert = "SET ROLE service; INSERT INTO $table (aggregateid) VALUES (NULL), (''), ('1')";
    let drain = migration.script("drain");
    migration.run(&[&cut_over, insert, "RESET ROLE", &drain]).await;
    let relay = fixture.relay.clone().with("route.0.stdout", "{}").start_with(&[]).await;
    until("the outbox is empty", async || fixture.db.count("events").await == 0).await;
    migration.assert_rows(2, "outbox.dead_letters WHERE reason LIKE '%public.outboxevent: aggregate_id%'").await;
    assert_eq!(relay.output().lines().count(), 1);
}
