//! Handles one event in a transaction of its own. A failure uses one of the event's attempts.
//!
//! The transaction runs the event's chain, and removes the event from the local queue. After a conflict, which is a
//! serialization failure or a deadlock, it is retried within the same attempt.
//!
//! The futures of these steps are large. `Box::pin` keeps each on the heap, so that it does not inflate its caller's.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{Backoff, Envelope, Outcome, Receipt};
use outbox_relay::HandlerError;
use sqlx::PgTransaction;
use tokio::time::{Instant, sleep};

use crate::chain::Chain;
use crate::context::Context;
use crate::failure::{classify, is_conflict, outage_cause, removal_error};
use crate::handler_database::{HandlerDatabase, Tables, unless_failover};
use crate::transactions::TxInfo;

/// The number of retries after a conflict. One more conflict fails the attempt.
const CONFLICT_RETRIES: u32 = 5;
const CONFLICT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(100));

/// A conflict is retried only this soon after the attempt began, so that the attempt ends within the relay's timeout.
const CONFLICT_WINDOW: Duration = Duration::from_secs(5);

/// One attempt at an event.
pub(crate) struct Attempt<'a, S> {
    pub(crate) event: &'a Envelope,
    pub(crate) chain: &'a Arc<Chain<S>>,
    /// The application's state, which the handlers get.
    pub(crate) state: &'a Arc<S>,
    pub(crate) database: &'a HandlerDatabase,
}

impl<S: Send + Sync + 'static> Attempt<'_, S> {
    /// Makes the attempt, and records it in the metrics.
    pub(crate) async fn run(&self) -> Outcome {
        let started = Instant::now();
        let outcome = Box::pin(self.run_with_retries()).await;
        self.chain.metrics.record(&outcome, started.elapsed());

        // A limit that the error itself sets overrides the handler's option.
        outcome.map_err(|error| match error.max_attempts().or(self.chain.options.max_attempts) {
            Some(attempts) => error.with_max_attempts(attempts),
            None => error,
        })
    }

    /// Runs the event's transaction, and retries it after a conflict.
    async fn run_with_retries(&self) -> Outcome {
        let started = Instant::now();
        let mut retries = 0;

        loop {
            let (tx, tx_info) = self.database.begin(self.chain.timeout).await?;
            let work = Box::pin(self.call_chain_and_commit(tx, &tx_info));
            let error = match unless_failover(&tx_info, work).await? {
                Ok(receipt) => return Ok(receipt),
                Err(error) => error,
            };

            // Any outage but a failover shows as the work's own error. Have the next transaction select a host again.
            if outage_cause(&error).is_some() {
                tx_info.host.report_outage();
            }

            let is_out_of_retries = retries == CONFLICT_RETRIES || started.elapsed() > CONFLICT_WINDOW;
            if !is_conflict(&error) || is_out_of_retries {
                return Err(classify(&error, &self.chain.topic));
            }

            retries += 1;
            sleep(CONFLICT_BACKOFF.jittered(retries, fastrand::f64())).await;
        }
    }

    /// Calls the chain, removes the event from the local queue and commits. Any early return drops `tx`, which rolls it
    /// back.
    async fn call_chain_and_commit(
        &self,
        tx: PgTransaction<'static>,
        tx_info: &TxInfo,
    ) -> Result<Receipt, HandlerError> {
        let Tables { queue, outbox } = self.database.tables(tx_info);
        let mut cx = Context::new(tx, self.event, outbox, self.state);
        self.chain.run(&mut cx).await?;

        // `complete` removes the event. It also fails if the handler ignored an SQL error, after which COMMIT would
        // silently roll back.
        let has_removed = queue.complete(cx.tx(), self.event).await.map_err(removal_error)?;
        if !has_removed {
            // Another replica has handled the event, or an operator has discarded it.
            return Ok(Receipt::duplicate());
        }

        // If this commits but its response is lost, the next attempt finds the event gone, and rolls back above.
        self.database.transactions.commit(cx.into_tx(), tx_info).await?;
        Ok(Receipt::confirmed())
    }
}
