//! Opens every database connection.
//!
//! A [`Connector`] parses the connection string anew for each connection, because its credentials can be rotated. The
//! string may list several hosts. The connector tries each once, starting with the one that worked last. It removes
//! passwords from the errors, and adds a remedy where it knows one.
//!
//! With several hosts, `connect_timeout` applies to each, up to 10 s. Transport parameters such as `keepalives` are
//! ignored.
//!
//! # Amazon RDS
//!
//! Without the feature `sqs`, `sns` or `kafka`, the binary cannot sign IAM tokens. Use `aws rds generate-db-auth-token`
//! as the password command instead.
//!
//! A relay pins the connections of RDS Proxy. If it must use the proxy, set `listen_url`. It then needs the system's CA
//! certificates too, because the proxy's certificate comes from AWS Certificate Manager. The proxy is untested, and
//! cannot serve capture.

mod conninfo;
mod failure;
mod host;
pub(crate) mod options;
mod preferred;
mod support;
mod target;
pub(crate) mod tls;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use outbox_core::{Redactor, SecretSource, StoreError, StoreErrorKind};
use sqlx::PgConnection;

use self::failure::HostFailure;
use self::host::{Connected, Requirements};
use self::preferred::{Outcome, PreferredHost};
use self::target::APPLICATION_NAME;
pub(crate) use self::target::Target;
use crate::db::password::PasswordSource;

/// Without `connect_timeout`, this time is divided among the hosts.
const DEFAULT_TOTAL_TIMEOUT: Duration = Duration::from_secs(10);

/// The most time that one host gets, even with a longer `connect_timeout`, because store calls have their own
/// deadlines.
const MAX_HOST_TIMEOUT: Duration = Duration::from_secs(10);

/// Opens connections to one of the hosts of a connection string, which it reads again each time.
#[derive(Debug, Clone)]
pub(crate) struct Connector {
    url: SecretSource,
    ca_file: Option<PathBuf>,
    password: Option<PasswordSource>,
    /// Replaces the database name in `url`.
    dbname: Option<String>,
    /// What the connections are for, such as `doorbell`. It is appended to the default `application_name`.
    purpose: Option<&'static str>,
    /// Clones share it.
    preferred: Arc<PreferredHost>,
}

impl Connector {
    pub(crate) fn new(
        url: SecretSource,
        ca_file: Option<PathBuf>,
        password: Option<PasswordSource>,
        dbname: Option<String>,
    ) -> Self {
        Self { url, ca_file, password, dbname, purpose: None, preferred: Arc::default() }
    }

    /// Names the connections' purpose in `pg_stat_activity`, unless the user has set an `application_name`.
    pub(crate) const fn with_purpose(mut self, purpose: &'static str) -> Self {
        self.purpose = Some(purpose);
        self
    }

    /// Parses the current connection string.
    pub(crate) fn target(&self) -> Result<Target, String> {
        let mut target = Target::parse(&self.url.current(), self.ca_file.as_deref())?;

        if let Some(dbname) = &self.dbname {
            target.hosts = target.hosts.into_iter().map(|host| host.database(dbname)).collect();
        }

        if let Some(purpose) = self.purpose {
            for host in target.hosts.iter_mut().filter(|host| host.get_application_name() == Some(APPLICATION_NAME)) {
                *host = host.clone().application_name(&format!("{APPLICATION_NAME} {purpose}"));
            }
        }

        Ok(target)
    }

    /// Returns the current user and hosts, without the password, or `None` if the connection string is invalid.
    pub(crate) fn users_and_hosts(&self) -> Option<String> {
        let hosts = self.target().ok()?.hosts;
        let logins: Vec<_> = hosts
            .iter()
            .map(|options| format!("{}@{}", options.get_username(), host::name_and_port(options)))
            .collect();
        Some(logins.join(","))
    }

    /// Connects to the first usable host. Cancel safe.
    pub(crate) async fn connect(&self) -> Result<PgConnection, StoreError> {
        self.select_host().await.map(|(connection, _)| connection)
    }

