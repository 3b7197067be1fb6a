//! What a role's own patience means to our transactions.

use outbox_testkit::services::postgres::test_database_or_skip;

use super::*;
use crate::admin::operator;

/// A test of all at once on a busy machine has lost a session here, between two questions.
#[tokio::test]
async fn a_role_that_ends_idle_transactions_ends_no_question() {
    let Some(database) = test_database_or_skip("impatient_role") else { return };
    let url = format!("{}?options[idle_in_transaction_session_timeout]=10ms", database.url);
    let mut conn = PgConnection::connect(&url).await.unwrap();
    let patience = async |conn: &mut PgConnection| -> String {
        sqlx::query_scalar("SELECT current_setting('idle_in_transaction_session_timeout')")
            .fetch_one(conn)
            .await
            .unwrap()
    };
    assert_eq!(patience(&mut looking(&mut conn).await.unwrap()).await, "15s");
    assert_eq!(patience(&mut operator::begin_looking(&mut conn, MAX_IDLE).await.unwrap()).await, "15s");
    assert_eq!(patience(&mut conn).await, "10ms", "the session is as it was");
}
