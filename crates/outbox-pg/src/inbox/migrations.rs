//! The migrations of the tables that a consumer needs beside its local queue. Some are in the schema of the inbox, and
//! the others in that of the local queue.
//!
//! No table records which of these migrations are applied, because earlier releases and users' own tools have created
//! the tables without one. A migration counts as applied if the catalogs show the columns that it adds.

use outbox_core::StoreError;
use sqlx::{AssertSqlSafe, Executor as _, PgConnection};

use super::Inbox;
use crate::db::error::store_error;
use crate::db::schema::filled;
use crate::db::{session, statement};
use crate::migrate::block::{self, Column};
use crate::{Role, RoleNames, SchemaName};

/// The table of the inbox. A client that is not a consumer needs only this and [`ADD_FINGERPRINT`].
const CREATE_INBOX: Migration = Migration {
    home: Home::Inbox,
    adds: &[Column { table: "processed_events", name: "event_id" }],
    sql: include_str!("sql/inbox_create.sql"),
};

const ADD_FINGERPRINT: Migration = Migration {
    home: Home::Inbox,
    adds: &[Column { table: "processed_events", name: "fingerprint" }],
    sql: include_str!("sql/inbox_fingerprint.sql"),
};

/// All migrations, in the order in which they run. Append to it, and never change what a released entry does.
const ALL: [Migration; 7] = [
    CREATE_INBOX,
    Migration {
        home: Home::Inbox,
        adds: &[Column { table: "replicas", name: "id" }, Column { table: "ordered_by_key", name: "consumer" }],
        sql: include_str!("sql/replicas_create.sql"),
    },
    Migration {
        home: Home::Queue,
        adds: &[Column { table: "handled_types", name: "event_type" }],
        sql: include_str!("sql/handled_create.sql"),
    },
    Migration {
        home: Home::Queue,
        adds: &[Column { table: "positions", name: "stored_until" }],
        sql: include_str!("sql/positions_create.sql"),
    },
    // This adds no column, so it is pending for as long as the next one is.
    Migration {
        home: Home::Queue,
        adds: &[Column { table: "positions", name: "log" }],
        sql: include_str!("sql/positions_unchecked.sql"),
    },
    Migration {
        home: Home::Queue,
        adds: &[Column { table: "positions", name: "log" }],
        sql: include_str!("sql/positions_log.sql"),
    },
    ADD_FINGERPRINT,
];

/// The migrations of one consumer. Apply them after the outbox migrations of its local queue.
#[derive(Debug, Clone)]
pub struct ConsumerMigrations {
    inbox: Inbox,
    queue: SchemaName,
}

impl ConsumerMigrations {
    /// Creates the migrations for a consumer whose queue is in the schema `queue`.
    #[must_use]
    pub const fn new(inbox: Inbox, queue: SchemaName) -> Self {
        Self { inbox, queue }
    }

    /// Applies the pending migrations.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn apply(&self, conn: &mut PgConnection) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        // This also creates the inbox's schema, and sets up two-phase commit on Citus.
        self.inbox.create(conn).await?;

