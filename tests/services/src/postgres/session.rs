//! A `psql` process that stays connected, for polling.

use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use super::binaries::any_psql;
use super::psql;
use crate::process::kill_and_reap;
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

    /// Runs SQL and returns the unaligned rows.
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
}

impl Connection {
    fn open(url: &str) -> io::Result<Self> {
        let mut command = psql::command(&any_psql(), url);
        // Nothing reads standard error until `psql` exits, so notices must not fill the pipe.
        command.env("PGOPTIONS", "-c client_min_messages=error");
        let mut psql = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;

        let output = psql.stdout.take().ok_or(io::ErrorKind::BrokenPipe)?;
        Ok(Self { psql, output: BufReader::new(output) })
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
        let mut printed = String::new();
        if let Some(errors) = &mut self.psql.stderr
            && let Err(error) = errors.read_to_string(&mut printed)
        {
            return error;
        }
        io::Error::other(printed.trim().to_owned())
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Err(error) = kill_and_reap(&mut self.psql) {
            eprintln!("psql could not be stopped: {error}");
        }
    }
}