    /// Connects to the preferred host, even if it is now read-only, and tries no other. Returns `None` if that fails.
    pub(crate) async fn connect_to_preferred(&self) -> Option<PgConnection> {
        let target = self.target().ok()?;
        let options = &target.hosts[self.preferred.index(target.hosts.len())];
        let requirements = Requirements { timeout: MAX_HOST_TIMEOUT, needs_writable: false };
        let password = self.password_source(&target);

        // The error is discarded, so the redactor is not used afterwards.
        let (connection, _) = host::connect(options, requirements, password, &mut Redactor::default()).await.ok()?;
        Some(connection)
    }

    /// Like [`connect`](Self::connect), and also returns the options of the host that it has selected.
    ///
    /// The future is boxed, so that the driver's handshake is not compiled again in every caller.
    pub(crate) fn select_host(&self) -> BoxFuture<'_, Result<Connected, StoreError>> {
        Box::pin(self.try_hosts())
    }

    /// Tries each host once, starting with the preferred one. If all fail, the error lists their failures.
    async fn try_hosts(&self) -> Result<Connected, StoreError> {
        let mut target = self.target().map_err(invalid_url)?;
        let requirements = host_requirements(&target);
        let password = self.password_source(&target);
        let host_count = target.hosts.len();
        let first = self.preferred.index(host_count);

        let mut failures = Vec::new();
        for offset in 0..host_count {
            let index = (first + offset) % host_count;
            let options = &target.hosts[index];

            // `attempt` updates the preferred host when it is dropped, even if this future is cancelled.
            let mut attempt = self.preferred.start_attempt(index, host_count);
            match host::connect(options, requirements, password, &mut target.redactor).await {
                Ok(connected) => {
                    attempt.record(Outcome::Connected);
                    return Ok(connected);
                }
                Err(error) => {
                    attempt.record(Outcome::Failed);
                    failures.push(HostFailure::new(options, error, &target.redactor));
                }
            }
        }

        Err(failure::combine(failures))
    }

    /// Returns the source of the password, unless the connection string contains one.
    fn password_source(&self, target: &Target) -> Option<&PasswordSource> {
        if target.has_password { None } else { self.password.as_ref() }
    }
}

/// Returns what each host of `target` must do to count as usable.
fn host_requirements(target: &Target) -> Requirements {
    let host_count = u32::try_from(target.hosts.len()).unwrap_or(u32::MAX);
    let timeout = target.connect_timeout.unwrap_or(DEFAULT_TOTAL_TIMEOUT / host_count);
    Requirements { timeout: timeout.min(MAX_HOST_TIMEOUT), needs_writable: target.needs_writable }
}

fn invalid_url(problem: String) -> StoreError {
    StoreError::new(StoreErrorKind::Unprepared, format!("database URL: {problem}"))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;
    use crate::db::config::PgConfig;

    #[tokio::test(start_paused = true)]
    async fn cancelled_attempt_skips_only_a_host_that_had_time_to_respond() {
        let silent = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let [first, second] = silent.each_ref().map(|host| host.local_addr().unwrap());
        let config = PgConfig::new(format!("postgres://relay:secret@{first},{second}/app?sslmode=disable"));
        // Each host has 5 s, which is also the longest deadline for renewing a lease.
        for (millis, expected) in [(5_000, 1), (5_010, 1), (1_000, 1), (10, 0), (9_000, 0)] {
            let connector = config.connector();
            let result = tokio::time::timeout(Duration::from_millis(millis), Box::pin(connector.connect())).await;
            assert!(result.is_err(), "not cancelled after {millis} ms");
            assert_eq!(connector.preferred.index(2), expected, "cancelled after {millis} ms");
        }
    }

    #[test]
    fn late_failure_keeps_the_host_that_another_attempt_reached() {
        let preferred = PreferredHost::default();
        let mut slow = preferred.start_attempt(0, 3);
        preferred.start_attempt(2, 3).record(Outcome::Connected);
        slow.record(Outcome::Failed);
        drop(slow);
        assert_eq!(preferred.index(3), 2);
    }
}
