//! The database in which the handlers' transactions run, and the tables that the consumer uses in them.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::PublishError;
use outbox_pg::Outbox;
use outbox_pg::unstable::{HandlerPool, LocalQueue};
use sqlx::PgTransaction;

use crate::failure::unavailable;
use crate::transactions::{Transactions, TxInfo, server_timeout_for};

/// Begins the handlers' transactions, and provides the tables that suit each one's connection.
pub(crate) struct HandlerDatabase {
    pub(crate) transactions: Transactions,
    /// For connections that lead directly to the database server. These use named prepared statements.
    direct_tables: Tables,
    /// For connections through a transaction pooler, such as PgBouncer, which rules out named prepared statements.
    pooler_tables: Tables,
}

impl HandlerDatabase {
    pub(crate) fn new(pool: HandlerPool, tables: Tables) -> Self {
        Self { transactions: Transactions::new(pool), pooler_tables: tables.for_pooler(), direct_tables: tables }
    }

    /// Begins a transaction for handlers with this timeout. Any error is an outage.
    pub(crate) async fn begin(&self, timeout: Duration) -> Result<(PgTransaction<'static>, TxInfo), PublishError> {
        self.transactions.begin(server_timeout_for(timeout)).await.map_err(unavailable)
    }

    pub(crate) fn tables(&self, tx_info: &TxInfo) -> &Tables {
        if tx_info.host.is_pooled() { &self.pooler_tables } else { &self.direct_tables }
    }
}

/// Runs the work of a transaction. If the database fails over meanwhile, gives it up and returns an outage.
pub(crate) async fn unless_failover<T>(tx_info: &TxInfo, work: impl Future<Output = T>) -> Result<T, PublishError> {
    tx_info.host.unless_replaced(work).await.map_err(unavailable)
}

/// Handles to the tables that the consumer uses in a handler's transaction.
pub(crate) struct Tables {
    /// The table in which received events wait for their handlers.
    pub(crate) queue: LocalQueue,
    /// The service's own outbox, to which handlers write.
    pub(crate) outbox: Arc<Outbox>,
}

impl Tables {
    /// Returns the same handles in the form that works through a transaction pooler.
    fn for_pooler(&self) -> Self {
        Self {
            queue: self.queue.clone().without_named_statements(),
            outbox: Arc::new(Outbox::clone(&self.outbox).without_named_statements()),
        }
    }
}
