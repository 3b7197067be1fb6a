//! Notices that the database's address has begun to lead to another primary server.
//!
//! After a switch-over the old server can keep its connections, and nothing on them shows that it was replaced. Only a
//! new connection does. A check therefore opens a connection, asks the server for its `ServerId`, and closes it.
//!
//! The owner of each long-lived connection, such as the store or the listener for notifications, has a [`CheckTimer`]
//! and checks periodically. If a check fails, the owner keeps the connection that it has.
//!
//! A process has several owners for the same address. One that finds the expected server records that in a
//! [`SharedCheck`], and the others then skip their checks.

use std::collections::HashMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};

use crate::db::connect::Connector;
pub use crate::db::failover_watch::FailoverWatch;
use crate::db::identity::identify_primary;
pub(crate) use crate::db::identity::{ServerId, StartTime, identify};

/// How often the address is checked. A relay then has time to take over its buckets within a minute of a switch-over.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(20);

/// How long an owner waits for another owner's check before it makes its own.
const SHARE_WAIT: Duration = Duration::from_secs(2);

/// Waits until the address has moved from the primary `known` to another, and checks periodically meanwhile. Cancel
/// safe.
pub(crate) async fn moved(connector: &Connector, known: ServerId) {
    let timer = CheckTimer::new();
    loop {
        sleep_until(timer.due_at()).await;

        let has_moved = timer.finds_moved(connector, known).await;
        if has_moved {
            return;
        }
    }
}

/// Paces the checks of one owner.
#[derive(Debug)]
pub(crate) struct CheckTimer {
    last_check: Mutex<Instant>,
}

impl CheckTimer {
    pub(crate) fn new() -> Self {
        Self { last_check: Mutex::new(Instant::now()) }
    }

    /// If a check is due, restarts the timer and returns `true`. The caller must then make the check.
    pub(crate) fn take_due(&self) -> bool {
        let mut last_check = self.last_check.lock();
        let is_due = last_check.elapsed() >= CHECK_INTERVAL;
        if is_due {
            *last_check = Instant::now();
        }
        is_due
    }

    /// If a check is due, restarts the timer and makes the check. Returns `true` if another primary has replaced
    /// `known`.
    pub(crate) async fn finds_moved(&self, connector: &Connector, known: ServerId) -> bool {
        if !self.take_due() {
            return false;
        }
        self.successor(connector, known).await.is_some()
    }

    /// Makes the check that [`take_due`](Self::take_due) has reported as due. Returns the new primary, if the check
    /// shows that one has replaced `known`.
    pub(crate) async fn successor(&self, connector: &Connector, known: ServerId) -> Option<ServerId> {
        match self.check_or_share(connector, known).await {
            CheckResult::Replaced { new_primary } => Some(new_primary),
            CheckResult::Unchanged | CheckResult::Failed => None,
        }
    }

    /// Uses another owner's recent check if there is one. Otherwise makes a check, and shares its result.
    async fn check_or_share(&self, connector: &Connector, known: ServerId) -> CheckResult {
        let Some(address) = connector.users_and_hosts() else {
            // The connection string is invalid.
            return CheckResult::Failed;
        };
        let shared = SharedCheck::get_or_create(address, known);

        let Ok(mut confirmed_at) = timeout(SHARE_WAIT, shared.confirmed_at.lock()).await else {
            // Another owner's check is slow, so do not wait for its result.
            return check(connector, known).await;
        };

        // Another owner has recently found `known`. Adopt the time of its check, so that this owner's next check is due
        // one interval after that one. Otherwise sharing would delay the discovery of a switch-over.
        if let Some(at) = *confirmed_at
            && at.elapsed() < CHECK_INTERVAL
        {
            *self.last_check.lock() = at;
            return CheckResult::Unchanged;
        }

        // `take_due` has set the timer to the start of this check.
        let started_at = *self.last_check.lock();
        let result = check(connector, known).await;

        // After any other result, each owner makes its own check.
        if result == CheckResult::Unchanged {
            *confirmed_at = Some(started_at);
        }
        result
    }

    fn due_at(&self) -> Instant {
        *self.last_check.lock() + CHECK_INTERVAL
    }
}

#[derive(PartialEq, Eq)]
enum CheckResult {
    /// The address still leads to the known primary.
    Unchanged,
    Replaced {
        new_primary: ServerId,
    },
    /// No primary could be reached.
    Failed,
}

