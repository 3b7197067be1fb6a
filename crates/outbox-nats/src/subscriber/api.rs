//! Sends the subscriber's JetStream requests, each with a timeout.
//!
//! A request that times out ends the session, so that the subscriber's next call reconnects.
//!
//! The client's futures are large. `Box::pin` keeps them out of the callers' futures.

use std::fmt::Display;
use std::time::Duration;

use async_nats::{Message, Request, Subject};
use bytes::Bytes;
use outbox_core::{Start, SubscribeError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, timeout};

use super::config::NatsSubscriberConfig;
use super::consumer::{ConsumerInfo, NewTemporary};
use super::retention::StreamSnapshot;
use super::stream::WORK_QUEUE_PROBLEM;
use crate::connection::{Reply, Session};
use crate::lenient;
use crate::request;
use crate::response::ApiError;
use crate::stream_info::StreamInfo;

pub(super) const INVALID_RESPONSE: &str = "the JetStream API response is invalid";

/// The JetStream error code for a consumer that a work queue stream does not allow.
const WORK_QUEUE_NEEDS_EXPLICIT_ACK: u64 = 10098;

/// Sends the requests of one [`Subscription`] on one session.
pub(super) struct Api<'a> {
    pub(super) session: &'a Session,
    pub(super) config: &'a NatsSubscriberConfig,
    /// As in [`Subscription::start`].
    pub(super) start: &'a Start,
}

