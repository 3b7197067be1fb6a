//! The public publisher, which encodes and signs events, sends them concurrently and classifies each response.
//!
//! Each event is one HTTP request, unless `max_batch_events` is set. All publish calls share `max_in_flight` request
//! slots. A request that waits for a slot longer than [`TURN_PATIENCE`] fails without being sent.
//!
//! The URL is either static or a template with placeholders for event fields. An event's topic is its URL, with any
//! part that could be secret masked. If an error names a topic, the relay pauses only the events for that URL.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::stream::{self, StreamExt as _};
use http_body_util::Full;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::Connect;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use outbox_core::{
    CallMode, Capabilities, ConfigError, Envelope, ErrorKind, Errors, Outcome, PublishError, PublishReport, Publisher,
    Receipt, RequestLimits,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::{Instant, timeout, timeout_at};

use crate::auth::{Token, TokenProvider};
use crate::batch::{Batch, BatchSizes, Sent};
use crate::config::{ConnectionSettings, RequestSettings, Responses, WebhookConfig};
use crate::connection::Connector;
use crate::encode::{EncodeSettings, HEADERS_IN_BODY, encode, header_bytes};
use crate::error::{Classification, RequestEnd, classify_failure, classify_handler_failure, connect_error_kind};
use crate::probe::verify_http;
use crate::request_result::RequestResult;
use crate::sign::Keys;
use crate::transmit::{Encode, Transmitter, retire};

/// The maximum time that an event waits its turn for a request slot, while `max_in_flight` requests are in progress.
///
/// A publish takes at most this plus the connect and request timeouts, which by default fits within the relay's publish
/// timeout of 30 s. It is long enough for a typical receiver to process all the events that a relay has in flight.
pub const TURN_PATIENCE: Duration = Duration::from_secs(8);
/// How long an idle connection stays in the pool. Servers close idle connections after five seconds or more
/// (`keepAliveTimeout` in Node.js). A request that races with such a close is unconfirmed, so the client closes first.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Publishes to one endpoint. See the [crate's documentation](crate) for its guarantees.
pub struct WebhookPublisher {
    config: WebhookConfig,
    /// The validated settings with which events are encoded.
    encoding: EncodeSettings,
    /// The signing keys. `None` if requests are not signed.
    keys: Option<Keys>,
    /// The provider of OAuth tokens. `None` without OAuth.
    tokens: Option<TokenProvider>,
    /// The topic of every event, if the URL has no placeholders.
    static_topic: Option<String>,
    /// `None` if the application supplied the HTTP client.
    connector: Option<Connector>,
    /// `None` after the publisher is closed.
    transmitter: Mutex<Option<Transmitter>>,
    /// One permit for each request that may be in flight.
    slots: Semaphore,
    /// `None` without `max_batch_events`.
    batch_sizes: Option<Mutex<BatchSizes>>,
}

impl WebhookPublisher {
    /// Validates the configuration without I/O. The first publish or check reads files and connects, so a relay can
    /// start while the endpoint is down.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field.
    pub fn connect(config: WebhookConfig) -> Result<Self, Errors<ConfigError>> {
        let (request_settings, connection_settings) =
            both_or_all_errors(config.request_settings(), config.connection_settings())?;

        let ConnectionSettings { policy, network, tokens } = connection_settings;
        let connector = Connector::new(&request_settings.encoding.endpoint, policy, &network);
        let client = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .pool_max_idle_per_host(config.max_in_flight)
            .build(connector.clone());

        Ok(Self::new(config, request_settings, client, Some(connector), tokens))
    }

    /// Uses an existing client with its own TLS, credentials or proxy.
    ///
    /// Ignores `ca_file`, `cert_file`, `key_file` and `plain_http`. `connect_timeout` still bounds the wait for a
    /// connection. The client must not follow redirects or decompress responses. [`Publisher::check`] does not connect.
    ///
    /// # Errors
    /// Returns all validation errors, each naming its field. `private_addresses = "refuse"`, `proxy_url` and the OAuth
    /// settings are errors, because they need the publisher's own connector.
    pub fn from_client<C>(client: Client<C, Full<Bytes>>, config: WebhookConfig) -> Result<Self, Errors<ConfigError>>
    where
        C: Connect + Clone + Send + Sync + 'static,
    {
        let (request_settings, ()) = both_or_all_errors(config.request_settings(), config.check_supplied_client())?;

        let connector = None;
        let tokens = None;
        Ok(Self::new(config, request_settings, client, connector, tokens))
    }

    fn new<C>(
        config: WebhookConfig,
        request_settings: RequestSettings,
        client: Client<C, Full<Bytes>>,
        connector: Option<Connector>,
        tokens: Option<TokenProvider>,
    ) -> Self
    where
        C: Connect + Clone + Send + Sync + 'static,
    {
        let RequestSettings { encoding, keys } = request_settings;
        let static_topic = encoding.endpoint.is_static().then(|| encoding.endpoint.masked_template());
        let slots = Semaphore::new(config.max_in_flight);

        let batch_sizes =
            config.max_batch_events.map(|events| Mutex::new(BatchSizes::new(events, config.request_timeout)));

        let secrets = secrets(&config, &encoding);
        let transmitter = Transmitter::new(client, config.connect_timeout, config.request_timeout, secrets);

        Self {
            config,
            encoding,
            keys,
            tokens,
            static_topic,
            connector,
            transmitter: Mutex::new(Some(transmitter)),
            slots,
            batch_sizes,
        }
    }

    /// Extends [`Publisher::check`] for operator commands by verifying that the endpoint speaks HTTP, which detects a
    /// wrong port. Sends `OPTIONS *` and no event.
    ///
    /// A publisher created with `from_client` runs only `check`.
    ///
    /// # Errors
    /// Returns the errors of the check, or `Misconfigured` if the response is not HTTP.
    pub async fn examine(&self) -> Result<(), PublishError> {
        self.check().await?;
        let Some(connector) = &self.connector else { return Ok(()) };

        let endpoint = &self.encoding.endpoint;
        let origin = endpoint.origin();
        match connector.connect().await {
            Ok(socket) => verify_http(socket, endpoint.authority(), &origin).await,
            // The health check above has just connected, so treat this connection failure as temporary.
            Err(error) => Err(RequestResult::connect_error(error).into_error(ErrorKind::Unavailable, &origin)),
        }
    }

    /// The maximum duration of a publish: waiting for a request slot, a connection and the response.
    fn max_publish_time(&self) -> Duration {
        self.config.connect_timeout.saturating_add(self.config.request_timeout).saturating_add(TURN_PATIENCE)
    }

    /// Whether the URL has placeholders.
    const fn is_template(&self) -> bool {
        self.static_topic.is_none()
    }

    /// Returns the transmitter, or an error if the publisher is closed.
    fn transmitter_if_open(&self) -> Result<Transmitter, PublishError> {
        let transmitter = self.transmitter.lock().clone();
        transmitter.ok_or_else(closed)
    }

    fn ensure_open(&self) -> Result<(), PublishError> {
        if self.transmitter.lock().is_some() { Ok(()) } else { Err(closed()) }
    }

    /// Returns the OAuth token, if OAuth is configured.
    async fn oauth_token(&self) -> Result<Option<Arc<Token>>, PublishError> {
        let Some(tokens) = &self.tokens else { return Ok(None) };
        self.ensure_open()?;
        Box::pin(tokens.get()).await.map(Some)
    }

    /// Sends the event in a request of its own.
    async fn send_alone(&self, event: &Envelope, call: &PublishCall) -> Outcome {
        self.ensure_open()?;
        self.send(&|| encode(event, &self.encoding), &[event], call).await?.outcome
    }

    async fn send_concurrently(&self, events: &[Envelope], call: &PublishCall) -> PublishReport {
        let sends = (0..events.len()).map(|index| async move { (index, self.send_alone(&events[index], call).await) });

        let mut report = PublishReport::unfilled(events.len());
        let mut outcomes = stream::iter(sends).buffer_unordered(self.config.max_in_flight);
        while let Some((index, outcome)) = outcomes.next().await {
            report.set(index, outcome);
        }
        report
    }

    /// Sends the events in batches, one request at a time, for as long as another request may start.
    async fn send_batches(&self, events: &[Envelope], call: &PublishCall, sizes: &Mutex<BatchSizes>) -> PublishReport {
        let mut batch = Batch::new(events, &self.encoding);
        batch.rotate(&sizes.lock());

        loop {
            let Some((outgoing, events)) = batch.next_request(&sizes.lock()) else { break };

            let started = Instant::now();
            let (end, outcome) = match self.send(&|| Ok(outgoing.clone()), &events, call).await {
                Ok(Exchange { end, outcome }) => (end, outcome),
                Err(error) => (RequestEnd::NotConnected, Err(error)),
            };
            let sent = Sent { events: &events, topic: &self.topic(events[0]), end, took: started.elapsed() };
            batch.record(&sent, outcome, &mut sizes.lock());

            if Instant::now() >= call.start_by {
                break;
            }
        }
        batch.into_report()
    }

    /// Sends one request, which carries these events of one URL. Fails if the request may not start.
    async fn send(
        &self,
        encode: &Encode<'_>,
        events: &[&Envelope],
        call: &PublishCall,
    ) -> Result<Exchange, PublishError> {
        let outgoing = encode()?;
        let _slot = self.acquire_slot(call.start_by).await?;

        // During the wait for a slot, the publisher may have been closed or a connection may have failed.
        let transmitter = self.transmitter_if_open()?;
        if let Some(connect_error) = call.connect_error() {
            return Err(connect_error);
        }

        let topic = self.topic(events[0]);

        let size =
            RequestSize { events: events.len(), body: outgoing.body.len(), headers: header_bytes(&outgoing.headers) };
        let resend = call.resends_if_stale.then_some(encode);
        let mut result = transmitter.post(outgoing, resend, self.keys.as_ref(), call.token.as_deref()).await;

        let end = result.end;
        let connection = result.connection.take();
        let could_not_connect = matches!(end, RequestEnd::NotConnected | RequestEnd::AddressRefused);
        let outcome = self.outcome(result, size, &topic);
        if could_not_connect && let Err(error) = &outcome {
            call.record_first_connect_error(error);
        }

        // Retries would keep the connection open, although a new one may lead to another server that works.
        if let Err(error) = &outcome
            && !is_fault_of_content(end, error)
            && let Some(connection) = &connection
        {
            retire(connection);
        }
        Ok(Exchange { end, outcome })
    }

    /// Waits until fewer than `max_in_flight` requests are in progress, but no longer than until `start_by`.
    async fn acquire_slot(&self, start_by: Instant) -> Result<SemaphorePermit<'_>, PublishError> {
        let acquired = timeout_at(start_by, self.slots.acquire()).await;

        // `timeout_at` succeeds even after the deadline if a slot is immediately free, so check the time as well. The
        // semaphore is never closed, so acquiring itself cannot fail.
        if let Ok(Ok(slot)) = acquired
            && Instant::now() < start_by
        {
            return Ok(slot);
        }

        let limit = self.config.max_in_flight;
        let detail = format!("max_in_flight ({limit}) was reached for {TURN_PATIENCE:?}; nothing was sent");
        Err(PublishError::new(ErrorKind::Throttled, detail))
    }

    /// Turns the result of a request into the outcome of its events.
    fn outcome(&self, result: RequestResult, size: RequestSize, topic: &str) -> Outcome {
        let failure = match self.config.responses {
            Responses::Webhook => classify_failure(result.end, self.is_template()),
            Responses::Handler => classify_handler_failure(result.end, self.is_template()),
        };

        if let Some(classification) = failure {
            return Err(self.failure_error(result, classification, size, topic));
        }

        let needs_confirmation = self.config.max_batch_events.is_some() && self.config.confirm_batches;
        if needs_confirmation && result.events_handled != Some(size.events) {
            let error = result.into_confirmation_error(size.events, &self.encoding.endpoint.origin());
            return Err(error.with_topic(topic));
        }
        Ok(Receipt::confirmed())
    }

    /// Builds the error of a failed request.
    fn failure_error(
        &self,
        result: RequestResult,
        classification: Classification,
        size: RequestSize,
        topic: &str,
    ) -> PublishError {
        let Classification { kind, only_url, is_ambiguous } = classification;
        let delay = result.delay();

        let sizes = size.as_cause(result.end, kind);
        let mut error = result.into_error_with_sizes(kind, &self.encoding.endpoint.origin(), sizes.as_deref());
        if let Some(delay) = delay {
            error = error.with_retry_delay(delay);
        }

        // Naming the topic makes the relay pause only the events for this URL.
        if only_url {
            error = error.with_topic(topic);
        }
        if is_ambiguous {
            error = error.ambiguous();
        }
        error
    }
}

