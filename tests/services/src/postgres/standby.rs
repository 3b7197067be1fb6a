//! Starts and promotes a streaming replica.

use std::fs;
use std::process::Command;

use super::{Postgres, Session};
use crate::process::{HANG_GUARD, log_tail, run, unprivileged, wait_until};
use crate::{Result, ServiceError};

impl Postgres {
    /// Starts an asynchronous hot standby from a base backup of this server, with the same settings, and waits until it
    /// is streaming.
    ///
    /// `upstream` is the `host:port` that the standby replicates from: this server, or a proxy that can delay
    /// replication.
    ///
    /// # Errors
    /// Fails if `pg_basebackup` is missing or fails, or the standby does not start streaming.
    pub fn start_standby(&self, upstream: &str) -> Result<Self> {
        let (host, port) = upstream
            .rsplit_once(':')
            .ok_or_else(|| ServiceError::new(format!("a standby's upstream must be host:port, got `{upstream}`")))?;
        let conninfo = format!("host={host} port={port} user=postgres dbname=postgres application_name=standby");
        let options = self.options.clone().with_setting("primary_conninfo", &conninfo);
        let mut standby = Self::uninitialized(self.binaries.clone(), options)?;
        let mut backup = Command::new(self.binaries.path("pg_basebackup"));
        backup.args(["-h", "127.0.0.1", "-p", &self.port().to_string(), "-U", "postgres"]);
        backup.args(["-c", "fast", "-X", "stream", "--no-sync", "-D"]).arg(standby.data()).current_dir(standby.dir());
        run(unprivileged(&mut backup))?;
        fs::write(standby.data().join("standby.signal"), "")
            .map_err(|error| ServiceError::with_context("can't write standby.signal", error))?;
        standby.start_again()?;
        // Wait for streaming, which starts after the standby accepts queries. Otherwise a primary that shuts down would
        // not wait for this standby to catch up.
        // tidy: controls a test server, not the outbox schema
        let query = "SELECT EXISTS (SELECT FROM pg_stat_replication \
                     WHERE application_name = 'standby' AND state = 'streaming')";
        let mut session = Session::new(&self.url());
        if wait_until(HANG_GUARD, || session.query(query).is_ok_and(|answer| answer == "t")) {
            return Ok(standby);
        }
        let log = log_tail(&standby.log());
        Err(ServiceError::new(format!("the standby did not start streaming within {HANG_GUARD:?}: {log}")))
    }

    /// Promotes a standby to a primary on a new timeline and waits until it accepts writes. Sessions stay connected.
    ///
    /// # Errors
    /// Fails if the server is not a standby or is not promoted.
    pub fn promote(&self) -> Result<()> {
        // tidy: controls a test server, not the outbox schema
        match self.psql(&format!("SELECT pg_promote(true, {})", HANG_GUARD.as_secs()))?.as_str() {
            "t" => Ok(()),
            other => Err(ServiceError::new(format!("the standby was not promoted: pg_promote returned `{other}`"))),
        }
    }
}
