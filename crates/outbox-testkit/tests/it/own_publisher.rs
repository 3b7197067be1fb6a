//! The example for `docs/guides/embedding.md`: a custom publisher and its conformance test harness.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{ErrorKind as IoKind, Write as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use outbox_core::wire::Format;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Receipt};
use outbox_testkit::publisher_suite::{Arrived, Fault, PATIENCE, PublisherHarness};

/// The maximum payload size, checked before anything is written.
const MAX_EVENT_BYTES: usize = 1 << 20;

/// Appends events to a file. Each record is a line of headers, the body and a newline. To keep the example short, it
/// does not truncate a partial record after the disk fills up, as a production publisher would have to.
#[derive(Debug, Clone)]
struct JournalPublisher {
    path: PathBuf,
    /// The timeout for writing and syncing one batch.
    write_timeout: Duration,
    closed: Arc<AtomicBool>,
}

impl JournalPublisher {
    fn new(path: PathBuf, write_timeout: Duration) -> Self {
        Self { path, write_timeout, closed: Arc::default() }
    }
}

#[async_trait]
impl Publisher for JournalPublisher {
    fn capabilities(&self) -> Capabilities {
        Capabilities::CAUTIOUS.with_max_event_bytes(MAX_EVENT_BYTES)
    }

    fn topic<'a>(&'a self, _event: &'a Envelope) -> Cow<'a, str> {
        Cow::Borrowed("journal")
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut report = PublishReport::unfilled(events.len());
        let (mut indices, mut records) = (Vec::new(), Vec::new());
        for (index, event) in events.iter().enumerate() {
            match encode(event, &mut records) {
                Ok(()) => indices.push(index),
                Err(error) => report.set(index, Err(error)),
            }
        }
        if indices.is_empty() {
            return report; // an empty batch performs no I/O
        }
        let outcome = match self.check().await {
            Err(error) => Err(error), // nothing was sent, so the health check's error kind applies
            Ok(()) => {
                let path = self.path.clone();
                let write = tokio::task::spawn_blocking(move || {
                    let mut file = OpenOptions::new().append(true).open(path)?;
                    file.write_all(&records)?;
                    file.sync_data() // acknowledge only once the records are durable
                });
                // Some records may already be on disk, so every failure from here on is `Unconfirmed`.
                match tokio::time::timeout(self.write_timeout, write).await {
                    Ok(Ok(Ok(()))) => Ok(Receipt::confirmed()),
                    Ok(Ok(Err(error))) => Err(unconfirmed("cannot write to the journal").with_source(error)),
                    Ok(Err(panicked)) => Err(unconfirmed("the writer task panicked").with_source(panicked)),
                    Err(_) => Err(unconfirmed("the write timed out")),
                }
            }
        };
        for index in indices {
            report.set(index, outcome.clone());
        }
        report
    }

    async fn check(&self) -> Result<(), PublishError> {
        if self.closed.load(SeqCst) {
            return Err(PublishError::new(ErrorKind::Unavailable, "the publisher is closed"));
        }
        let (path, refused) =
            (self.path.clone(), |kind, error| PublishError::new(kind, "cannot open the journal").with_source(error));
        match tokio::task::spawn_blocking(move || OpenOptions::new().append(true).open(path)).await {
            Ok(Ok(_)) => Ok(()),
            // An operator must fix a missing file or wrong permissions. Other errors are treated as transient.
            Ok(Err(error)) if matches!(error.kind(), IoKind::NotFound | IoKind::PermissionDenied) => {
                Err(refused(ErrorKind::Misconfigured, error))
            }
            Ok(Err(error)) => Err(refused(ErrorKind::Unavailable, error)),
            Err(panicked) => Err(refused(ErrorKind::Unavailable, panicked.into())),
        }
    }

    async fn close(&self) {
        self.closed.store(true, SeqCst); // every call syncs before it returns, so there is nothing to flush
    }
}

fn unconfirmed(detail: &str) -> PublishError {
    PublishError::new(ErrorKind::Unconfirmed, detail)
}