#[async_trait]
impl Publisher for WebhookPublisher {
    fn describe(&self) -> String {
        format!("Webhook at {}", self.encoding.endpoint.origin())
    }

    fn address(&self) -> Option<String> {
        Some(self.encoding.endpoint.identity())
    }

    fn capabilities(&self) -> Capabilities {
        let mut limits = RequestLimits::new(self.config.max_in_flight);
        limits.events_per_request = self.config.max_batch_events;
        if self.is_template() {
            // Limit each URL to three quarters of the request slots, so that one hung URL cannot starve the others.
            limits.per_topic = Some((limits.total * 3 / 4).max(1));
        }

        Capabilities::CAUTIOUS
            .with_max_event_bytes(self.config.max_message_bytes)
            .with_calls(CallMode::Requests(limits))
            .with_publish_duration(
                self.max_publish_time(),
                "request_timeout",
                "request_timeout + connect_timeout + 8s queue wait",
            )
    }

    fn topic<'a>(&'a self, event: &'a Envelope) -> Cow<'a, str> {
        match &self.static_topic {
            Some(topic) => Cow::Borrowed(topic),
            None => Cow::Owned(self.encoding.endpoint.topic(event)),
        }
    }

    async fn publish(&self, events: &[Envelope]) -> PublishReport {
        // An empty batch must do no I/O, not even to fetch a token.
        if events.is_empty() {
            return PublishReport::unfilled(0);
        }

        // Set the deadline first, so that the wait for an OAuth token counts toward it.
        let start_by = Instant::now() + TURN_PATIENCE;
        let token = match self.oauth_token().await {
            Ok(token) => token,
            Err(error) => return PublishReport::all_failed(events.len(), &error),
        };
        let call = PublishCall::new(events, start_by, token);

        // The relay makes a call for each event. The other futures are boxed, so that they do not enlarge that call's.
        match (&self.batch_sizes, events) {
            (None, [event]) => PublishReport::from_iter([self.send_alone(event, &call).await]),
            (None, _) => Box::pin(self.send_concurrently(events, &call)).await,
            (Some(sizes), _) => Box::pin(self.send_batches(events, &call, sizes)).await,
        }
    }

