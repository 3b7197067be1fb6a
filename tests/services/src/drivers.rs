//! PostgreSQL drivers for the Python, Node.js and Java producers.
//!
//! The language runtimes must already be installed. The drivers, a few megabytes in total, are downloaded as described
//! in [`install`](crate::install).

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::{debian, npm, pip_install, python};
use crate::process::{on_path, run};
use crate::{Result, ServiceError, java};

/// The Python driver, with a bundled libpq.
const PSYCOPG: [&str; 2] = ["psycopg==3.3.11", "psycopg-binary==3.3.11"];

const MYPY: &str = "mypy==2.5.0";
const RUFF: &str = "ruff==0.17.9";

/// The Node.js driver.
const NODE_PG: &str = "pg@8.23.1";

/// The Debian package of the Java driver. Its version depends on the distribution.
const JDBC: &str = "libpostgresql-jdbc-java";

/// The version of the Java driver that Maven downloads on other systems.
const JDBC_VERSION: &str = "42.7.15";

/// Downloads psycopg unless it is cached, and returns the directory for `PYTHONPATH`.
///
/// # Errors
/// Fails if Python 3.15 or newer with pip is not installed, or the download fails.
pub fn psycopg(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    pip("psycopg", &PSYCOPG, progress)
}

/// Lints a program that uses psycopg with Ruff, and type-checks it with `mypy --strict`.
///
/// # Errors
/// Fails if the tools cannot be downloaded, or report a problem.
pub fn check_python(source: &Path, progress: &dyn Fn(&str)) -> Result<()> {
    lint_python(source, progress)?;
    check_python_types(source, psycopg(progress)?, progress)
}

/// Runs Ruff on a program.
///
/// # Errors
/// Fails if Ruff cannot be downloaded, or reports a problem.
pub fn lint_python(source: &Path, progress: &dyn Fn(&str)) -> Result<()> {
    let ruff = python(RUFF, "about 15 MB", progress)?.join("bin/ruff");
    run(Command::new(ruff).args(["check", "--no-cache", "--target-version=py315"]).arg(source)).map(drop)
}

/// Runs `mypy --strict` on a program that imports the packages in `imports`.
pub(crate) fn check_python_types(source: &Path, imports: PathBuf, progress: &dyn Fn(&str)) -> Result<()> {
    let mut mypy = python_with(&[python(MYPY, "about 15 MB", progress)?, imports])?;
    let cache = make_base_dir()?.join("mypy-cache");
    run(mypy.args(["-m", "mypy", "--strict", "--cache-dir"]).arg(cache).arg(source)).map(drop)
}

pub(crate) fn python_with(packages: &[PathBuf]) -> Result<Command> {
    let path =
        std::env::join_paths(packages).map_err(|error| ServiceError::with_context("can't set PYTHONPATH", error))?;
    let mut command = Command::new("python3");
    command.env("PYTHONPATH", path);
    Ok(command)
}

fn pip(module: &str, packages: &[&str], progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let target = make_base_dir()?.join(packages[0]);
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

/// Like [`node_pg`], for the RabbitMQ client of NestJS.
///
/// # Errors
/// See [`node_pg`].
pub fn nestjs(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    npm("nestjs-12", &["@nestjs/microservices@12.8.0", "amqp-connection-manager@5.0.1", "amqplib@2.4.6"], progress)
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