/// Appends the event's record to `records`. Invalid events are rejected here, before any I/O.
fn encode(event: &Envelope, records: &mut Vec<u8>) -> Result<(), PublishError> {
    let rejected = |detail: String| PublishError::new(ErrorKind::Rejected, detail);
    let body = event.payload.data();
    if body.len() > MAX_EVENT_BYTES {
        return Err(rejected(format!("the payload has {} bytes, {MAX_EVENT_BYTES} are allowed", body.len())));
    }
    let mut message = Format::Plain.render(event, "");
    message.rename_reserved(|name| name == "length"); // the journal uses this name itself
    let length = body.len().to_string();
    let mut headers: BTreeMap<&str, &str> = message.event_headers().collect();
    headers.extend(message.system.iter().map(|(name, value)| (&**name, &**value)));
    headers.extend([("content-type", &*message.content_type), ("length", length.as_str())]);
    let line =
        serde_json::to_vec(&headers).map_err(|error| rejected("invalid headers".to_owned()).with_source(error))?;
    for part in [line.as_slice(), b"\n", body, b"\n"] {
        records.extend_from_slice(part);
    }
    Ok(())
}

/// The same journal behind the smallest publisher, which leaves every optional method at its default.
#[derive(Debug)]
struct PublishOnly(JournalPublisher);

#[async_trait]
impl Publisher for PublishOnly {
    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        self.0.publish(events).await
    }
}

struct Journal {
    directory: tempfile::TempDir,
    is_publish_only: bool,
}

impl Journal {
    fn path(&self) -> PathBuf {
        self.directory.path().join("journal")
    }

    fn publisher_at(&self, path: PathBuf) -> Arc<dyn Publisher> {
        let publisher = JournalPublisher::new(path, PATIENCE);
        if self.is_publish_only { Arc::new(PublishOnly(publisher)) } else { Arc::new(publisher) }
    }
}

#[async_trait]
impl PublisherHarness for Journal {
    fn claims(&self) -> Capabilities {
        let cautious = Capabilities::CAUTIOUS;
        if self.is_publish_only { cautious } else { cautious.with_max_event_bytes(MAX_EVENT_BYTES) }
    }

    fn implements_check(&self) -> bool {
        !self.is_publish_only
    }

    fn implements_close(&self) -> bool {
        !self.is_publish_only
    }

    async fn publisher(&self) -> Arc<dyn Publisher> {
        self.publisher_at(self.path())
    }

    async fn impatient(&self) -> Arc<dyn Publisher> {
        self.publisher().await
    }

    async fn lost(&self) -> Option<Arc<dyn Publisher>> {
        Some(self.publisher_at(self.directory.path().join("missing")))
    }

    async fn arrived(&self, _count: usize) -> Vec<Arrived> {
        let journal = std::fs::read(self.path()).unwrap();
        let (mut rest, mut arrived) = (journal.as_slice(), Vec::new());
        while let Some(end) = rest.iter().position(|&byte| byte == b'\n') {
            let headers: BTreeMap<String, String> = serde_json::from_slice(&rest[..end]).unwrap();
            // Stop at a partially written record, which lacks its final newline.
            let Some((body, after)) = rest[end + 1..].split_at_checked(headers["length"].parse().unwrap()) else {
                break;
            };
            let Some(after) = after.strip_prefix(b"\n") else { break };
            let (event_id, body) = (headers["event-id"].clone(), Bytes::copy_from_slice(body));
            arrived.push(Arrived { event_id, headers, body });
            rest = after;
        }
        arrived
    }

    async fn set_fault(&self, _fault: Fault) -> bool {
        false // unsupported; for a network broker, use `outbox_testkit::proxy::FaultProxy`
    }

    fn secrets(&self) -> Vec<String> {
        Vec::new()
    }
}

fn journal() -> std::future::Ready<Option<Journal>> {
    harness(false)
}

fn publish_only_journal() -> std::future::Ready<Option<Journal>> {
    harness(true)
}

fn harness(is_publish_only: bool) -> std::future::Ready<Option<Journal>> {
    let journal = Journal { directory: tempfile::tempdir().unwrap(), is_publish_only };
    std::fs::write(journal.path(), "").unwrap();
    std::future::ready(Some(journal))
}

mod contract {
    outbox_testkit::publisher_suite!(super::journal);
}

mod publish_only {
    outbox_testkit::publisher_suite!(super::publish_only_journal);
}
