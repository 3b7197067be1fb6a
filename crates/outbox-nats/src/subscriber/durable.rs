//! Finds, checks and creates the subscriber's durable consumer.
//!
//! A *durable consumer* is JetStream's named cursor in a stream. It delivers the messages that match its subject
//! filters, and records its *acknowledgement floor*: the stream sequence up to which all of them are acknowledged. The
//! subscriber creates its durable consumer if that is missing, and otherwise checks the settings but never changes
//! them.

use bytes::Bytes;
use outbox_core::{SubscribeError, parse_rfc3339, rfc3339_micros};
use serde::Deserialize;

use super::api::{Api, ApiResponse, INVALID_RESPONSE};
use super::config::NatsSubscriberConfig;
use super::consumer::{ConsumerInfo, NewDurable};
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

/// Checks the settings of the stream, and then those of the consumer. A missing consumer is not created.
pub(super) async fn check_subscription(api: &Api<'_>) -> Result<(), SubscribeError> {
    let consumer_exists = exists(api).await?;
    check_stream(api).await?;

    if !consumer_exists {
        return check_server_supports_filters(api);
    }

    // `ensure` checks the settings. It would create the consumer only if that has been deleted in the last moment.
    let info = ensure(api).await?;
    warn_if_filtered_by_operator(api, &info);
    Ok(())
}

/// Returns `false` if the server says that the consumer is missing. Unlike [`find`], it accepts any settings and any
/// other refusal, so that the caller can report a problem with the stream first.
async fn exists(api: &Api<'_>) -> Result<bool, SubscribeError> {
    let response = request_info(api).await?;
    Ok(!response.is_refused_with(CONSUMER_NOT_FOUND))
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

/// Fails if the consumer's filters differ from the configured ones.
///
/// The subscriber never updates the filters, because replicas with different settings would undo each other's
/// change and skip messages.
fn check_filters(api: &Api<'_>, info: &ConsumerInfo) -> Result<(), SubscribeError> {
    let Some(filter_subject) = api.config.filter_subject.as_deref() else {
        return check_no_leftover_filters(api, info);
    };

    let found = info.filters();
    let configured = api.config.filters();
    if found == configured {
        return Ok(());
    }

    // `filter_subject` is a comma-separated list, but a subject may also contain a comma. Suppose that the consumer has
    // the whole text as its one filter. A list would match no message that way, so if the consumer has delivered one,
    // the text is a single subject.
    let has_delivered = info.delivered.consumer_seq > 0;
    if found == [filter_subject] && has_delivered {
        return Ok(());
    }

    Err(filter_conflict(api, info, &format!("filter_subject selects `{}`", configured.join("` and `"))))
}

/// Checks a consumer for which no filters are configured. Filters that an operator has set are accepted. Those that a
/// subscriber has set are left over from an earlier configuration, and are an error.
fn check_no_leftover_filters(api: &Api<'_>, info: &ConsumerInfo) -> Result<(), SubscribeError> {
    if info.is_filtered() && info.was_created_with_subscriber_filters() {
        return Err(filter_conflict(api, info, "filter_subject is no longer set"));
    }
    Ok(())
}

fn filter_conflict(api: &Api<'_>, info: &ConsumerInfo, conflict: &str) -> SubscribeError {
    let found = info.filters().join("` and `");
    api.error(format!(
        "the consumer receives only `{found}`, but {conflict}; change the option or the consumer, or use another \
         consumer name"
    ))
}

/// Fails if several filters are configured for an old server, which would ignore them and deliver the whole stream.
fn check_server_supports_filters(api: &Api<'_>) -> Result<(), SubscribeError> {
    if api.config.filters().len() > 1 && !supports_filter_lists(api) {
        return Err(api.error("a list in filter_subject needs nats-server 2.10; use one filter with wildcards"));
    }
    Ok(())
}

fn supports_filter_lists(api: &Api<'_>) -> bool {
    api.session.client().is_server_compatible(2, 10, 0)
}

fn supports_consumer_metadata(api: &Api<'_>) -> bool {
    api.session.client().is_server_compatible(2, 10, 0)
}

async fn create(api: &Api<'_>) -> Result<ConsumerInfo, SubscribeError> {
    check_creation_allowed(api)?;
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

/// Fails if the application has put off creating the consumer. It does so until it has compared the stream with the
/// position that it has stored, so that it can tell where a new consumer must start.
fn check_creation_allowed(api: &Api<'_>) -> Result<(), SubscribeError> {
    api.start.permits().map_err(|problem| api.error(problem))
}

async fn new_settings(api: &Api<'_>) -> Result<NewDurable, SubscribeError> {
    let mut settings = NewDurable::new(&api.config.consumer, api.config.ack_wait);
    settings.set_filters(api.config.filters());

    if api.config.start_from_now {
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

/// Returns the first sequence of a new consumer with `start_from_now`:
/// - The stream's end, if the application has stored no position.
/// - The stored position, if it is in this stream. The application has then read the stream before, through a consumer
///   that has since been deleted.
/// - The stream's beginning, if the stored position is in an earlier stream of the same name.
async fn first_sequence(api: &Api<'_>) -> Result<u64, SubscribeError> {
    let response = api.request_json(format!("$JS.API.STREAM.INFO.{}", api.config.stream), Bytes::new()).await?;
    let stream: StreamEnd = api.require_success(response)?;
    let last_seq = stream.state.last_seq.ok_or_else(|| api.error(INVALID_RESPONSE))?;
    let end = last_seq + 1;

    // The creation time tells this stream from an earlier one.
    let identity = parse_rfc3339(&stream.created).map(rfc3339_micros);
    let resume_at = api.start.position(PARTITION, identity.as_deref()).map_err(|problem| api.error(problem))?;
    let Some(resume_at) = resume_at else { return Ok(end) };

    // The beginning is position 0, which is no sequence. Starting beyond the end would skip the next messages.
    Ok(resume_at.number().clamp(FIRST_SEQ, end))
}

/// The parts of the response to `$JS.API.STREAM.INFO` that decide where a new consumer starts.
#[derive(Default, Deserialize)]
#[serde(default)]
struct StreamEnd {
    created: String,
    #[serde(deserialize_with = "lenient::or_default")]
    state: StreamState,
}
