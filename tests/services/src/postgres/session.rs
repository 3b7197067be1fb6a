//! A `psql` process that stays connected, for polling.

use std::io::{self, BufRead as _, BufReader, Write as _};
use std::process::{Child, ChildStdout, Stdio};
use std::thread::{self, JoinHandle};

use super::binaries::any_psql;
use super::psql;
use crate::process::{kill_and_reap, tail};
use crate::{Result, ServiceError};

/// The line that `psql` prints after each query's rows.
const END_OF_ROWS: &str = "--- end of rows ---";

/// Runs many queries on one connection. Starting `psql` and a backend for each would cost far more than the queries.
#[derive(Debug)]
pub struct Session {
    url: String,
    connection: Option<Connection>,
}

impl Session {
    /// Prepares a session for the database at `url`. The first query connects.
    #[must_use]
    pub fn new(url: &str) -> Self {
        Self { url: url.to_owned(), connection: None }
    }

    /// Runs SQL and returns the unaligned rows. Each statement is its own transaction.
    ///
    /// # Errors
    /// Fails if the server is unreachable or a statement fails. The next query then connects again.
    pub fn query(&mut self, sql: &str) -> Result<String> {
        let failed = |error: io::Error| ServiceError::with_context("psql failed", error);
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(&self.url).map_err(failed)?,
        };

        let rows = connection.query(sql).map_err(failed)?;
        self.connection = Some(connection);
        Ok(rows)
    }
}

#[derive(Debug)]
struct Connection {
    psql: Child,
    output: BufReader<ChildStdout>,
    /// Reads standard error until `psql` exits, so that notices never fill the pipe.
    errors: Option<JoinHandle<io::Result<String>>>,
}

impl Connection {
    fn open(url: &str) -> io::Result<Self> {
        let mut command = psql::command(any_psql(), url);
        let mut psql = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

        let output = psql.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        let errors = psql.stderr.take().map(|errors| thread::spawn(|| io::read_to_string(errors)));
        Ok(Self { psql, output: BufReader::new(output), errors })
    }

    fn query(&mut self, sql: &str) -> io::Result<String> {
        let input = self.psql.stdin.as_mut().ok_or(io::ErrorKind::BrokenPipe)?;
        if input.write_all(format!("{sql}\n;\n\\echo '{END_OF_ROWS}'\n").as_bytes()).is_err() {
            return Err(self.exit_reason());
        }

        let mut rows = String::new();
        while self.output.read_line(&mut rows)? > 0 {
            if let Some(rows) = rows.trim_end().strip_suffix(END_OF_ROWS) {
                return Ok(rows.trim_end().to_owned());
            }
        }
        Err(self.exit_reason())
    }

    /// Returns the error that made `psql` exit.
    fn exit_reason(&mut self) -> io::Error {
        match self.errors.take().map(JoinHandle::join) {
            Some(Ok(Ok(printed))) => io::Error::other(tail(&printed, 1500)),
            Some(Ok(Err(error))) => error,
            Some(Err(_)) | None => io::ErrorKind::BrokenPipe.into(),
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Err(error) = kill_and_reap(&mut self.psql) {
            eprintln!("psql could not be stopped: {error}");
        }
    }
}
