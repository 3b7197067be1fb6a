//! A relay binary with every stock command, a publisher of its own and a transform. Its configuration:
//!
//! ```toml
//! [[route]]
//! name = "orders"
//! [route.journal]
//! path = "orders.journal"
//! ```

use std::error::Error;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use outbox_core::{Envelope, ErrorKind, Headers, Payload, PublishError, PublishReport, Publisher, Receipt};
use outbox_relay::HandlerError;
use outbox_relay::cli::Cli;

fn main() -> ExitCode {
    Cli::new().publisher("journal", Journal::new).transform("orders", add_region).run()
}

fn add_region(_: &Envelope, _: &mut Payload, headers: &mut Headers) -> Result<(), HandlerError> {
    headers.insert("region".to_owned(), "eu".to_owned());
    Ok(())
}

#[derive(serde::Deserialize)]
struct JournalConfig {
    path: PathBuf,
}

/// Appends a line for each event to an existing file.
#[derive(Debug)]
struct Journal {
    path: PathBuf,
}

impl Journal {
    fn new(config: JournalConfig) -> io::Result<Self> {
        Ok(Self { path: std::path::absolute(config.path)? })
    }

    async fn append(&self, lines: String) -> Result<(), PublishError> {
        let path = self.path.clone();
        let writing = tokio::task::spawn_blocking(move || write_durably(&path, &lines));
        writing.await.map_err(unconfirmed)?
    }
}

/// Returns once the lines are on disk.
fn write_durably(path: &Path, lines: &str) -> Result<(), PublishError> {
    let mut file = std::fs::File::options()
        .append(true)
        .open(path)
        .map_err(|error| PublishError::new(ErrorKind::Unavailable, "cannot open the journal").with_source(error))?;

    file.write_all(lines.as_bytes()).map_err(unconfirmed)?;
    file.sync_data().map_err(unconfirmed)
}

/// After such an error, the lines may or may not be in the file.
fn unconfirmed(error: impl Error + Send + Sync + 'static) -> PublishError {
    PublishError::new(ErrorKind::Unconfirmed, "cannot write the journal").with_source(error)
}

#[async_trait::async_trait]
impl Publisher for Journal {
    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut lines = String::new();
        for event in events {
            lines += &format!("{} {:?} {:?}\n", event.event_id, event.headers, event.payload.data());
        }

        // One write decides the outcome of every event.
        let outcome = self.append(lines).await.map(|()| Receipt::confirmed());
        events.iter().map(|_| outcome.clone()).collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.append(String::new()).await
    }
}
