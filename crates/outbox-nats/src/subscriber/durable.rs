//! Finds, checks and creates the subscriber's durable consumer.
//!
//! The subscriber creates the consumer if it is missing, and otherwise checks the settings but never changes them.

use bytes::Bytes;
use outbox_core::{Position, SubscribeError, parse_rfc3339, rfc3339_micros};
use serde::Deserialize;

use super::api::{Api, ApiResponse, INVALID_RESPONSE};
use super::config::NatsSubscriberConfig;
use super::consumer::{ConsumerInfo, NewDurable};
use super::filters::{check_filters, check_server_supports_filters};
use super::retention::{FIRST_SEQ, PARTITION};
use super::stream;
use crate::lenient;
use crate::stream_api::StreamApi;
use crate::stream_info::StreamState;

/// The JetStream error code for a missing consumer.
const CONSUMER_NOT_FOUND: u64 = 10014;
/// The JetStream error code for a `max_ack_pending` above the limit of the stream, account or server.
const MAX_ACK_PENDING_EXCEEDED: u64 = 10121;

/// Returns the consumer's state, after creating it if necessary. Fails if its settings are unsuitable.
pub(super) async fn ensure(api: &Api<'_>) -> Result<ConsumerInfo, SubscribeError> {
    match find(api).await? {
        Some(info) => Ok(info),
        None => create(api).await,
    }
}

/// Returns the consumer's state, or `None` if it is missing. Fails if its settings are unsuitable.
pub(super) async fn find(api: &Api<'_>) -> Result<Option<ConsumerInfo>, SubscribeError> {
    let response = request_info(api).await?;
    if response.is_refused_with(CONSUMER_NOT_FOUND) {
        return Ok(None);
    }
    into_usable_consumer(api, response).map(Some)
}

/// Checks the settings of the stream, and those of the consumer if it exists. If both have a problem, reports the
/// stream's.
pub(super) async fn check_subscription(api: &Api<'_>) -> Result<(), SubscribeError> {
    // Any other problem in this response is left for the second request, after the stream has been checked.
    let is_reported_missing = request_info(api).await?.is_refused_with(CONSUMER_NOT_FOUND);
    check_stream(api).await?;

    if is_reported_missing {
        return check_server_supports_filters(api);
    }

    // This checks the consumer's settings. It creates the consumer only if that was deleted since the first request.
    let info = ensure(api).await?;
    warn_if_filtered_by_operator(api, &info);
    Ok(())
}

/// Logs a warning if the consumer has filters although the configuration sets none.
pub(super) fn warn_if_filtered_by_operator(api: &Api<'_>, info: &ConsumerInfo) {
    if api.config.filter_subject.is_none() && info.is_filtered() {
        tracing::warn!(
            consumer = %api.config.consumer,
            filter = %info.filters().join(","),
            "the nats consumer receives only part of its stream; set filter_subject if that is intended"
        );
    }
}

/// Fails if the stream is known to have settings with which the subscriber would receive nothing.
async fn check_stream(api: &Api<'_>) -> Result<(), SubscribeError> {
    let streams = StreamApi { session: api.session, config: &api.config.connection };

    // The request's future is large, so box it.
    let found = match Box::pin(streams.find(&api.config.stream)).await {
        Ok(Some(found)) => found,
        // A missing stream has no settings to check. The request for its consumer reports that it is missing.
        Ok(None) => return Ok(()),
        // Receiving does not need the permission to read the stream's settings.
        Err(error) => {
            tracing::warn!(%error, "the nats stream's retention and subjects were not checked");
            return Ok(());
        }
    };

    match stream::problem(&found.config, &api.config.filters()) {
        Some(problem) => Err(api.error(problem)),
        None => Ok(()),
    }
}

async fn request_info(api: &Api<'_>) -> Result<ApiResponse<ConsumerInfo>, SubscribeError> {
    let NatsSubscriberConfig { stream, consumer, .. } = api.config;
    api.request_json(format!("$JS.API.CONSUMER.INFO.{stream}.{consumer}"), Bytes::new()).await
}