    fn accepts_ordered_batches(&self, _: &Envelope) -> bool {
        self.batch_sizes.is_some()
    }

    async fn check(&self) -> Result<(), PublishError> {
        self.ensure_open()?;

        if let Some(connector) = &self.connector
            && let Err(error) = connector.connect().await
        {
            let result = RequestResult::connect_error(error);
            let kind = connect_error_kind(result.end);
            return Err(result.into_error(kind, &self.encoding.endpoint.origin()));
        }

        self.oauth_token().await?;
        Ok(())
    }

    async fn close(&self) {
        self.transmitter.lock().take();

        // Acquiring every permit waits for the requests in flight, which their timeouts bound. Queued events get their
        // permits first, see that the publisher is closed and release them.
        let all = u32::try_from(self.config.max_in_flight).unwrap_or(u32::MAX);
        if timeout(self.max_publish_time(), self.slots.acquire_many(all)).await.is_err() {
            tracing::warn!("closing the webhook publisher with requests still in flight");
        }
    }
}

impl fmt::Debug for WebhookPublisher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebhookPublisher").field("config", &self.config).finish_non_exhaustive()
    }
}

/// How a request has ended, and what that means for its events.
struct Exchange {
    end: RequestEnd,
    outcome: Outcome,
}

/// The number of a request's events, and the bytes of its parts.
#[derive(Clone, Copy)]
struct RequestSize {
    events: usize,
    body: usize,
    headers: usize,
}