        for migration in &ALL {
            let is_pending = !self.outdated_tables(conn, migration).await?.is_empty();
            if is_pending {
                self.run(conn, migration)
                    .await
                    .map_err(|error| store_error("migrating the consumer's tables", error))?;
            }
        }
        Ok(())
    }

    /// Returns the tables that are missing or out of date.
    async fn pending(&self, conn: &mut PgConnection) -> Result<Vec<String>, StoreError> {
        let mut tables = Vec::new();
        for migration in &ALL {
            tables.extend(self.outdated_tables(conn, migration).await?);
        }

        // Several migrations can concern the same table.
        tables.sort_unstable();
        tables.dedup();
        Ok(tables)
    }

    /// Names the tables that are missing or out of date, and the remedy. Returns `None` if there are none.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn describe_pending(&self, conn: &mut PgConnection) -> Result<Option<String>, StoreError> {
        let pending = self.pending(conn).await?;
        if pending.is_empty() {
            return Ok(None);
        }

        Ok(Some(format!(
            "migrations are pending for {}; run `outbox-relay migrate up` as their owner, or apply the SQL from \
             `outbox-relay migrate roles`",
            pending.join(", ")
        )))
    }

    /// Returns why this role cannot run the consumer, with the remedy: a migration is pending, or it lacks a privilege.
    ///
    /// # Errors
    /// Returns the database error.
    pub async fn problem(&self, conn: &mut PgConnection) -> Result<Option<String>, StoreError> {
        if let Some(pending) = self.describe_pending(conn).await? {
            return Ok(Some(pending));
        }

        let query = statement::query(include_str!("sql/migrations_denied.sql"))
            .bind(self.inbox.schema.as_str())
            .bind(self.queue.as_str());
        let rows: Vec<(String,)> = session::fetch_all(conn, query)
            .await
            .map_err(|error| store_error("checking the consumer's privileges", error))?;
        if rows.is_empty() {
            return Ok(None);
        }

        let denied: Vec<String> = rows.into_iter().map(|(privilege,)| privilege).collect();
        Ok(Some(format!(
            "the consumer's role lacks {}; grant that, or apply the SQL from `outbox-relay migrate roles`",
            denied.join(" and ")
        )))
    }

    /// Returns a script that applies the pending ones. If there are none, it locks no table.
    #[must_use]
    pub fn sql(&self) -> String {
        // tidy: this text is printed, not executed
        let mut script = format!("CREATE SCHEMA IF NOT EXISTS {};\n", self.inbox.schema.quoted());
        for migration in &ALL {
            script += &migration.script(self.schema(migration));
        }
        script
    }

    /// Returns the SQL that gives the local queue's roles their privileges on these tables.
    #[must_use]
    pub fn grants_sql(&self) -> String {
        self.grants_sql_for(&RoleNames::default())
    }

    /// Like [`grants_sql`](Self::grants_sql), for roles with these names.
    #[must_use]
    pub fn grants_sql_for(&self, roles: &RoleNames) -> String {
        let relay = roles.of(Role::Relay, &self.queue);
        let operator = roles.of(Role::Operator, &self.queue);
        let reader = roles.of(Role::Reader, &self.queue);

        let names = [
            ("{inbox}", self.inbox.schema.quoted()),
            ("{relay}", &relay),
            ("{operator}", &operator),
            ("{reader}", &reader),
        ];
        filled(&self.queue.sql(include_str!("sql/migrations_grants.sql")), &names)
    }

    const fn schema(&self, migration: &Migration) -> &SchemaName {
        match migration.home {
            Home::Inbox => &self.inbox.schema,
            Home::Queue => &self.queue,
        }
    }

    async fn run(&self, conn: &mut PgConnection, migration: &Migration) -> sqlx::Result<()> {
        let schema = self.schema(migration);

        let mut tx = session::begin_query(conn).await?;
        tx.execute(statement::query(include_str!("sql/migrations_lock.sql")).bind(schema.as_str())).await?;
        tx.execute(sqlx::raw_sql(AssertSqlSafe(schema.sql(migration.sql)))).await?;
        tx.commit().await
    }

    /// Returns the qualified names of the tables that the migration has yet to create or change.
    async fn outdated_tables(&self, conn: &mut PgConnection, migration: &Migration) -> Result<Vec<String>, StoreError> {
        let schema = self.schema(migration).as_str();

        let mut tables = Vec::new();
        for Column { table, name } in migration.adds {
            let query =
                statement::query(include_str!("sql/migrations_applied.sql")).bind(schema).bind(table).bind(name);
            let (exists,): (bool,) = session::fetch_one(conn, query)
                .await
                .map_err(|error| store_error("checking the consumer's tables", error))?;
            if !exists {
                tables.push(format!("{schema}.{table}"));
            }
        }
        Ok(tables)
    }
}

/// Returns the script of [`Inbox::sql`].
pub(super) fn inbox_sql(schema: &SchemaName) -> String {
    CREATE_INBOX.script(schema) + &ADD_FINGERPRINT.script(schema)
}

struct Migration {
    home: Home,
    /// One column of each table that it creates or changes. It has been applied if they all exist.
    adds: &'static [Column],
    /// It must be safe to repeat.
    sql: &'static str,
}

impl Migration {
    fn script(&self, schema: &SchemaName) -> String {
        block::unless_applied(schema, self.adds, &schema.sql(self.sql))
    }
}

/// The schema in which a migration runs.
#[derive(Debug, Clone, Copy)]
enum Home {
    Inbox,
    Queue,
}
