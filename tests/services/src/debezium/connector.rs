//! The configuration of one connector, and its replication slot.

use crate::Result;
use crate::postgres::Postgres;

/// A connector for one outbox table.
#[derive(Debug, Clone)]
pub struct Connector {
    pub(super) properties: String,
}

impl Connector {
    /// Creates a publication for `table` and a slot, both called `name`, in the server's default database. The
    /// connector reads every row inserted after this call, whenever it starts.
    ///
    /// # Errors
    /// Fails if the table does not exist, the name is in use or `wal_level` is not `logical`.
    pub fn create(server: &Postgres, name: &str, table: &str) -> Result<Self> {
        // tidy: sets up a test server, not the outbox schema
        server.psql(&format!("CREATE PUBLICATION {name} FOR TABLE {table}"))?;
        server.psql(&format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')"))?;
        Ok(Self { properties: include_str!("connector.properties").to_owned() }
            .with("name", name)
            .with("topic.prefix", name)
            .with("slot.name", name)
            .with("publication.name", name)
            .with("database.port", &server.port().to_string())
            .with("table.include.list", table))
    }

    /// Sets a connector property. The router's options have the prefix `transforms.outbox.`.
    #[must_use]
    pub fn with(mut self, key: &str, value: &str) -> Self {
        self.properties.extend([key, "=", value, "\n"]);
        self
    }
}