impl RequestSize {
    /// nginx answers 400 to a longer header line by default.
    const USUAL_HEADER_LIMIT: usize = 8 * 1024;

    /// Describes the size, if it may be why the request has failed.
    fn as_cause(self, end: RequestEnd, kind: ErrorKind) -> Option<String> {
        let blames_headers = match end {
            RequestEnd::Responded { status: 431, .. } => true,
            RequestEnd::Responded { status: 400, .. } => self.headers > Self::USUAL_HEADER_LIMIT,
            _ => false,
        };
        let is_too_large = kind == ErrorKind::Rejected && end.is_too_large();
        if !blames_headers && !is_too_large {
            return None;
        }

        let mut text = format!("the body has {} bytes, the headers {}", self.body, self.headers);
        if blames_headers {
            text = format!("{text}; raise the server's limit for headers; {HEADERS_IN_BODY}");
        }
        Some(text)
    }
}

/// State shared by the events of one publish call.
struct PublishCall {
    /// The latest time at which a request may start.
    start_by: Instant,
    /// Whether a request that fails on a stale connection is sent again at once, instead of being left to the relay.
    resends_if_stale: bool,
    token: Option<Arc<Token>>,
    /// The call's first connection error. Its later events fail with it, instead of each waiting for a timeout.
    connect_error: Mutex<Option<PublishError>>,
}

