//! Wraps every publisher of the binary to pick up rotated credentials and to keep them out of errors.

use std::borrow::Cow;
use std::sync::{Arc, Mutex, PoisonError};

use async_trait::async_trait;
use outbox_core::{Capabilities, Envelope, ErrorKind, PublishError, PublishReport, Publisher, Redactor};

use crate::failure::Failure;
use crate::settings::{RouteSettings, Table};

type Connect = fn(&Table, &RouteSettings) -> Result<Arc<dyn Publisher>, Failure>;

pub(super) fn connect(route: &RouteSettings, connect: Connect) -> Result<Arc<dyn Publisher>, Failure> {
    // The digest is taken first, so a file that changes during construction causes another reload.
    let digest = route.broker.files_digest();
    let first = connect(&route.broker, route)?;
    let client = Arc::new(Client { publisher: Arc::clone(&first), redactor: route.broker.redactor() });
    let state = Mutex::new(State { client, digest, failed: false, closed: false });
    Ok(Arc::new(Reloading { route: route.clone(), connect, first, state }))
}

/// Rereads the files after a failure only, so a new password may be written before the broker accepts it.
#[derive(Debug)]
struct Reloading {
    route: RouteSettings,
    connect: Connect,
    /// Names the topics, which must not change while the engine has them paused.
    first: Arc<dyn Publisher>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    client: Arc<Client>,
    digest: u64,
    failed: bool,
    closed: bool,
}

#[derive(Debug)]
struct Client {
    publisher: Arc<dyn Publisher>,
    redactor: Redactor,
}

impl Reloading {
    fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn client(&self) -> Arc<Client> {
        let mut state = self.state();
        if std::mem::take(&mut state.failed) && !state.closed {
            self.reload(&mut state);
        }
        Arc::clone(&state.client)
    }

    fn reload(&self, state: &mut State) {
        let (route, table) = (&self.route.config.name, &self.route.broker);
        let digest = table.files_digest();
        if std::mem::replace(&mut state.digest, digest) == digest {
            return;
        }
        match (self.connect)(table, &self.route) {
            Ok(publisher) => {
                tracing::info!(route, "credential files changed; reconnecting");
                let old =
                    std::mem::replace(&mut state.client, Arc::new(Client { publisher, redactor: table.redactor() }));
                tokio::spawn(async move { old.publisher.close().await });
            }
            Err(_) => tracing::error!(
                route,
                "changed credential files are invalid and were not loaded; run `outbox-relay check`"
            ),
        }
    }

    fn failed(&self, client: &Client, error: &PublishError, event: Option<&Envelope>) -> PublishError {
        self.state().failed |= !matches!(error.kind(), ErrorKind::Throttled | ErrorKind::Rejected);
        let redacted = PublishError::new(error.kind(), client.redactor.redact(&error.report()));
        match error.topic() {
            Some(topic) => redacted.with_topic(event.map_or(topic.into(), |event| self.topic(event))),
            None => redacted,
        }
    }
}

#[async_trait]
impl Publisher for Reloading {
    fn capabilities(&self) -> Capabilities {
        self.first.capabilities()
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        self.first.topic(event)
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let client = self.client();
        let outcomes = client.publisher.publish(events).await.into_outcomes(events.len());
        events
            .iter()
            .zip(outcomes)
            .map(|(event, outcome)| outcome.map_err(|error| self.failed(&client, &error, Some(event))))
            .collect()
    }

    async fn check(&self) -> Result<(), PublishError> {
        let client = self.client();
        client.publisher.check().await.map_err(|error| self.failed(&client, &error, None))
    }

    async fn close(&self) {
        self.state().closed = true;
        self.client().publisher.close().await;
    }
}
