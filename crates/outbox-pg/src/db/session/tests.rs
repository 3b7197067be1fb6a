//! Tests that our transactions override a role's timeout settings.

mod on_postgres {
    use outbox_testkit::services::postgres::require_database;
    use sqlx::{Connection as _, PgConnection};

    use crate::admin::operator;
    use crate::db::session::begin::MAX_IDLE;
    use crate::db::session::begin_query;

    /// On a busy machine, a short `idle_in_transaction_session_timeout` could end the session between two statements.
    #[tokio::test]
    async fn transactions_override_the_idle_in_transaction_timeout_of_the_role() {
        let database = require_database("impatient_role");
        let url = format!("{}?options[idle_in_transaction_session_timeout]=10ms", database.url);
        let mut conn = PgConnection::connect(&url).await.unwrap();
        let idle_timeout = async |conn: &mut PgConnection| -> String {
            sqlx::query_scalar("SELECT current_setting('idle_in_transaction_session_timeout')")
                .fetch_one(conn)
                .await
                .unwrap()
        };
        assert_eq!(idle_timeout(&mut begin_query(&mut conn).await.unwrap()).await, "15s");
        assert_eq!(idle_timeout(&mut operator::begin_read_only(&mut conn, MAX_IDLE).await.unwrap()).await, "15s");
        assert_eq!(idle_timeout(&mut conn).await, "10ms", "the override must end with the transaction");
    }
}
