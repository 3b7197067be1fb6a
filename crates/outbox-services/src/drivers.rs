//! PostgreSQL drivers for the Python, Node.js and Java producers.
//!
//! The language runtimes must already be installed. The drivers, a few megabytes in total, are downloaded as described
//! in [`install`](crate::install).

use std::path::PathBuf;
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::{debian, npm, pip_install};
use crate::process::{on_path, run};
use crate::{Result, ServiceError, java};

/// The Python driver, with a bundled libpq.
const PSYCOPG: [&str; 2] = ["psycopg==3.3.10", "psycopg-binary==3.3.10"];

const PIKA: &str = "pika==1.3.2";

/// The Node.js driver.
const NODE_PG: &str = "pg@8.23.1";

/// The Debian package of the Java driver. Its version depends on the distribution.
const JDBC: &str = "libpostgresql-jdbc-java";

/// The version of the Java driver that Maven downloads on other systems.
const JDBC_VERSION: &str = "42.7.7";

/// Downloads psycopg unless it is cached, and returns the directory for `PYTHONPATH`.
///
/// # Errors
/// Fails if Python 3.10 or newer with pip is not installed, or the download fails.
pub fn psycopg(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    pip("psycopg", &PSYCOPG, progress)
}

/// Like [`psycopg`], for the Python consumer's RabbitMQ client.
///
/// # Errors
/// See [`psycopg`].
pub fn pika(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    pip("pika", &[PIKA], progress)
}

fn pip(module: &str, packages: &[&str], progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join(module);
    if target.join(module).is_dir() {
        return Ok(target);
    }
    progress(&format!("{module}: downloading with pip (at most 5 MB)"));
    pip_install(&[&["--only-binary", ":all:"], packages].concat(), &target)
        .map_err(|error| unavailable(module, "python3 with pip", &error))?;
    Ok(target)
}

/// Downloads `pg` for Node.js unless it is cached, and returns the directory for `NODE_PATH`.
///
/// # Errors
/// Fails if Node.js or npm is not installed, or the download fails.
pub fn node_pg(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    npm("node-pg", &[NODE_PG], progress)
}

/// Downloads the JDBC driver with `apt-get`, or else Maven, unless it is cached, and returns the JAR file.
///
/// # Errors
/// Fails if `javac` or both package managers are missing, or the download fails.
pub fn jdbc(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    // Running a Java source file requires a JDK, not only a JRE.
    run(Command::new("javac").arg("-version")).map_err(|error| unavailable("the JDBC driver", "a JDK", &error))?;
    if on_path("apt-get").is_none() {
        return jdbc_from_maven(progress);
    }
    let target = make_base_dir()?.join("jdbc");
    let archive = target.join("usr/share/java/postgresql.jar");
    if archive.is_file() {
        return Ok(archive);
    }
    progress("JDBC driver: downloading with apt-get (about 1 MB)");
    debian(&[JDBC], &target, |_| Ok(())).map_err(|error| unavailable("the JDBC driver", "apt-get and dpkg", &error))?;
    Ok(archive)
}

fn jdbc_from_maven(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let home = make_base_dir()?.join(format!("jdbc-{JDBC_VERSION}"));
    if !home.is_dir() {
        progress("JDBC driver: downloading with Maven (about 1 MB)");
        java::download(&home, include_str!("drivers/pom.xml"), &format!("jdbc.version={JDBC_VERSION}"))
            .map_err(|error| unavailable("the JDBC driver", "Maven", &error))?;
    }
    Ok(home.join(format!("libs/postgresql-{JDBC_VERSION}.jar")))
}

fn unavailable(driver: &str, needs: &str, error: &ServiceError) -> ServiceError {
    ServiceError::new(format!("{driver} is unavailable (install {needs}): {error}"))
}
