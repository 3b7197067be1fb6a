//! Creates and upgrades the tables of a consumer.

use std::error::Error;

use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::ConsumerMigrations;
use outbox_pg::{SchemaName, migrate};
use sqlx::PgConnection;

#[derive(Debug, Clone)]
pub(crate) struct Tables {
    pub(super) schema: SchemaName,
    pub(super) inbox: Inbox,
}

impl Tables {
    pub(crate) async fn create(&self, connection: &mut PgConnection) -> Result<(), Box<dyn Error + Send + Sync>> {
        migrate::ensure(connection, &self.schema).await?;
        ConsumerMigrations::new(self.inbox.clone(), self.schema.clone()).apply(connection).await
    }
}
