//! The shared server of a test run and a fresh database per test.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU32, Ordering};

use super::binaries::any_psql;
use super::{Options, Postgres, URL_VARIABLE, psql};
use crate::process::{HANG_GUARD, wait_until};
use crate::{Result, ServiceError, require, require_or_skip};

/// PostgreSQL truncates longer identifiers.
const MAX_NAME_LEN: usize = 63;

/// The unique suffix of a name needs up to 24 bytes.
const MAX_PREFIX_LEN: usize = 36;

/// Returns the URL of the shared server: [`URL_VARIABLE`] if it is set, or else a server that the first call starts for
/// this process. Tests must not stop or reconfigure it.
///
/// # Errors
/// Fails if the variable is not set and a server cannot be started.
pub fn shared() -> Result<String> {
    static SERVER: OnceLock<Result<Postgres>> = OnceLock::new();
    if let Ok(url) = std::env::var(URL_VARIABLE) {
        return Ok(url);
    }
    // Statics are never dropped, so the watchdog kills the server when this process exits.
    SERVER.get_or_init(|| Postgres::start(Options::default())).as_ref().map(Postgres::url).map_err(Clone::clone)
}

/// A database for one test. `Drop` terminates its sessions and drops it. If the test panics, the database is kept for
/// inspection for as long as the server runs.
#[derive(Debug)]
pub struct TestDb {
    /// The URL of the database, for sqlx, psql and libpq.
    pub url: String,
    /// The name of the database.
    pub name: String,
    server_url: String,
}

/// Creates an empty database with a unique name that starts with `name` on the [`shared`] server. Blocks for about
/// 0.1 s.
///
/// # Errors
/// Fails if no server is available or `CREATE DATABASE` fails.
pub fn test_database(name: &str) -> Result<TestDb> {
    create(name, "template1")
}

fn create(name: &str, template: &str) -> Result<TestDb> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let server_url = shared()?;
    let number = NEXT.fetch_add(1, Ordering::Relaxed);
    let mut stem = name.to_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    stem.truncate(MAX_PREFIX_LEN);
    // The timestamp keeps the name unique when a PID is reused and an earlier database was kept.
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let micros = now.map_or(0, |since| since.as_micros() % 1_000_000_000_000);
    let name = format!("{stem}_{micros:x}_{:x}_{number}", std::process::id());
    execute_when_unused(&server_url, &format!("CREATE DATABASE \"{name}\" TEMPLATE \"{template}\""))?;
    Ok(TestDb { url: with_database(&server_url, &name)?, name, server_url })
}

/// Like [`test_database`], but fails the test if PostgreSQL is unavailable. See [`require()`].
#[track_caller]
pub fn require_database(name: &str) -> TestDb {
    require("pg", test_database(name))
}

/// Like [`require_database`], but copies a template, which is faster than migrating each test's database.
///
/// If this build of the test program has no template of that name yet, `prepare` gets the URL of an empty database to
/// fill. It runs on its own thread, so it may start an async runtime. Templates stay on the server. A copy lacks what
/// `ALTER DATABASE` and `GRANT … ON DATABASE` have set.
#[track_caller]
pub fn require_copy(name: &str, template: &str, prepare: impl FnOnce(&str) + Send) -> TestDb {
    require("pg", copy(name, template, prepare))
}

fn copy(name: &str, template: &str, prepare: impl FnOnce(&str) + Send) -> Result<TestDb> {
    let template = format!("template_{template}_{:x}", build_time()?);
    if template.len() > MAX_NAME_LEN {
        return Err(ServiceError::new(format!("the name {template} is longer than {MAX_NAME_LEN} bytes")));
    }
    if let Ok(database) = create(name, &template) {
        return Ok(database);
    }

    let draft = test_database("draft")?;
    if let Err(panic) = std::thread::scope(|scope| scope.spawn(|| prepare(&draft.url)).join()) {
        std::panic::resume_unwind(panic);
    }

    // The template gets its name only when it is complete. If another test has been faster, this draft is dropped.
    let publish = format!(
        "DO $$ BEGIN
             ALTER DATABASE \"{draft}\" ALLOW_CONNECTIONS false;
             PERFORM pg_terminate_backend(pid) FROM pg_stat_activity
             WHERE datname = '{draft}' AND backend_type = 'client backend';
             ALTER DATABASE \"{draft}\" RENAME TO \"{template}\";
         EXCEPTION WHEN duplicate_database OR unique_violation THEN NULL;
         END $$",
        draft = draft.name,
    );
    execute_when_unused(&draft.server_url, &publish)?;

    create(name, &template)
}

