//! Hibernate, Django and SQLAlchemy, for test programs that write to an outbox table as applications do.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::cache::make_base_dir;
use crate::packages::python;
use crate::process::run;
use crate::{Result, ServiceError, drivers, java};

const HIBERNATE: &str = "7.4.18.Final";
const DJANGO: &str = "django==6.1.4";
const DJANGO_STUBS: &str = "django-stubs==6.1.4";
const SQLALCHEMY: &str = "sqlalchemy==2.1.11";
const ALEMBIC: &str = "alembic==1.21.0";

/// Downloads Hibernate and the JDBC driver unless they are cached, and returns the directory of their JAR files.
///
/// # Errors
/// Fails if Maven is not installed or the download fails.
pub fn hibernate(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    let home = make_base_dir()?.join(format!("hibernate-{HIBERNATE}"));
    if !home.is_dir() {
        progress("Hibernate: downloading with Maven (about 25 MB)");
        java::download(&home, include_str!("pom.xml"), &format!("release={HIBERNATE}")).map_err(|error| {
            ServiceError::with_context("can't download Hibernate (install Maven and JDK 25 or newer)", error)
        })?;
    }
    Ok(home.join("libs"))
}

/// Compiles a Hibernate program into `classes` with all lints enabled, and returns a `java` command that lacks only the
/// main class and its arguments.
///
/// # Errors
/// Fails if Hibernate cannot be downloaded, no JDK is installed, or `javac` reports a warning.
pub fn compile_with_hibernate(source: &Path, classes: &Path, progress: &dyn Fn(&str)) -> Result<Command> {
    let jars = format!("{}/*", hibernate(progress)?.display());
    let options = ["-Xlint:all", "-Werror", "-proc:none", "-cp", &jars, "-d"];
    run(java::tool("javac").args(options).arg(classes).arg(source))?;
    let class_path = format!("{jars}:{}", classes.display());
    let mut command = java::tool("java");
    command.args(["-Xmx256m", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", &class_path]);
    Ok(command)
}

/// Downloads Django and psycopg unless they are cached, and returns a `python3` command that can import them.
///
/// # Errors
/// Fails if Python 3.15 or newer with pip is not installed, or the download fails.
pub fn django(progress: &dyn Fn(&str)) -> Result<Command> {
    drivers::python_with(&[python(DJANGO, "about 9 MB", progress)?, drivers::psycopg(progress)?])
}

/// Type-checks a Django program with `mypy --strict`.
///
/// # Errors
/// Fails if the tools cannot be downloaded, or mypy reports an error.
pub fn check_django_types(source: &Path, progress: &dyn Fn(&str)) -> Result<()> {
    drivers::check_python_types(source, python(DJANGO_STUBS, "about 10 MB", progress)?, progress)
}

/// Downloads SQLAlchemy and psycopg unless they are cached, and returns a `python3` command that can import them.
///
/// # Errors
/// Fails if Python 3.15 or newer with pip is not installed, or the download fails.
pub fn sqlalchemy(progress: &dyn Fn(&str)) -> Result<Command> {
    drivers::python_with(&[sqlalchemy_package(progress)?, drivers::psycopg(progress)?])
}

/// Like [`sqlalchemy`], and the command can also import Alembic.
///
/// # Errors
/// See [`sqlalchemy`].
pub fn alembic(progress: &dyn Fn(&str)) -> Result<Command> {
    // The pinned SQLAlchemy comes first, and hides the one that pip installs with Alembic.
    let alembic = python(ALEMBIC, "about 5 MB", progress)?;
    drivers::python_with(&[sqlalchemy_package(progress)?, alembic, drivers::psycopg(progress)?])
}

/// Lints a SQLAlchemy program with Ruff, and type-checks it with `mypy --strict`.
///
/// # Errors
/// Fails if the tools cannot be downloaded, or report a problem.
pub fn check_sqlalchemy(source: &Path, progress: &dyn Fn(&str)) -> Result<()> {
    drivers::lint_python(source, progress)?;
    drivers::check_python_types(source, sqlalchemy_package(progress)?, progress)
}

fn sqlalchemy_package(progress: &dyn Fn(&str)) -> Result<PathBuf> {
    python(SQLALCHEMY, "about 4 MB", progress)
}