/// Returns the consumer that a response describes. Fails for a refusal, and for unsuitable settings.
fn into_usable_consumer(api: &Api<'_>, response: ApiResponse<ConsumerInfo>) -> Result<ConsumerInfo, SubscribeError> {
    let mut info = api.require_success(response)?;

    if let Some(requirement) = info.config.unmet_requirement() {
        return Err(api.error(format!("the consumer must {requirement}; change it or use another name")));
    }
    check_filters(api, &info)?;

    // nats-server 2.9 reports a floor of 0 until the first acknowledgement, even if the consumer starts further on.
    info.raise_floor_to_start();
    Ok(info)
}

fn supports_consumer_metadata(api: &Api<'_>) -> bool {
    api.session.client().is_server_compatible(2, 10, 0)
}

async fn create(api: &Api<'_>) -> Result<ConsumerInfo, SubscribeError> {
    check_start_is_known(api)?;
    check_server_supports_filters(api)?;
    let mut settings = new_settings(api).await?;

    let NatsSubscriberConfig { stream, consumer, .. } = api.config;
    let subject = format!("$JS.API.CONSUMER.DURABLE.CREATE.{stream}.{consumer}");
    let mut response = api.create_consumer(subject.clone(), &settings).await?;

    // The stream, account or server may have a lower limit. Zero lets the server choose a value within it.
    if response.is_refused_with(MAX_ACK_PENDING_EXCEEDED) {
        settings.max_ack_pending = 0;
        response = api.create_consumer(subject, &settings).await?;
    }
    into_usable_consumer(api, response)
}

/// Fails until the application has compared the stream with its stored position. Before that, it is unknown where a new
/// consumer must start.
fn check_start_is_known(api: &Api<'_>) -> Result<(), SubscribeError> {
    let start_policy = api.start;
    start_policy.permits().map_err(|problem| api.error(problem))
}

async fn new_settings(api: &Api<'_>) -> Result<NewDurable, SubscribeError> {
    let mut settings = NewDurable::new(&api.config.consumer, api.config.ack_wait);
    settings.set_filters(api.config.filters());

    if api.config.start_from_now || api.start.is_past_beginning() {
        settings.start_at(first_sequence(api).await?);
    }

    // The stream's creation time identifies it, but a server restart can change the time that the stream reports. A
    // copy in the consumer's metadata keeps the original value.
    if supports_consumer_metadata(api)
        && let Some(stream) = api.snapshot_if_permitted().await?
        && let Some(created) = stream.created
    {
        settings.record_stream(created);
    }
    Ok(settings)
}

/// Returns the first sequence of a new consumer that has `start_from_now` or a stored position.
async fn first_sequence(api: &Api<'_>) -> Result<u64, SubscribeError> {
    let response = api.request_json(format!("$JS.API.STREAM.INFO.{}", api.config.stream), Bytes::new()).await?;
    let stream: StreamEnd = api.require_success(response)?;
    let last_seq = stream.state.last_seq.ok_or_else(|| api.error(INVALID_RESPONSE))?;
    let end = last_seq + 1;

    // The application stores a position for each partition of a broker, and a stream counts as one. The creation time
    // tells this stream from an earlier one of the same name.
    let identity = parse_rfc3339(&stream.created).map(rfc3339_micros);
    let stored = api.start.position(PARTITION, identity.as_deref()).map_err(|problem| api.error(problem))?;

    match stored.map(Position::number) {
        // The application has stored no position.
        None => Ok(end),
        // Position 0 stands for the beginning. The application's position is then in an earlier stream.
        Some(0) => Ok(FIRST_SEQ),
        // The application has read this stream through a consumer that has since been deleted or renamed. Starting
        // beyond the end would skip the next messages.
        Some(first_unread) => Ok(first_unread.min(end)),
    }
}

/// The parts of the response to `$JS.API.STREAM.INFO` that decide where a new consumer starts.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamEnd {
    created: String,
    #[serde(deserialize_with = "lenient::or_default")]
    state: StreamState,
}
