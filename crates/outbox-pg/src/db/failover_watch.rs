//! Gives up a slow call once the database has failed over, so that the call need not wait for a frozen server.
//!
//! Nothing on the call's own connection shows a failover. While the call is slow, the check in `primary` therefore runs
//! periodically.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use tokio::time::{Instant, sleep, timeout};

use crate::db::connect::Connector;
use crate::db::identity::{IDENTIFY_TIMEOUT, ServerId, identify_any_host};

/// A [`FailoverWatch`] looks for another primary when a call has run for this long, and then at this interval.
const SLOW_CALL: Duration = Duration::from_secs(2);

/// Lets the calls on one server give up once another is the primary. A frozen server would hold them until their
/// timeouts.
#[derive(Debug)]
pub struct FailoverWatch {
    connector: Arc<Connector>,
    server: ServerId,
    /// Locked during a check, so that concurrent calls share it.
    last_check: tokio::sync::Mutex<LastCheck>,
}

/// The result of the last check.
#[derive(Debug)]
enum LastCheck {
    /// No other primary had been found at this time.
    NotReplacedAt(Instant),
    Replaced,
}

impl FailoverWatch {
    pub(crate) fn new(connector: &Arc<Connector>, server: ServerId) -> Self {
        let last_check = tokio::sync::Mutex::new(LastCheck::NotReplacedAt(Instant::now()));
        Self { connector: Arc::clone(connector), server, last_check }
    }

    /// Runs a call, and gives it up once a new connection reaches another primary.
    ///
    /// # Errors
    /// Fails in that case.
    pub async fn unless_replaced<T>(&self, call: impl Future<Output = T>) -> Result<T, StoreError> {
        tokio::select! {
            biased;
            output = call => Ok(output),
            () = self.wait_until_replaced() => {
                Err(StoreError::new(StoreErrorKind::Unavailable, "no response, and the database has failed over"))
            }
        }
    }

    /// Waits until a periodic check, this call's or another's, has found another primary.
    async fn wait_until_replaced(&self) {
        loop {
            sleep(SLOW_CALL).await;

            // Another call may have made a check while this one slept or waited for the lock.
            let mut last_check = self.last_check.lock().await;
            let is_due = matches!(*last_check, LastCheck::NotReplacedAt(at) if at.elapsed() >= SLOW_CALL);
            if is_due {
                *last_check = self.check().await;
            }

            if matches!(*last_check, LastCheck::Replaced) {
                return;
            }
        }
    }

    async fn check(&self) -> LastCheck {
        // Try every host, because the current one may not respond. The box keeps the large future for connecting out of
        // the future of every watched call.
        match timeout(IDENTIFY_TIMEOUT, Box::pin(identify_any_host(&self.connector))).await {
            Ok(Some(peer)) if !peer.is_replica && peer.id != self.server => LastCheck::Replaced,
            _ => LastCheck::NotReplacedAt(Instant::now()),
        }
    }
}
