//! Wraps every publisher of the binary to pick up rotated credentials and to keep them out of errors.
//!
//! Each version of the credential files has its own [`Client`]. An operator may write a new secret before the broker
//! accepts it, so a new client replaces the current one only in steps:
//!
//! 1. A background task notices that the files have changed, and builds a candidate client from them.
//! 2. Once the candidate passes a health check, publish calls use it first. A check cannot verify every credential (a
//!    webhook's signature, for example), so the current client remains as a fallback.
//! 3. Once the broker acknowledges an event from the candidate, the candidate becomes the current client.
//!
//! A candidate that fails gets no events until it passes another health check.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use outbox_core::unstable::without_webhook_path;
use outbox_core::{
    BrokerObject, Capabilities, Concern, Envelope, ErrorKind, Outcome, Provision, ProvisionError, PublishError,
    PublishReport, Publisher, Redactor,
};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::task::AbortOnDropHandle;

use crate::admin::failure::CommandError;
use crate::cli::settings::table::BuildResult;
use crate::cli::settings::{DestinationSettings, Table, table_secrets};

/// How often the credential files are read, and new credentials that the broker refused are checked again. By default
/// the relay probes an unavailable broker as often (`probe_max`), so a route whose credentials were revoked recovers as
/// quickly as from any other outage.
const RELOAD_INTERVAL: Duration = Duration::from_secs(2);

/// The errors which mean that the broker has not accepted the event, so that another client may send it at once.
const NOT_DELIVERED: &[ErrorKind] =
    &[ErrorKind::Unavailable, ErrorKind::Misconfigured, ErrorKind::Failed, ErrorKind::Rejected];

/// The errors of a client that cannot reach the broker or log in.
const CANNOT_CONNECT: &[ErrorKind] = &[ErrorKind::Unavailable, ErrorKind::Misconfigured];

/// Builds a publisher that is rebuilt when its credential files change. Must be called within a Tokio runtime.
pub(super) fn build(
    settings: &DestinationSettings,
    build_publisher: impl Fn(&Table, &DestinationSettings) -> BuildResult + Send + 'static,
) -> BuildResult {
    // Hash the files before building the publisher, so that a file that changes meanwhile causes another reload.
    let digest = table_secrets::digest(&settings.broker);
    let mut loader = Loader { settings: settings.clone(), build_publisher, digest };
    let first = loader.build()?;

    let route = settings.route.name.clone();
    let destination = settings.name.clone();
    Ok(Arc::new(Reloading::start(route, destination, first, move || loader.reload())))
}

/// A publisher that passes each call to the current client, or to the candidate once that is ready.
#[derive(Debug)]
struct Reloading {
    /// The publisher of the first client, which supplies all topic names. The engine pauses a failing topic by its
    /// name, so the name must stay the same when the client is replaced.
    ///
    /// It is closed when its client is replaced. That is harmless, because it is asked only for names and capabilities,
    /// which need no connection.
    initial: Arc<dyn Publisher>,
    rotation: Arc<Rotation>,
    /// The task that reloads the files.
    watcher: AbortOnDropHandle<()>,
}

impl Reloading {
    fn start(
        route: String,
        destination: Option<String>,
        client: Client,
        reload: impl FnMut() -> Option<Client> + Send + 'static,
    ) -> Self {
        let initial = Arc::clone(&client.publisher);
        let state = Mutex::new(State { current: Arc::new(client), candidate: None });

        let rotation = Arc::new(Rotation { route, destination, state });
        let watcher = AbortOnDropHandle::new(tokio::spawn(reload_periodically(Arc::clone(&rotation), reload)));
        Self { initial, rotation, watcher }
    }

    /// Publishes with the client that has the new credentials. Falls back to the current client only if no event of the
    /// batch was delivered, so the fallback can neither duplicate nor reorder events.
    async fn try_candidate(&self, candidate: &Arc<Client>, call: &mut Call<'_>) -> Vec<Outcome> {
        // Take the fallback first. During the send, another call may promote the candidate to the current client.
        let fallback = self.rotation.current();
        let from_candidate = self.send(candidate, call).await;
        if from_candidate.iter().any(Result::is_ok) {
            self.rotation.promote(candidate);
            return from_candidate;
        }

        // Every event has failed, so only an empty batch has no first error.
        let Some(Err(error)) = from_candidate.first() else { return from_candidate };

        // After a lost acknowledgement or backpressure, for example, the relay must decide when to send again.
        if !all_failed_with(&from_candidate, NOT_DELIVERED) {
            self.rotation.suspend(candidate, error);
            return from_candidate;
        }

        // The current credentials may have been revoked. If they cannot reach the broker either, report the candidate's
        // errors and leave it ready.
        let from_fallback = self.send(&fallback, call).await;
        if all_failed_with(&from_fallback, CANNOT_CONNECT) {
            return from_candidate;
        }

        self.rotation.suspend(candidate, error);
        from_fallback
    }

