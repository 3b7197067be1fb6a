//! Locates the PostgreSQL binaries.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use crate::process::{homebrew, installed, run};
use crate::{Result, ServiceError, cache};

/// The oldest and the newest PostgreSQL major version that the project supports.
pub const POSTGRES_MAJORS: std::ops::RangeInclusive<u32> = 14..=18;

/// The cache directory of the distribution's version.
pub(super) const DISTRIBUTION_DIR: &str = "postgresql-distribution";

/// Names a directory with `initdb`, `postgres` and `psql` that takes precedence over other installations.
pub const BIN_VARIABLE: &str = "OUTBOX_TEST_PG_BIN";

/// Names such a directory of an installation that has the Citus extension.
const CITUS_VARIABLE: &str = "OUTBOX_TEST_CITUS_BIN";

/// A directory with PostgreSQL's server binaries and their major version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Binaries {
    /// The directory that contains `initdb`, `postgres` and `psql`.
    pub dir: PathBuf,
    /// The major version, such as 15.
    pub major: u32,
}

impl Binaries {
    /// Searches [`BIN_VARIABLE`], the `PATH`, the directories of Linux packages, Homebrew and Postgres.app (newest
    /// first) and the downloads of `cargo xtask services up`, in that order. Without `major`, it ignores versions that
    /// are too old. It always ignores installations that [`in_dir`](Self::in_dir) rejects.
    ///
    /// # Errors
    /// Fails if no installation is found, or none has the requested major version.
    pub fn find(major: Option<u32>) -> Result<Self> {
        let found = candidates().into_iter().filter_map(|dir| Self::in_dir(&dir).ok());
        let fits = |binaries: &Self| {
            major.map_or(binaries.major >= *POSTGRES_MAJORS.start(), |wanted| wanted == binaries.major)
        };
        found.into_iter().find(fits).ok_or_else(|| {
            let product = major.map_or_else(|| "PostgreSQL".to_owned(), |major| format!("PostgreSQL {major}"));
            let flag = major.map_or_else(String::new, |major| format!(" --pg {major}"));
            ServiceError::new(format!(
                "{product} is not installed: set {} to a running server, or {BIN_VARIABLE} to a directory with \
                 initdb, or run `cargo xtask services up{flag}`",
                super::URL_VARIABLE
            ))
        })
    }

    /// Searches `OUTBOX_TEST_CITUS_BIN`, then as [`find`](Self::find), for an installation that has Citus.
    ///
    /// # Errors
    /// Fails if there is none. Citus is never downloaded.
    pub fn with_citus() -> Result<Self> {
        let has_citus = |dir: &PathBuf| {
            let shared = run(Command::new(dir.join("pg_config")).arg("--sharedir"));
            shared.is_ok_and(|shared| {
                Path::new(String::from_utf8_lossy(&shared.stdout).trim()).join("extension/citus.control").is_file()
            })
        };
        let mut dirs = std::env::var_os(CITUS_VARIABLE).map(PathBuf::from).into_iter().chain(candidates());
        let missing =
            || ServiceError::new(format!("Citus is not installed: set {CITUS_VARIABLE} to its `bin` directory"));
        Self::in_dir(&dirs.find(has_citus).ok_or_else(missing)?)
    }

    /// Uses the binaries in `dir`.
    ///
    /// # Errors
    /// Fails if a binary is missing or does not run, for example because a library or the time zones are missing.
    pub fn in_dir(dir: &Path) -> Result<Self> {
        for name in ["initdb", "postgres", "psql"] {
            if !dir.join(name).is_file() {
                return Err(ServiceError::new(format!("{} does not contain `{name}`", dir.display())));
            }
        }
        let major = server_major(dir)?;
        check_psql(dir)?;
        Ok(Self { dir: dir.to_owned(), major })
    }

    /// The path of one binary.
    #[must_use]
    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.join(name)
    }
}

/// Returns a `psql` that does not depend on a launched server: from any server installation, or else the `PATH`.
pub(super) fn any_psql() -> &'static Path {
    static PSQL: OnceLock<PathBuf> = OnceLock::new();
    PSQL.get_or_init(|| {
        // Every test process gets here, so only a download that the run has not selected is checked.
        let selected = std::env::var_os(BIN_VARIABLE).map(PathBuf::from);
        let downloads = cache::base_dir();
        for dir in candidates() {
            let is_trusted = selected.as_ref() == Some(&dir) || !dir.starts_with(&downloads);
            if dir.join("psql").is_file() && (is_trusted || check_psql(&dir).is_ok()) {
                return dir.join("psql");
            }
        }
        PathBuf::from("psql")
    })
}

/// Runs the server until it has loaded its libraries and settings, and returns its major version.
///
/// `initdb --version` would prove less: only the server needs libxml2, and the zone `UTC`, which every client selects.
fn server_major(dir: &Path) -> Result<u32> {
    let mut command = Command::new(dir.join("postgres"));
    // Root may run the server only if `-C` comes first.
    command.args(["-C", "server_version_num", "-c", "timezone=UTC", "-c", "config_file=/dev/null", "-D"]).arg(dir);
    let output = run(command.env("LC_ALL", "C"))?;

    let printed = String::from_utf8_lossy(&output.stdout);
    match printed.trim().parse::<u32>() {
        Ok(version) => Ok(version / 10_000),
        Err(_) => Err(ServiceError::new(format!("`postgres` printed no version: {}", printed.trim()))),
    }
}

/// Only `psql` needs a library for line editing.
fn check_psql(dir: &Path) -> Result<()> {
    run(Command::new(dir.join("psql")).arg("--version")).map(drop)
}

fn candidates() -> Vec<PathBuf> {
    let mut dirs: Vec<PathBuf> = std::env::var_os(BIN_VARIABLE).map(PathBuf::from).into_iter().collect();
    // `initdb` on the `PATH` may be a symlink into the directory that contains the other binaries.
    dirs.extend(installed("initdb").filter_map(|initdb| Some(initdb.canonicalize().ok()?.parent()?.to_owned())));
    dirs.extend(POSTGRES_MAJORS.rev().flat_map(packaged));
    let base = cache::base_dir();
    for major in POSTGRES_MAJORS.rev() {
        dirs.extend(downloaded_postgres(&base.join(format!("postgresql-{major}"))));
    }
    dirs.push(base.join(DISTRIBUTION_DIR).join("bin"));
    dirs.retain(|dir| dir.join("initdb").is_file());
    dirs
}

/// Returns the `bin` directory of a downloaded PostgreSQL, which may be nested one level deep.
pub(super) fn downloaded_postgres(target: &Path) -> Option<PathBuf> {
    let within = |dir: &Path| Some(dir.join("bin")).filter(|bin| bin.join("initdb").is_file());
    within(target).or_else(|| fs::read_dir(target).ok()?.flatten().find_map(|entry| within(&entry.path())))
}

/// The directories in which packages install a major version.
fn packaged(major: u32) -> Vec<PathBuf> {
    let dirs = [
        format!("/usr/lib/postgresql/{major}/bin"),      // Debian
        format!("/usr/pgsql-{major}/bin"),               // Red Hat
        format!("/usr/lib/postgresql{major}/bin"),       // SUSE
        format!("/usr/libexec/postgresql{major}"),       // Alpine
        format!("/opt/local/lib/postgresql{major}/bin"), // MacPorts
        format!("/Applications/Postgres.app/Contents/Versions/{major}/bin"),
    ];
    dirs.into_iter().map(PathBuf::from).chain(homebrew(&format!("opt/postgresql@{major}/bin"))).collect()
}
