//! A relay for crash isolation tests. Its publisher appends each event ID to a file, and aborts the process on any
//! event of one aggregate, as a bug in a client library might.
//!
//! Arguments: the database URL, the output file, the aggregate ID that causes the abort, and the window size.

use std::borrow::Cow;
use std::error::Error;
use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Receipt};
use outbox_pg::{PgConfig, PgStore};
use outbox_relay::{OnDead, Relay, RouteConfig};
use tokio::task::block_in_place;

/// Appends event IDs to a file and syncs it, or aborts the process on an event of the poison aggregate.
#[derive(Debug)]
struct AbortingPublisher {
    /// Opened in append mode, so that lines from concurrent calls do not interleave.
    file: File,
    poison: String,
}

#[async_trait]
impl Publisher for AbortingPublisher {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("file")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        for (at, event) in events.iter().enumerate() {
            if event.aggregate_id == self.poison {
                std::process::abort();
            }
            let written = (&self.file).write_all(format!("{}\n", event.event_id).as_bytes());
            let failed = |error: std::io::Error| PublishError::new(ErrorKind::Failed, error.to_string());
            report.set(at, written.map(|()| Receipt::confirmed()).map_err(failed));
        }
        // The sync takes about as long as a durable broker's acknowledgement, so some events are always in flight.
        if let Err(error) = block_in_place(|| self.file.sync_data()) {
            return PublishReport::all_failed(
                events.len(),
                &PublishError::new(ErrorKind::Unconfirmed, error.to_string()),
            );
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        Ok(())
    }

    async fn close(&self) {}
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [url, path, poison, window] = arguments.as_slice() else {
        return Err("expected four arguments: database URL, output file, poison aggregate ID, window size".into());
    };
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let file = OpenOptions::new().create(true).append(true).open(path)?;
    let mut config = RouteConfig::new("orders").with_on_dead(OnDead::Continue);
    (config.lease, config.full_sweep_interval) = (RouteConfig::MIN_LEASE, Duration::from_secs(3600));
    (config.window, config.retry_initial) = (window.parse()?, Duration::from_millis(100));
    let store = Arc::new(PgStore::new(&PgConfig::new(url), "killable")?);
    let publisher = Arc::new(AbortingPublisher { file, poison: poison.clone() });
    let relay = Relay::builder(store).publish(config, publisher).build()?;
    let mut terminate = tokio::signal::unix::signal(tokio::signal::unix::SignalKind::terminate())?;
    let shutdown = async {
        terminate.recv().await;
    };
    relay.run(shutdown).await?;
    Ok(())
}