    /// Publishes with one client, and removes its secrets from the errors.
    async fn send(&self, client: &Client, call: &mut Call<'_>) -> Vec<Outcome> {
        let events = call.events;
        let mut report = client.publisher.publish(events).await;
        call.splits.extend(report.take_splits().iter().map(|error| client.redact(error)));
        let outcomes = report.into_outcomes(events.len());

        events
            .iter()
            .zip(outcomes)
            .map(|(event, outcome)| outcome.map_err(|error| self.with_initial_topic(event, client.redact(&error))))
            .collect()
    }

    /// If the error names a topic, replaces it with the name that the initial publisher gives it.
    fn with_initial_topic(&self, event: &Envelope, error: PublishError) -> PublishError {
        if error.topic().is_some() { error.with_topic(self.topic(event)) } else { error }
    }
}

#[async_trait]
impl Publisher for Reloading {
    /// The initial publisher may be closed, so every method that needs a connection is implemented here.
    fn inner(&self) -> Option<&dyn Publisher> {
        Some(&*self.initial)
    }

    fn capabilities(&self) -> Capabilities {
        self.initial.capabilities()
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        let mut call = Call { events, splits: Vec::new() };
        let outcomes = match self.rotation.ready_candidate() {
            Some(candidate) => self.try_candidate(&candidate, &mut call).await,
            None => self.send(&self.rotation.current(), &mut call).await,
        };
        PublishReport::from_iter(outcomes).with_splits(call.splits)
    }

    fn accepts_ordered_batches(&self, event: &Envelope) -> bool {
        self.rotation.current().publisher.accepts_ordered_batches(event)
    }

    async fn check(&self) -> Result<(), PublishError> {
        let Some(candidate) = self.rotation.ready_candidate() else {
            return self.rotation.current().check().await;
        };

        let checked = candidate.check().await;
        if let Err(error) = &checked {
            self.rotation.suspend(&candidate, error);
        }
        checked
    }

    async fn warnings(&self, concern: Concern) -> Vec<String> {
        self.rotation.current().publisher.warnings(concern).await
    }

    async fn provision(&self, mode: Provision) -> Result<Vec<BrokerObject>, ProvisionError> {
        let client = self.rotation.current();
        let provisioned = client.publisher.provision(mode).await;
        provisioned.map_err(|error| ProvisionError::new(client.redactor.redact(&error.to_string())))
    }

    async fn close(&self) {
        self.watcher.abort();

        let candidate = self.rotation.state.lock().candidate.take();
        if let Some(candidate) = candidate {
            candidate.client.publisher.close().await;
        }
        self.rotation.current().publisher.close().await;
    }
}

/// A publish call, which may go to both clients.
struct Call<'a> {
    events: &'a [Envelope],
    splits: Vec<PublishError>,
}

fn all_failed_with(outcomes: &[Outcome], kinds: &[ErrorKind]) -> bool {
    outcomes.iter().all(|outcome| outcome.as_ref().is_err_and(|error| kinds.contains(&error.kind())))
}

/// Periodically reloads the credentials and checks the new client. `reload` returns one if the files have changed.
async fn reload_periodically(rotation: Arc<Rotation>, mut reload: impl FnMut() -> Option<Client>) {
    loop {
        tokio::time::sleep(RELOAD_INTERVAL).await;

        if let Some(client) = reload() {
            rotation.propose(client);
        }

        if let Some(client) = rotation.unready_candidate() {
            match client.check().await {
                Ok(()) => rotation.mark_ready(&client),
                Err(error) => rotation.suspend(&client, &error),
            }
        }
    }
}

/// Builds clients from the current content of the credential files.
struct Loader<F> {
    settings: DestinationSettings,
    build_publisher: F,
    /// The hash of the files when they were last read.
    digest: u64,
}

impl<F: Fn(&Table, &DestinationSettings) -> BuildResult> Loader<F> {
    fn build(&self) -> Result<Client, CommandError> {
        let publisher = (self.build_publisher)(&self.settings.broker, &self.settings)?;
        Ok(Client { publisher, redactor: table_secrets::redactor(&self.settings.broker) })
    }

    /// Returns a new client if the files have changed and are valid.
    fn reload(&mut self) -> Option<Client> {
        let digest = table_secrets::digest(&self.settings.broker);
        if digest == self.digest {
            return None;
        }
        self.digest = digest;

        // The error is not redacted and could quote a secret, so it is not logged.
        let client = self.build().ok();
        if client.is_none() {
            tracing::error!(
                route = self.settings.route.name,
                destination = self.settings.name,
                "changed credential files are invalid and were not loaded; run `outbox-relay check`"
            );
        }
        client
    }
}

