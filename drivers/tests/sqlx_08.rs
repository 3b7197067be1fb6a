//! A complete driver for sqlx 0.8. Copy it into your service and use `Producer<Sqlx08>`.

use outbox_producer::{Driver, Parameter, Statement};
use sqlx08 as sqlx; // Remove this line if your dependency is named `sqlx`.

pub enum Sqlx08 {}

#[async_trait::async_trait]
impl Driver for Sqlx08 {
    type Transaction<'t> = &'t mut sqlx::Transaction<'static, sqlx::Postgres>;
    type Error = sqlx::Error;

    async fn execute<'t>(tx: &mut Self::Transaction<'t>, statement: Statement<'_>) -> sqlx::Result<u64> {
        let mut query = sqlx::query(&statement.sql);
        for parameter in statement.parameters {
            query = match parameter {
                Parameter::Text(value) => query.bind(value),
                Parameter::Bytes(value) => query.bind(value),
                Parameter::TextArray(values) => query.bind(values),
                Parameter::BytesArray(values) => query.bind(values),
            };
        }
        let conn: &mut sqlx::PgConnection = tx;
        Ok(query.execute(conn).await?.rows_affected())
    }
}