/// Opens a connection, and compares the primary that it reaches with `known`.
async fn check(connector: &Connector, known: ServerId) -> CheckResult {
    match identify_primary(connector).await {
        Some(primary) if primary == known => CheckResult::Unchanged,
        Some(new_primary) => CheckResult::Replaced { new_primary },
        None => CheckResult::Failed,
    }
}

/// What the owners in a process know about one server at one address.
#[derive(Debug, Default)]
struct SharedCheck {
    /// When a check last found the server there. Locked during a check, so that other owners wait for its result.
    confirmed_at: tokio::sync::Mutex<Option<Instant>>,
}

/// The shared checks, by address and server.
type SharedChecks = HashMap<(String, ServerId), Arc<SharedCheck>>;

impl SharedCheck {
    /// Returns the entry for this address and server from a global table, and removes the table's outdated entries.
    ///
    /// The table is global because each owner is built from a `PgConfig` alone, and has no reference to the others.
    fn get_or_create(address: String, server: ServerId) -> Arc<Self> {
        static TABLE: LazyLock<Mutex<SharedChecks>> = LazyLock::new(Mutex::default);

        let mut table = TABLE.lock();
        table.retain(|_, shared| {
            let is_in_use = Arc::strong_count(shared) > 1;
            is_in_use || shared.is_recent()
        });

        Arc::clone(table.entry((address, server)).or_default())
    }

    fn is_recent(&self) -> bool {
        self.confirmed_at
            .try_lock()
            .is_ok_and(|confirmed_at| confirmed_at.is_some_and(|at| at.elapsed() < CHECK_INTERVAL))
    }
}

#[cfg(test)]
mod on_postgres {
    use outbox_testkit::proxy::{FaultProxy, Mode};
    use outbox_testkit::services::postgres::{TestDb, require_database};

    use super::*;
    use crate::db::config::PgConfig;

    /// An address of a database, which counts connections.
    struct Address {
        proxy: FaultProxy,
        connector: Connector,
    }

    impl Address {
        async fn of(database: &TestDb) -> Self {
            let direct = PgConfig::new(&database.url).connect_options().unwrap();
            let proxy = FaultProxy::start(format!("{}:{}", direct.get_host(), direct.get_port())).await.unwrap();
            let connector = PgConfig::new(proxy.url_for(&database.url)).connector();
            Self { proxy, connector }
        }

        /// Checks the address as a new owner would.
        async fn successor(&self, from: ServerId) -> Option<ServerId> {
            CheckTimer::new().successor(&self.connector, from).await
        }
    }

    async fn server_of(database: &TestDb) -> ServerId {
        identify_primary(&PgConfig::new(&database.url).connector()).await.unwrap()
    }

    #[tokio::test]
    async fn owners_share_one_check_and_its_due_time() {
        let database = require_database("primary_shared");
        let server = server_of(&database).await;
        let address = Address::of(&database).await;
        let first = CheckTimer::new();
        let second = CheckTimer::new();

        for timer in [&first, &second] {
            assert_eq!(timer.successor(&address.connector, server).await, None);
        }
        assert_eq!(address.proxy.accepted(), 1);
        assert_eq!(second.due_at(), first.due_at());
    }

    #[tokio::test]
    async fn check_is_not_shared_with_another_address_or_server() {
        let database = require_database("primary_separate");
        let server = server_of(&database).await;
        let address = Address::of(&database).await;
        assert_eq!(address.successor(server).await, None);

        let other = Address::of(&database).await;
        assert_eq!(other.successor(server).await, None);
        assert_eq!(other.proxy.accepted(), 1);

        let former = ServerId { started: server.started - 1, ..server };
        for _ in 0..2 {
            assert_eq!(address.successor(former).await, Some(server));
        }
    }

    #[tokio::test]
    async fn failed_check_is_not_shared() {
        let database = require_database("primary_failed");
        let server = server_of(&database).await;
        let address = Address::of(&database).await;
        address.proxy.apply(Mode::Refuse).await;
        assert_eq!(address.successor(server).await, None);

        address.proxy.apply(Mode::Pass).await;
        let before = address.proxy.accepted();
        assert_eq!(address.successor(server).await, None);
        assert_eq!(address.proxy.accepted(), before + 1);
    }
}
