//! Notices a failover of one database, after which its address leads to another server.
//!
//! Existing connections do not show that, because the old server may keep them open. Only a new connection does. This
//! file opens such connections, periodically and whenever a response is late. Each needs room in the process's budget.

use std::convert::Infallible;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use tokio::time::sleep;

use super::budget::{Budget, Expectation};
use crate::db::cache::Connections;
use crate::db::primary::ServerId;
use crate::db::session::FAILOVER_GRACE;

/// The interval between connections that look for a new server while a response is late.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(1);

/// A view of a database's `Connections`, which remember the server that the newest of them has reached.
#[derive(Clone, Copy)]
pub(super) struct FailoverDetector<'a> {
    connections: &'a Connections,
    budget: &'a Budget,
}

impl<'a> FailoverDetector<'a> {
    pub(super) const fn new(connections: &'a Connections, budget: &'a Budget) -> Self {
        Self { connections, budget }
    }

    /// Records the server of a connection that the caller has opened itself, unless a server is already known.
    pub(super) fn record_first_server(self, server: ServerId) {
        self.connections.assume_primary(server);
    }

    /// Checks whether the address leads to another server, if that is due. Later calls then connect to that server.
    pub(super) async fn check_address_if_due(self) {
        // This restarts the timer, so only one caller makes each check.
        let is_due = self.connections.address_check.take_due();
        if is_due {
            let _reservation = self.budget.reserve_short(Expectation::MayHang).await;
            self.connections.check_address().await;
        }
    }

    /// Completes once a new connection has reached another server than `server`.
    pub(super) async fn wait_for_failover(self, server: ServerId) {
        self.connections.until_replaced(server).await;
    }

    /// Awaits a response from `server`, and fails as soon as a new connection has reached another server.
    ///
    /// A frozen server neither responds nor closes its connections. While the response is late, this therefore opens
    /// new connections, to find out whether another server has taken over.
    pub(super) async fn abort_on_failover<T>(
        self,
        server: ServerId,
        response: impl Future<Output = Result<T, StoreError>>,
    ) -> Result<T, StoreError> {
        tokio::select! {
            biased;
            response = response => response,
            () = self.wait_for_failover(server) => Err(failover_error()),
            // A future that connects is large, so it is boxed.
            never = Box::pin(self.look_for_new_server()) => match never {},
        }
    }

    /// Waits until a response counts as late, and then connects periodically. Unlike the check of the address, this
    /// tries every host. Reaching a new server completes [`wait_for_failover`](Self::wait_for_failover).
    async fn look_for_new_server(self) -> Infallible {
        sleep(FAILOVER_GRACE).await;
        loop {
            let reservation = self.budget.reserve_short(Expectation::MayHang).await;
            self.connections.check_all_hosts().await;
            drop(reservation);

            sleep(RECONNECT_INTERVAL).await;
        }
    }
}

pub(super) fn failover_error() -> StoreError {
    StoreError::new(StoreErrorKind::Unavailable, "the database's address leads to another server")
}
