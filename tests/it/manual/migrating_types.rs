//! Every recipe in `docs/migrating.md` either converts the old table's column types or fails before `COMMIT`.

use sqlx::{AssertSqlSafe, PgConnection};

use crate::fixtures::database::{Database, number, run};
use crate::fixtures::deadline::{seconds, within};
use crate::fixtures::pages::{below, page};

/// The section heading, the table name, and the table's columns for aggregate type, aggregate ID and event type.
type Recipe = [&'static str; 5];

const RECIPES: [Recipe; 3] = [
    ["## From Debezium", "outboxevent", "aggregatetype", "aggregateid", "type"],
    ["## From `outbox_events` with `processed_at`", "outbox_events", "aggregate_type", "aggregate_id", "event_type"],
    ["## From `outbox` with `status`", "outbox", "aggregate_type", "aggregate_id", "event_type"],
];

/// Each case has a column, its type, the inserted value, and a condition that the forwarded event must meet.
const CONVERSIONS: &[[&str; 4]] = &[
    ["id", "uuid", "$uuid", "event_id = $uuid AND headers IS NULL"],
    ["id", "varchar(36)", "$uuid", "event_id = $uuid AND headers IS NULL"],
    ["id", "char(36)", "upper($uuid)", "event_id = $uuid AND headers ->> 'outbox-id' = upper($uuid)"],
    ["id", "text", "'evt_1'", "headers ->> 'outbox-id' = 'evt_1'"],
    ["id", "serial", "DEFAULT", "headers ->> 'outbox-id' = '1'"],
    ["id", "bigint GENERATED ALWAYS AS IDENTITY", "DEFAULT", "headers ->> 'outbox-id' = '1'"],
    ["$key", "uuid", "$uuid", "aggregate_id = $uuid"],
    ["$key", "bigint", "17", "aggregate_id = '17'"],
    ["$event", "label", "'pending'", "event_type = 'pending'"],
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

/// Each case has the affected table (empty for all), a change to the setup, and part of the expected cut-over error.
const REFUSALS: &[[&str; 3]] = &[
    ["", "ALTER TABLE $table DROP payload, ADD payload oid", "unsupported payload type oid"],
    ["", "ALTER TABLE $table RENAME payload TO body", "not found in data type"],
    ["", "REVOKE outbox_producer FROM table_owner; GRANT USAGE ON SCHEMA outbox TO table_owner", "permission denied"],
    ["", "DROP SCHEMA cutover CASCADE", "does not exist"],
    ["", "INSERT INTO $table ($key) VALUES (NULL)", "not-null constraint"],
    ["", "INSERT INTO $table ($key) VALUES ('')", "events_aggregate_id"],
    [
        "outboxevent",
        "ALTER TABLE $table ENABLE ROW LEVEL SECURITY; CREATE POLICY p ON $table USING (true)",
        "row security",
    ],
    ["outbox_events", "ALTER TABLE $table DROP processed_at", "does not exist"],
    ["outbox_events", "ALTER TABLE $table DROP processed_at, ADD processed_at bigint", "invalid input"],
    ["outbox", "ALTER TABLE $table DROP status, ADD status label", "invalid input"],
    ["outbox", "ALTER TABLE $table DROP status, ADD status char(1)", "too long"],
    ["outbox", "ALTER TABLE $table ADD CHECK (status IN ('pending', 'done'))", "check constraint"],
    ["outbox", "ALTER TABLE $table ADD CHECK (status <> 'sent' OR processed_at IS NOT NULL)", "check constraint"],
];

/// Ways in which a service may hold its privilege to insert.
const PRIVILEGES: &[&str] = &[
    "GRANT INSERT (payload) ON $table TO service",
    "GRANT INSERT ON $table TO PUBLIC",
    "ALTER TABLE $table OWNER TO service; GRANT service TO table_owner",
];

const ROLES: &str = "CREATE ROLE table_owner; CREATE ROLE service;
    DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO table_owner', current_database()); END $$";

/// Recreates the legacy table, empty. The service has no privileges on the schema `outbox`.
const RESET: &str = "RESET ROLE; DROP SCHEMA IF EXISTS cutover, public CASCADE; DELETE FROM outbox.events;
    CREATE SCHEMA public; GRANT ALL ON SCHEMA public TO PUBLIC;
    GRANT outbox_producer TO table_owner; REVOKE outbox_operator, service FROM table_owner;
    SET ROLE table_owner;
    CREATE TYPE label AS ENUM ('pending', 'done'); CREATE DOMAIN blob AS bytea;
    CREATE TABLE $table (
      id uuid DEFAULT gen_random_uuid(), $aggregate text DEFAULT 'order', $key text DEFAULT '1',
      $event text DEFAULT 'placed', payload jsonb DEFAULT '[]', status text DEFAULT 'pending', attempts int DEFAULT 0,
      processed_at timestamptz, available_at timestamptz, created_at timestamptz)";

const GRANT: &str = "GRANT INSERT ON $table TO service;
    DO $$ BEGIN
      IF EXISTS (SELECT FROM information_schema.columns WHERE table_name = '$table' AND column_default LIKE 'nextval%')
      THEN GRANT USAGE ON ALL SEQUENCES IN SCHEMA public TO service; END IF;
    END $$";

const INSERT: &str = "SET ROLE service; INSERT INTO $table DEFAULT VALUES; RESET ROLE";

const BEFORE_ROLLBACK: &str = "CREATE TABLE written AS SELECT (id, $key, $event, payload)::text AS fields FROM $table;
    GRANT outbox_operator TO table_owner; SET ROLE table_owner";

const RESTORED: &str = "$table JOIN written ON fields = (id, $key, $event, payload)::text
    WHERE status = 'pending' AND processed_at IS NULL";

const FAIL: &str = "UPDATE $table SET status = 'failed', attempts = 5; SET ROLE table_owner";

/// One recipe applied to a fresh table.
struct Migration {
    conn: PgConnection,
    recipe: Recipe,
    case: String,
}

impl Migration {
    async fn prepare(db: &Database, recipe: Recipe, change: &str) -> Self {
        let page = page("migrating.md");
        let [functions] = below(&page, "## Cut-over functions", "sql");
        let mut migration = Self { conn: db.connect().await, recipe, case: format!("{}: {change}", recipe[1]) };
        migration.run(&[RESET, functions, "RESET ROLE", change, "SET ROLE table_owner"]).await;
        migration
    }

    fn expand(&self, sql: &str) -> String {
        let [_, table, aggregate, key, event] = self.recipe;
        sql.replace("$table", table)
            .replace("$aggregate", aggregate)
            .replace("$key", key)
            .replace("$event", event)
            .replace("$uuid", "'0190a1b2-c3d4-7e5f-8a6b-7c8d9e0f1a2b'")
    }

    async fn run(&mut self, scripts: &[&str]) {
        for script in scripts {
            let sql = self.expand(script);
            let result = sqlx::raw_sql(AssertSqlSafe(sql.as_str())).execute(&mut self.conn).await;
            assert!(result.is_ok(), "{}: {result:?} in {sql}", self.case);
        }
    }

    async fn assert_rows(&mut self, expected: i64, from: &str) {
        let sql = self.expand(&format!("SELECT count(*) FROM {from}"));
        let found = number(&mut self.conn, &sql).await;
        assert_eq!(found, expected, "{}: {sql}", self.case);
    }
}

/// Starts a dedicated server, because roles are cluster-wide.
async fn database() -> Option<Database> {
    let db = Database::own().await?;
    let mut conn = db.connect().await;
    run(&mut conn, &outbox_pg::migrate::roles_sql(&outbox_pg::SchemaName::default())).await;
    run(&mut conn, ROLES).await;
    Some(db)
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_over_rollback_and_requeue_scripts_convert_column_types() {
    let Some(db) = database().await else { return };
    let page = page("migrating.md");
    within(seconds(100), async {
        for recipe in RECIPES {
            let [cut_over, _, requeue, rollback] = below(&page, recipe[0], "sql");
            for &[column, kind, value, expected] in CONVERSIONS {
                let change = format!("ALTER TABLE $table DROP {column}, ADD {column} {kind}");
                let insert = format!("SET ROLE service; INSERT INTO $table ({column}) VALUES ({value}); RESET ROLE");
                let forwarded = format!("outbox.events WHERE {expected}");
                let mut migration = Migration::prepare(&db, recipe, &change).await;
                migration.run(&[GRANT, cut_over, insert.as_str()]).await;
                migration.assert_rows(1, &forwarded).await;

                migration.run(&[BEFORE_ROLLBACK, rollback, "RESET ROLE"]).await;
                migration.assert_rows(1, RESTORED).await;

                // The old table now has a row. The second cut-over uses it to test the conversion, but must not enqueue
                // it.
                migration.run(&[FAIL, cut_over, "RESET ROLE"]).await;
                migration.assert_rows(0, "outbox.events").await;
                if recipe[1] != "outboxevent" {
                    migration.run(&["SET ROLE table_owner", requeue]).await;
                    migration.assert_rows(1, &forwarded).await;
                }
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn cut_over_script_rejects_unsupported_tables_and_leaves_inserts_working() {
    let Some(db) = database().await else { return };
    let page = page("migrating.md");
    within(seconds(100), async {
        for recipe in RECIPES {
            let [cut_over, _, _, _] = below(&page, recipe[0], "sql");
            for &[_, change, expected] in REFUSALS.iter().filter(|case| case[0].is_empty() || case[0] == recipe[1]) {
                let mut migration = Migration::prepare(&db, recipe, change).await;
                migration.run(&[GRANT]).await;
                let error =
                    sqlx::raw_sql(AssertSqlSafe(cut_over)).execute(&mut migration.conn).await.expect_err(change);
                assert!(error.to_string().contains(expected), "{}: {error}", migration.case);
                migration.run(&["ROLLBACK", INSERT]).await;
                migration.assert_rows(0, "outbox.events").await;
            }
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn application_role_can_still_insert_after_the_cut_over() {
    let Some(db) = database().await else { return };
    let page = page("migrating.md");
    within(seconds(100), async {
        for recipe in RECIPES {
            let [cut_over, _, _, _] = below(&page, recipe[0], "sql");
            for &grant in PRIVILEGES {
                let mut migration = Migration::prepare(&db, recipe, grant).await;
                migration.run(&[cut_over, INSERT]).await;
                migration.assert_rows(1, "outbox.events").await;
            }
        }
    })
    .await;
}