/// A publisher built from one version of the credential files.
#[derive(Debug)]
struct Client {
    publisher: Arc<dyn Publisher>,
    redactor: Redactor,
}

impl Client {
    fn redact(&self, error: &PublishError) -> PublishError {
        // A deferred event was not sent at all. Its error has a fixed text without secrets.
        if error.is_deferred() {
            return error.clone();
        }
        error.clone().with_detail(self.redactor.redact(&error.report()))
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.publisher.check().await.map_err(|error| self.redact(&error))
    }
}

/// Every call holds its client, so a replaced client is closed only after its last call has returned.
impl Drop for Client {
    fn drop(&mut self) {
        if let Ok(runtime) = Handle::try_current() {
            let publisher = Arc::clone(&self.publisher);
            runtime.spawn(async move { publisher.close().await });
        }
    }
}

/// The current client of one destination and its possible replacement, shared by publish calls and the reload task.
#[derive(Debug)]
struct Rotation {
    route: String,
    /// The name of the destination, if the route fans out.
    destination: Option<String>,
    state: Mutex<State>,
}

impl Rotation {
    fn current(&self) -> Arc<Client> {
        Arc::clone(&self.state.lock().current)
    }

    fn ready_candidate(&self) -> Option<Arc<Client>> {
        self.candidate_if(|candidate| candidate.is_ready)
    }

    fn unready_candidate(&self) -> Option<Arc<Client>> {
        self.candidate_if(|candidate| !candidate.is_ready)
    }

    fn candidate_if(&self, wanted: impl FnOnce(&Candidate) -> bool) -> Option<Arc<Client>> {
        let state = self.state.lock();
        let candidate = state.candidate.as_ref()?;
        wanted(candidate).then(|| Arc::clone(&candidate.client))
    }

    /// Makes the client the candidate, in place of any earlier one, unless it has another address. Relays share a route
    /// by the address that they started with, and would otherwise split its events between two.
    fn propose(&self, client: Client) {
        let proposed = client.publisher.address().unwrap_or_default();
        let current = self.current().publisher.address().unwrap_or_default();
        if without_webhook_path(&proposed) != without_webhook_path(&current) {
            tracing::error!(
                route = self.route,
                destination = self.destination,
                "changed credential files name another address and were not loaded; restart the relay to use it"
            );
            return;
        }

        tracing::info!(route = self.route, destination = self.destination, "credential files changed; reconnecting");
        self.state.lock().candidate =
            Some(Candidate { client: Arc::new(client), is_ready: false, last_logged_error: None });
    }

    /// Lets the candidate receive events.
    fn mark_ready(&self, client: &Arc<Client>) {
        if let Some(candidate) = self.state.lock().candidate_of(client) {
            candidate.is_ready = true;
        }
    }

    /// Keeps events from the candidate until it passes another health check.
    fn suspend(&self, client: &Arc<Client>, error: &PublishError) {
        let mut state = self.state.lock();
        let Some(candidate) = state.candidate_of(client) else { return };
        candidate.is_ready = false;

        if candidate.last_logged_error != Some(error.kind()) {
            candidate.last_logged_error = Some(error.kind());
            tracing::warn!(
                route = self.route,
                destination = self.destination,
                error = error.report(),
                "new credentials failed; keeping the previous ones and retrying"
            );
        }
    }

    /// Makes the candidate the current client.
    fn promote(&self, client: &Arc<Client>) {
        let mut state = self.state.lock();
        if state.candidate_of(client).is_some() {
            state.candidate = None;
            state.current = Arc::clone(client);
            tracing::info!(route = self.route, destination = self.destination, "new credentials accepted");
        }
    }
}

#[derive(Debug)]
struct State {
    current: Arc<Client>,
    candidate: Option<Candidate>,
}

impl State {
    /// Returns the candidate if it is still `client`. While the caller was waiting for the broker, `client` may have
    /// been promoted, or replaced by a newer candidate.
    fn candidate_of(&mut self, client: &Arc<Client>) -> Option<&mut Candidate> {
        self.candidate.as_mut().filter(|candidate| Arc::ptr_eq(&candidate.client, client))
    }
}

#[derive(Debug)]
struct Candidate {
    client: Arc<Client>,
    /// Whether it has passed a health check and has not failed since.
    is_ready: bool,
    /// The kind of the last failure that was logged. Checks repeat every few seconds, so only a new kind is logged.
    last_logged_error: Option<ErrorKind>,
}

#[cfg(test)]
mod tests;
