//! Creates and upgrades the tables of a consumer.

use std::error::Error;
use std::time::Duration;

use outbox_pg::inbox::{HandledTypes, Inbox, Positions, Replicas};
use outbox_pg::{SchemaName, migrate};
use sqlx::PgConnection;

#[derive(Debug, Clone)]
pub(crate) struct Tables {
    pub(super) schema: SchemaName,
    pub(super) inbox: Inbox,
    pub(super) records_types: bool,
}

impl Tables {
    pub(crate) async fn create(&self, connection: &mut PgConnection) -> Result<(), Box<dyn Error + Send + Sync>> {
        migrate::ensure(connection, &self.schema).await?;
        self.inbox.create(connection).await?;
        Replicas::new(&self.inbox).create(connection).await?;
        Positions::new(self.schema.clone()).create(connection).await?;
        if self.records_types {
            HandledTypes::new(self.schema.clone(), Duration::ZERO).create(connection).await?;
        }
        Ok(())
    }
}