impl Api<'_> {
    /// Asks the server to create a consumer, through the API at `subject`.
    pub(super) async fn create_consumer(
        &self,
        subject: String,
        settings: &impl Serialize,
    ) -> Result<ApiResponse<ConsumerInfo>, SubscribeError> {
        let body = json!({ "stream_name": self.config.stream, "config": settings }).to_string();
        self.request_json(subject, body.into()).await
    }

    pub(super) async fn create_temporary(&self, settings: &NewTemporary) -> Result<ConsumerInfo, SubscribeError> {
        let subject = format!("$JS.API.CONSUMER.CREATE.{}", self.config.stream);
        let response = self.create_consumer(subject, settings).await?;
        self.require_success(response)
    }

    pub(super) async fn delete_temporary(&self, name: &str) {
        let subject = format!("$JS.API.CONSUMER.DELETE.{}.{name}", self.config.stream);
        // If this fails, the server deletes the consumer once it has been idle for its `inactive_threshold`.
        let _ = self.request(subject.into(), Bytes::new()).await;
    }

    /// Reads the stream's state. Returns `None` if the user lacks the permission, which receiving does not need.
    pub(super) async fn snapshot_if_permitted(&self) -> Result<Option<StreamSnapshot>, SubscribeError> {
        let subject = format!("$JS.API.STREAM.INFO.{}", self.config.stream);
        let deadline = Instant::now() + self.timeout();

        // `Self::request` goes through the client library, to which a denial looks like a timeout. The session's own
        // requests tell the two apart.
        let outcome = Box::pin(request::request(self.session, &subject, Bytes::new(), deadline)).await;
        let Some(reply) = outcome.map_err(|error| self.error(error.report()))? else {
            return Err(self.abandon_after_timeout());
        };

        match reply {
            Reply::Raw { payload, .. } => self.parse_snapshot(&payload).map(Some),
            Reply::PublishDenied(_) | Reply::RepliesDenied(_) => Ok(None),
            // Only events get these replies.
            Reply::Ack(_) | Reply::Batch(_) | Reply::LeaderChanged => Err(self.abandon_after_timeout()),
        }
    }

    fn parse_snapshot(&self, payload: &[u8]) -> Result<StreamSnapshot, SubscribeError> {
        let info: StreamInfo = lenient::parse(payload).ok_or_else(|| self.error(INVALID_RESPONSE))?;
        if let Some(snapshot) = StreamSnapshot::of(&info) {
            return Ok(snapshot);
        }

        let description = info.error.and_then(|refusal| refusal.description);
        Err(self.error(description.as_deref().unwrap_or(INVALID_RESPONSE)))
    }

    /// Sends a message without waiting for the server.
    pub(super) async fn publish(&self, subject: Subject, body: Bytes) -> Result<(), SubscribeError> {
        self.with_timeout(self.session.client().publish(subject, body)).await
    }

    /// Sends a request and waits for the response.
    pub(super) async fn request(&self, subject: Subject, body: Bytes) -> Result<Message, SubscribeError> {
        let request = Request::new().payload(body).timeout(None);
        self.with_timeout(self.session.client().send_request(subject, request)).await
    }

    /// Like [`Self::request`], and parses the response.
    pub(super) async fn request_json<T: DeserializeOwned>(
        &self,
        subject: String,
        body: Bytes,
    ) -> Result<ApiResponse<T>, SubscribeError> {
        let response = self.request(subject.into(), body).await?;
        ApiResponse::parse(&response.payload).map_err(|_| self.error(INVALID_RESPONSE))
    }

    /// Turns a refusal into an error.
    pub(super) fn require_success<T>(&self, response: ApiResponse<T>) -> Result<T, SubscribeError> {
        match response {
            ApiResponse::Success(value) => Ok(value),
            ApiResponse::Refused(error) if error.err_code == WORK_QUEUE_NEEDS_EXPLICIT_ACK => {
                Err(self.error(WORK_QUEUE_PROBLEM))
            }
            ApiResponse::Refused(error) => Err(self.error(format!("{} ({})", error.description, error.err_code))),
        }
    }

    /// Runs a call of the client, and ends the session if it takes longer than [`Self::timeout`].
    pub(super) fn with_timeout<T, E: Display>(
        &self,
        call: impl Future<Output = Result<T, E>>,
    ) -> impl Future<Output = Result<T, SubscribeError>> {
        // Box before the `async` block, which would otherwise store the large future as a captured variable.
        let call = Box::pin(call);
        async move {
            match timeout(self.timeout(), call).await {
                Ok(result) => result.map_err(|error| self.error(error)),
                Err(_) => Err(self.abandon_after_timeout()),
            }
        }
    }

    /// The limit on each wait for the server.
    pub(super) const fn timeout(&self) -> Duration {
        self.config.connection.connect_timeout
    }

    /// Ends the session so that the next call reconnects, and returns the error for a timeout.
    pub(super) fn abandon_after_timeout(&self) -> SubscribeError {
        let error = self.error(format!("no response within connect_timeout ({:?})", self.timeout()));
        self.session.abandon();
        error
    }

    pub(super) fn error(&self, problem: impl Display) -> SubscribeError {
        let NatsSubscriberConfig { stream, consumer, .. } = self.config;
        let cause = self.session.server_error_suffix();
        SubscribeError::new(format!("nats stream `{stream}`, consumer `{consumer}`: {problem}{cause}"))
    }
}

/// What a subscriber reads from, independently of any session.
pub(super) struct Subscription {
    pub(super) config: NatsSubscriberConfig,
    /// What to do if the durable consumer is missing: create it as configured, create it at the position that the
    /// application has stored, or fail because the application has not checked that position yet.
    pub(super) start: Start,
}

impl Subscription {
    pub(super) const fn api<'a>(&'a self, session: &'a Session) -> Api<'a> {
        Api { session, config: &self.config, start: &self.start }
    }
}

/// The server's response to an API request.
pub(super) enum ApiResponse<T> {
    Success(T),
    Refused(ApiError),
}

impl<T: DeserializeOwned> ApiResponse<T> {
    /// Parses a response. A refusal has none of the fields of `T`, so `T` must have defaults for all of them.
    fn parse(payload: &[u8]) -> serde_json::Result<Self> {
        #[derive(Deserialize)]
        struct ErrorField {
            error: Option<ApiError>,
        }

        let value = serde_json::from_slice(payload)?;
        let ErrorField { error } = serde_json::from_slice(payload)?;
        Ok(match error {
            Some(error) => Self::Refused(error),
            None => Self::Success(value),
        })
    }

    pub(super) const fn is_refused_with(&self, err_code: u64) -> bool {
        matches!(self, Self::Refused(error) if error.err_code == err_code)
    }
}