/// Runs a statement that needs a database without sessions. The server waits only 5 s for them to exit, and that
/// includes autovacuum workers.
fn execute_when_unused(server_url: &str, sql: &str) -> Result<()> {
    let mut result = Ok(());
    // After a timeout, `result` holds the last error.
    let _ = wait_until(HANG_GUARD, || {
        result = psql::execute(any_psql(), server_url, sql).map(drop);
        !result.as_ref().is_err_and(|error| error.to_string().contains("is being accessed by other users"))
    });
    result
}

/// Returns when this program was built, in microseconds, so that a later build never copies an outdated template.
fn build_time() -> Result<u128> {
    let modified = std::env::current_exe().and_then(|program| program.metadata()?.modified());
    let modified = modified.map_err(|error| ServiceError::with_context("can't inspect the test program", error))?;
    Ok(modified.duration_since(std::time::UNIX_EPOCH).unwrap_or_default().as_micros())
}

/// Fails the test unless the server at `url` runs PostgreSQL `major` or later. See [`require()`].
#[track_caller]
pub fn require_major(url: &str, major: u32) {
    let check = |found| match found >= major {
        true => Ok(()),
        false => Err(ServiceError::new(format!("the server runs PostgreSQL {found}; pass `--pg {major}`"))),
    };
    require(&format!("pg-{major}"), major_of(url).and_then(check));
}

/// Returns the major version of the server at `url`.
///
/// # Errors
/// Fails if the server is unreachable.
pub fn major_of(url: &str) -> Result<u32> {
    let version = psql::execute(any_psql(), url, "SHOW server_version_num")?;
    let version = version.trim().parse::<u32>();
    Ok(version.map_err(|error| ServiceError::with_context("can't read the server's version", error))? / 10_000)
}

/// Like [`test_database`], but skips the test if PostgreSQL is unavailable. See [`require_or_skip`].
pub fn test_database_or_skip(name: &str) -> Option<TestDb> {
    require_or_skip("pg", test_database(name))
}

impl TestDb {
    /// Runs SQL in this database with `psql` and returns the unaligned rows.
    ///
    /// # Errors
    /// Fails if the server is unreachable or a statement fails.
    pub fn psql(&self, sql: &str) -> Result<String> {
        psql::execute(any_psql(), &self.url, sql)
    }
}

impl Drop for TestDb {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("keeping database {} for inspection", self.name);
            return;
        }
        let sql = format!("DROP DATABASE IF EXISTS \"{}\" WITH (FORCE)", self.name);
        if let Err(error) = psql::execute(any_psql(), &self.server_url, &sql) {
            eprintln!("database {} could not be dropped: {error}", self.name);
        }
    }
}

/// Replaces the database name in a URL.
fn with_database(url: &str, database: &str) -> Result<String> {
    let invalid = || ServiceError::new(format!("{URL_VARIABLE} must look like postgres://user@host:port/database"));
    let (scheme, rest) = url.split_once("://").ok_or_else(invalid)?;
    let (rest, query) = rest.split_once('?').map_or((rest, String::new()), |(rest, query)| (rest, format!("?{query}")));
    let authority = rest.split('/').next().filter(|authority| !authority.is_empty()).ok_or_else(invalid)?;
    Ok(format!("{scheme}://{authority}/{database}{query}"))
}

#[cfg(test)]
mod tests {
    use super::with_database;

    #[test]
    fn replaces_database_name_in_urls() {
        let cases = [
            ("postgres://u:p@h:5432/a?sslmode=require", Some("postgres://u:p@h:5432/x?sslmode=require")),
            ("postgres://h", Some("postgres://h/x")),
            ("postgresql://u@h/", Some("postgresql://u@h/x")),
            ("host=h dbname=a", None),
        ];
        for (url, expected) in cases {
            assert_eq!(with_database(url, "x").ok().as_deref(), expected, "{url}");
        }
    }
}