impl PublishCall {
    fn new(events: &[Envelope], start_by: Instant, token: Option<Arc<Token>>) -> Self {
        // The relay sends an event alone to find out whether it is at fault, and may then count a failure as one of the
        // event's attempts. A keep-alive connection that the endpoint has just closed must not cause such a failure.
        let resends_if_stale = events.len() == 1;

        Self { start_by, resends_if_stale, token, connect_error: Mutex::default() }
    }

    fn connect_error(&self) -> Option<PublishError> {
        self.connect_error.lock().clone()
    }

    fn record_first_connect_error(&self, error: &PublishError) {
        self.connect_error.lock().get_or_insert_with(|| error.clone());
    }
}

/// Whether the response objects to what the request contained, so that any other server would give it too.
fn is_fault_of_content(end: RequestEnd, error: &PublishError) -> bool {
    let blames_event = matches!(error.kind(), ErrorKind::Failed | ErrorKind::Rejected) && !error.is_ambiguous();

    match end {
        RequestEnd::Responded { status: 422, .. } => true,
        RequestEnd::Responded { status: 400..=499, .. } => blames_event,
        // A server that has lost its database often answers 500.
        _ => false,
    }
}

/// Returns the values of two validations if both have succeeded, and otherwise the errors of both.
fn both_or_all_errors<A, B>(
    first: Result<A, Vec<ConfigError>>,
    second: Result<B, Vec<ConfigError>>,
) -> Result<(A, B), Errors<ConfigError>> {
    match (first, second) {
        (Ok(first), Ok(second)) => Ok((first, second)),
        (Err(errors), Ok(_)) | (Ok(_), Err(errors)) => Err(errors.into()),
        (Err(mut errors), Err(more_errors)) => {
            errors.extend(more_errors);
            Err(errors.into())
        }
    }
}

/// Returns the configured values that a response might echo, and that errors must not show.
fn secrets(config: &WebhookConfig, encoding: &EncodeSettings) -> Vec<String> {
    let mut secrets = encoding.endpoint.secrets();

    // A response may echo only one word of a value: one of several signing secrets, or the token of `Bearer <token>`.
    secrets.extend(config.secret.split_whitespace().map(str::to_owned));
    for value in config.authorization.iter().chain(config.headers.values()) {
        secrets.extend(value.split_whitespace().map(str::to_owned));
    }
    secrets
}

fn closed() -> PublishError {
    PublishError::new(ErrorKind::Unavailable, "the publisher is closed")
}
