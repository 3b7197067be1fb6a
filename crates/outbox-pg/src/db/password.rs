//! Obtains and caches short-lived database passwords.
//!
//! A password command has 8 s. The password is cached for 60 s, or until the server rejects it. A failure counts as a
//! database outage.

use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{StoreError, StoreErrorKind};
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

/// The timeout for the password callback. It is shorter than the store's timeout for connecting, so that a slow
/// callback is reported as such rather than as a connection timeout.
const TIMEOUT: Duration = Duration::from_secs(8);

/// How long a password is cached. This is short because cloud CLIs may return a token with only a few minutes left.
const MAX_AGE: Duration = Duration::from_secs(60);

/// The minimum time between calls to the password callback while it fails or the server rejects its passwords. In
/// between, the cached result is returned, so that reconnects during an outage do not flood the callback.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the message of every error from a [`PasswordSource`].
pub(crate) const NO_PASSWORD: &str = "no password from";

/// An async callback that supplies short-lived passwords, such as IAM tokens.
///
/// A password is cached per [`Login`] for 60 s, or until the server rejects it. Calls run one at a time, at most once
/// per second and login, and are dropped after 8 s. Clones share the cache.
///
/// ```
/// use outbox_pg::{Login, PasswordSource, PgConfig};
///
/// async fn token(login: Login) -> std::io::Result<String> {
///     Ok(format!("a token for {}", login.user))
/// }
///
/// let config = PgConfig::new("postgres://relay@db.example/app").with_password_source(PasswordSource::new(token));
/// ```
#[derive(Clone)]
pub struct PasswordSource {
    name: &'static str,
    shared: Arc<Shared>,
}

impl PasswordSource {
    /// Wraps a callback. Its errors are shown to operators, so they must not contain secrets.
    pub fn new<F, Fut, E>(callback: F) -> Self
    where
        F: Fn(Login) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<String, E>> + Send + 'static,
        E: fmt::Display + 'static,
    {
        let callback = move |login: Login| -> Fetch {
            let future = callback(login);
            Box::pin(async move { future.await.map_err(|error| error.to_string()) })
        };

        let shared = Shared { callback: Box::new(callback), cache: Arc::default() };
        Self { name: "password_source", shared: Arc::new(shared) }
    }

    /// Sets the name that errors use for this source. Default `password_source`.
    #[must_use]
    pub const fn with_name(mut self, name: &'static str) -> Self {
        self.name = name;
        self
    }

    pub(crate) const fn name(&self) -> &'static str {
        self.name
    }

    /// Returns the cached password, or a new one. Cancel safe.
    pub(crate) async fn current(&self, login: &Login) -> Result<String, StoreError> {
        self.get(login, MAX_AGE).await.map_err(|problem| self.error(&problem))
    }

    /// Replaces a password that the server rejected, unless it was fetched within [`RETRY_INTERVAL`]. Cancel safe.
    pub(crate) async fn refresh(&self, login: &Login) -> Result<String, StoreError> {
        self.get(login, RETRY_INTERVAL).await.map_err(|problem| self.error(&problem))
    }

    /// Returns the cached result for `login` if it is recent enough, and otherwise calls the callback.
    async fn get(&self, login: &Login, max_age: Duration) -> Result<String, String> {
        let mut cache = Arc::clone(&self.shared.cache).lock_owned().await;
        cache.retain(|entry| entry.is_fresh(login, max_age));
        if let Some(entry) = cache.iter().find(|entry| entry.login == *login) {
            return entry.result.clone();
        }

        // Run the callback in its own task, so that it finishes even if this caller times out. The next connection
        // attempt then finds the result in the cache. The task takes the cache's lock with it.
        let fetch = (self.shared.callback)(login.clone());
        let login = login.clone();
        let task = tokio::spawn(async move {
            let result = timeout(TIMEOUT, fetch).await.unwrap_or_else(|_| Err(format!("timed out after {TIMEOUT:?}")));
            cache.push(Entry { login, result: result.clone(), fetched: Instant::now() });
            result
        });

        task.await.unwrap_or_else(|_| Err("panicked or was cancelled".to_owned()))
    }

    fn error(&self, problem: &str) -> StoreError {
        StoreError::new(StoreErrorKind::Unavailable, format!("{NO_PASSWORD} {}: {problem}", self.name))
    }

    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.shared, &other.shared)
    }
}

impl fmt::Debug for PasswordSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PasswordSource").field("name", &self.name).finish_non_exhaustive()
    }
}

/// The server and user that a [`PasswordSource`] must supply a password for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Login {
    /// The host name, IP address or socket directory.
    pub host: String,
    /// The port.
    pub port: u16,
    /// The database user.
    pub user: String,
}

type Fetch = Pin<Box<dyn Future<Output = Result<String, String>> + Send>>;

struct Shared {
    callback: Box<dyn Fn(Login) -> Fetch + Send + Sync>,
    /// Stays locked while the callback runs, so that calls run one at a time.
    cache: Arc<Mutex<Vec<Entry>>>,
}

/// The callback's latest result for one login.
struct Entry {
    login: Login,
    result: Result<String, String>,
    fetched: Instant,
}

impl Entry {
    /// Whether the entry may stay in the cache. `max_age` applies only to the login `wanted`, so that replacing one
    /// rejected password does not expire those of other logins.
    fn is_fresh(&self, wanted: &Login, max_age: Duration) -> bool {
        let limit = match self.result {
            Err(_) => RETRY_INTERVAL,
            Ok(_) if self.login == *wanted => max_age,
            Ok(_) => MAX_AGE,
        };
        self.fetched.elapsed() < limit
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use tokio::time::advance;

    use super::*;

    fn login(user: &str) -> Login {
        Login { host: "db".to_owned(), port: 5432, user: user.to_owned() }
    }

    #[tokio::test(start_paused = true)]
    async fn password_is_cached_per_login_until_it_expires_or_is_rejected() {
        let calls = AtomicU32::new(0);
        let source = PasswordSource::new(move |_| ready(Ok::<_, String>(calls.fetch_add(1, Relaxed).to_string())));
        let (relay, admin) = (login("relay"), login("admin"));
        assert_eq!(source.current(&relay).await.unwrap(), "0");
        assert_eq!(source.current(&admin).await.unwrap(), "1");
        assert_eq!(source.refresh(&relay).await.unwrap(), "0");
        advance(RETRY_INTERVAL).await;
        assert_eq!(source.current(&relay).await.unwrap(), "0");
        assert_eq!(source.refresh(&relay).await.unwrap(), "2");
        assert_eq!(source.current(&admin).await.unwrap(), "1");
        advance(MAX_AGE).await;
        assert_eq!(source.current(&admin).await.unwrap(), "3");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_password_callback_is_not_restarted_when_its_caller_is_cancelled() {
        let calls = AtomicU32::new(0);
        let source = PasswordSource::new(move |_| {
            let call = calls.fetch_add(1, Relaxed);
            async move {
                timeout(TIMEOUT / 2, pending::<()>()).await.unwrap_err();
                Ok::<_, String>(call.to_string())
            }
        });
        let relay = login("relay");
        timeout(TIMEOUT / 4, source.current(&relay)).await.unwrap_err();
        assert_eq!(source.current(&relay).await.unwrap(), "0");
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_password_callback_times_out() {
        let source = PasswordSource::new(|_| pending::<Result<String, String>>()).with_name("vault");
        let error = source.current(&login("relay")).await.unwrap_err();
        assert_eq!(error.to_string(), "no password from vault: timed out after 8s");
    }
}
