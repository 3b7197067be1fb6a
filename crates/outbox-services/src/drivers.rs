//! Drivers of PostgreSQL for producers that are not written in Rust, each with the toolchain that runs it.
//!
//! The toolchains are the machine's own; the drivers are downloaded as [`install`](crate::install) tells, a few megabytes
//! in all.

use std::path::PathBuf;
use std::process::Command;

use crate::install::{debian, fresh, make_base_dir, npm, part_of, publish, remove};
use crate::process::run;
use crate::{Result, ServiceError};

/// For Python, with libpq inside.
const PSYCOPG: [&str; 2] = ["psycopg==3.3.10", "psycopg-binary==3.3.10"];

/// For Node.js.
const NODE_PG: &str = "pg@8.23.1";

/// For Java: a Debian package, whose version is the system's.
const JDBC: &str = "libpostgresql-jdbc-java";

/// Downloads psycopg and returns the directory for `PYTHONPATH`. Returns at once when it is there already.
///
/// # Errors
/// When Python 3.10 or newer with pip is missing, or finds no such package.
pub fn psycopg(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join("psycopg");
    if target.join("psycopg").is_dir() {
        return Ok(target);
    }
    progress("psycopg: downloading with pip (about 5 MB)");
    let work = fresh(&part_of(&target))?;
    run(Command::new("python3")
        .args(["-m", "pip", "install", "--quiet", "--disable-pip-version-check", "--no-compile"])
        .args(["--only-binary", ":all:", "--root-user-action", "ignore", "--target"])
        .arg(&work)
        .args(PSYCOPG))
    .map_err(|error| absent("psycopg", "python3 with pip", &error))?;
    publish(&work, &target)?;
    remove(&work)?;
    Ok(target)
}

/// Downloads `pg` for Node.js and returns the directory for `NODE_PATH`. Returns at once when it is there already.
///
/// # Errors
/// When Node.js or npm is missing, or finds no such package.
pub fn node_pg(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    npm("node-pg", &[NODE_PG], progress)
}

/// Downloads the JDBC driver with `apt-get` and returns its archive. Returns at once when it is there already.
///
/// # Errors
/// When there is no Java compiler, or `apt-get` or `dpkg` is missing or finds no package.
pub fn jdbc(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    // A runtime alone can't run a source file.
    run(Command::new("javac").arg("-version")).map_err(|error| absent("the JDBC driver", "a JDK", &error))?;
    let target = make_base_dir()?.join("jdbc");
    let archive = target.join("usr/share/java/postgresql.jar");
    if archive.is_file() {
        return Ok(archive);
    }
    progress("JDBC driver: downloading with apt-get (about 1 MB)");
    debian(&[JDBC], &target, |_| Ok(())).map_err(|error| absent("the JDBC driver", "apt-get and dpkg", &error))?;
    Ok(archive)
}

fn absent(driver: &str, needs: &str, error: &ServiceError) -> ServiceError {
    ServiceError::new(format!("{driver} can't be used here (install {needs}): {error}"))
}
