//! The scripts that `migrate sql` prints.

use outbox_testkit::services::postgres::require_database;

use crate::cli::binary::relay;

#[test]
fn no_transaction_flag_omits_begin_and_commit() {
    let directory = tempfile::tempdir().unwrap();
    let boundaries = |args: &[&str]| {
        let done = relay(directory.path(), &[&["migrate", "sql"], args].concat(), &[], "");
        assert!(done.code == Some(0) && done.stdout.contains("CREATE TABLE"), "{done:?}");
        done.stdout.lines().filter(|line| matches!(*line, "BEGIN;" | "COMMIT;")).count()
    };
    assert_eq!(boundaries(&[]), 2);
    assert_eq!(boundaries(&["--no-transaction"]), 0);
    let upgrade = relay(directory.path(), &["migrate", "sql", "--from", "20261130000001"], &[], "");
    assert_eq!(boundaries(&["--from", "20261130000001"]), 2 * upgrade.stdout.matches("\n-- Migration ").count());
    assert_eq!(boundaries(&["--from", "20261130000001", "--no-transaction", "--no-doorbell"]), 0);
}

#[test]
fn script_from_no_transaction_flag_installs_into_the_configured_schema() {
    let db = require_database("cli_no_transaction");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__DATABASE__SCHEMA", "billing")];
    let script = relay(directory.path(), &["migrate", "sql", "--no-transaction"], &env, "");
    db.psql(&script.stdout).unwrap();
    let status = relay(directory.path(), &["migrate", "status"], &env, "");
    assert_eq!(status.code, Some(0), "{status:?}");
}

#[tokio::test]
async fn single_statement_installs_through_the_extended_protocol() {
    let db = require_database("cli_single_statement");
    let directory = tempfile::tempdir().unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str()), ("OUTBOX__DATABASE__SCHEMA", "a$outbox$")];
    let script = relay(directory.path(), &["migrate", "sql", "--single-statement"], &env, "");
    let mut connection = outbox_pg::PgConfig::new(&db.url).connect().await.unwrap();
    sqlx::query(sqlx::AssertSqlSafe(script.stdout)).execute(&mut connection).await.unwrap();
    let status = relay(directory.path(), &["migrate", "status"], &env, "");
    assert_eq!(status.code, Some(0), "{status:?}");
}
