//! Reads the stream's state for position tracking, and remembers the stream's identity.
//!
//! The identity is the stream's creation time. The application stores it with its position, and so notices a
//! recreated stream, whose sequence numbers start again.
//!
//! Receiving does not need the permission to read the state. Without it, the state and the identity are `None`.

use std::time::Duration;

use outbox_core::SubscribeError;
use tokio::time::Instant;

use super::api::Api;
use super::consumer::ConsumerInfo;
use super::durable;
use super::retention::StreamSnapshot;

/// How often a refused request for the stream's state is repeated. The server logs each refusal.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(300);

#[derive(Default)]
pub(super) struct StreamLookup {
    /// When the server refused the last request for the stream's state.
    refused_at: Option<Instant>,
    identity: Option<String>,
    /// The creation time of the consumer for which `identity` was determined. Deleting a stream deletes its consumers,
    /// so the identity holds for as long as this time stays the same.
    consumer_created: String,
}

impl StreamLookup {
    /// Reads the stream's state. Returns `None` if the user lacks the permission.
    pub(super) async fn snapshot_if_permitted(
        &mut self,
        api: &Api<'_>,
    ) -> Result<Option<StreamSnapshot>, SubscribeError> {
        if self.refused_at.is_some_and(|at| at.elapsed() < REFUSAL_INTERVAL) {
            return Ok(None);
        }

        let stream = api.snapshot_if_permitted().await?;
        self.refused_at = stream.is_none().then(Instant::now);
        Ok(stream)
    }

    /// Names the missing permission, if the server has refused the last request.
    pub(super) fn missing_permission(&self, stream: &str) -> Option<String> {
        if self.refused_at.is_some() {
            Some(format!("finding deleted messages needs permission to publish on `$JS.API.STREAM.INFO.{stream}`"))
        } else {
            None
        }
    }

    /// Returns the identity that was last determined.
    pub(super) fn identity(&self) -> Option<String> {
        self.identity.clone()
    }

    /// Determines the identity from states that the caller has just read.
    pub(super) fn record_identity(&mut self, consumer: &ConsumerInfo, stream: Option<StreamSnapshot>) {
        self.identity = stream.and_then(|stream| consumer.stream_identity(stream));
        self.consumer_created.clone_from(&consumer.created);
    }

    /// Asks the server for the identity, unless it is already known for the consumer with this creation time.
    pub(super) async fn refresh_identity(
        &mut self,
        api: &Api<'_>,
        consumer_created: &str,
    ) -> Result<(), SubscribeError> {
        if consumer_created == self.consumer_created {
            return Ok(());
        }

        self.identity = self.read_identity(api, consumer_created).await?;
        consumer_created.clone_into(&mut self.consumer_created);
        Ok(())
    }

    async fn read_identity(&mut self, api: &Api<'_>, consumer_created: &str) -> Result<Option<String>, SubscribeError> {
        let Some(stream) = self.snapshot_if_permitted(api).await? else { return Ok(None) };

        Ok(match durable::find(api).await? {
            Some(consumer) if consumer.created == consumer_created => consumer.stream_identity(stream),
            // That consumer has been deleted since, and with it the identity in its metadata.
            _ => stream.identity(consumer_created),
        })
    }
}
