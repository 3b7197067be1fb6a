//! Finds the streams that store a publisher's events, and provisions another if those are not enough.
//!
//! A stream overlaps a filter if it stores some of the subjects that the filter matches. A stream with the subject
//! `order.placed` overlaps `order.>`, but does not cover it.
//!
//! A filter that starts with a wildcard also overlaps the streams of other applications. Two optional settings
//! therefore select the publisher's own: `expected_stream` by its name, and `stream_subjects` by its subjects.

use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError};
use serde_json::json;

use crate::config::NatsConfig;
use crate::connection::Session;
use crate::provision::{Provisioner, Side};
use crate::stream_info::StreamInfo;
use crate::stream_selection::StreamSelection;
use crate::stream_spec::fullness;
use crate::topic::subject_filter;

pub(crate) struct PublisherStreams<'a> {
    provisioner: Provisioner<'a>,
    selection: StreamSelection<'a>,
    /// The filter for the publisher's topic.
    filter: String,
}

impl<'a> PublisherStreams<'a> {
    pub(crate) fn new(session: &'a Session, config: &'a NatsConfig, mode: Provision) -> Self {
        Self {
            provisioner: Provisioner { session, config, mode, side: Side::Publisher },
            selection: StreamSelection::of(config),
            filter: subject_filter(&config.topic),
        }
    }

    /// Reports the streams that store the publisher's events. If those are not enough, provisions another.
    pub(crate) async fn provision(&self) -> Result<Vec<BrokerObject>, ProvisionError> {
        let overlapping = self.list_overlapping(&self.filter).await?;

        if self.existing_streams_suffice(&overlapping).await? {
            self.describe_or_grow_existing(overlapping).await
        } else {
            self.provision_another(&overlapping).await
        }
    }

    /// The existing streams suffice if both of these hold:
    /// - At least one overlaps the topic's filter. If `expected_stream` is set, it must have that name.
    /// - Each of `stream_subjects` is covered, by whichever stream.
    async fn existing_streams_suffice(&self, overlapping: &[StreamInfo]) -> Result<bool, ProvisionError> {
        let has_stream_for_topic = overlapping.iter().any(|stream| self.selection.allows_name_of(stream));
        if !has_stream_for_topic {
            return Ok(false);
        }

        let uncovered = self.first_uncovered_subject().await?;
        Ok(uncovered.is_none())
    }

    /// Describes the streams that overlap the topic's filter, and raises their size limits if the mode asks for that.
    /// If `stream_subjects` is set, a stream is left out unless it covers one of those subjects.
    async fn describe_or_grow_existing(
        &self,
        mut overlapping: Vec<StreamInfo>,
    ) -> Result<Vec<BrokerObject>, ProvisionError> {
        overlapping.retain(|stream| self.selection.allows_subjects_of(stream));

        let mut objects = Vec::new();
        for stream in &overlapping {
            objects.push(self.provisioner.describe_or_grow(stream).await?);
        }

        if !any_covers(&overlapping, &self.filter) {
            objects.push(uncovered_filter_advice(&self.filter));
        }
        Ok(objects)
    }

    /// Provisions the stream that the configuration asks for. `overlapping` are the existing streams for the topic.
    async fn provision_another(&self, overlapping: &[StreamInfo]) -> Result<Vec<BrokerObject>, ProvisionError> {
        let wanted = self.selection.wanted_stream(&self.filter)?;
        let object = self.provisioner.provision_stream(&wanted.name, wanted.subjects.as_deref()).await?;

        // The name may already be taken by a stream with other subjects, and provisioning never adds a subject.
        if object.state == ObjectState::Exists
            && let Some(subject) = self.find_subject_to_add(&wanted.name).await?
        {
            return Err(missing_subject(&object, subject));
        }

        // An existing stream that has passed that check is taken to have the wanted subjects.
        let is_filter_covered = wanted.covers(&self.filter) || any_covers(overlapping, &self.filter);
        let mut objects = vec![object];
        if !is_filter_covered {
            objects.push(uncovered_filter_advice(&self.filter));
        }
        Ok(objects)
    }

    /// Returns a subject that the operator must add to the existing stream `name`, if there is one. That is one of
    /// `stream_subjects` that no stream covers, or else the topic's filter if this stream does not overlap it.
    async fn find_subject_to_add(&self, name: &str) -> Result<Option<&str>, ProvisionError> {
        // Ask the server again, because another process may have created the stream since the first lookups.
        let overlapping = self.list_overlapping(&self.filter).await?;
        if let Some(subject) = self.first_uncovered_subject().await? {
            return Ok(Some(subject));
        }

        let overlaps_filter = overlapping.iter().any(|stream| stream.config.is_named(name));
        if overlaps_filter { Ok(None) } else { Ok(Some(&self.filter)) }
    }

    /// Returns the first of `stream_subjects` that no stream covers.
    async fn first_uncovered_subject(&self) -> Result<Option<&str>, ProvisionError> {
        for subject in self.selection.subjects.unwrap_or_default() {
            let overlapping = self.list_overlapping(subject).await?;
            if !any_covers(&overlapping, subject) {
                return Ok(Some(subject));
            }
        }
        Ok(None)
    }

    /// Returns a warning about the first of the publisher's own streams that is nearly full, if there is one.
    pub(crate) async fn fullness_warning(&self) -> Result<Option<String>, ProvisionError> {
        let overlapping = self.list_overlapping(&self.filter).await?;

        for stream in overlapping.iter().filter(|stream| self.selection.selects(stream)) {
            if let Some(fullness) = fullness(stream) {
                // JSON gives the name its quotation marks and escapes.
                let quoted_name = json!(stream.config.name);
                return Ok(Some(format!("NATS stream {quoted_name} {fullness}")));
            }
        }
        Ok(None)
    }

    async fn list_overlapping(&self, filter: &str) -> Result<Vec<StreamInfo>, ProvisionError> {
        self.provisioner.api().list_overlapping(filter).await
    }
}

/// Tells the operator that no stream covers all subjects of the topic.
fn uncovered_filter_advice(filter: &str) -> BrokerObject {
    let advice = "`topic` can give subjects that no stream has; such an event waits until you add its subject";
    BrokerObject::new("subject", filter, ObjectState::Manual).with_detail(advice)
}

fn any_covers(streams: &[StreamInfo], filter: &str) -> bool {
    streams.iter().any(|stream| stream.config.covers(filter))
}

fn missing_subject(stream: &BrokerObject, subject: &str) -> ProvisionError {
    ProvisionError::new(format!(
        "{stream} exists, but does not capture `{subject}`; add that subject to it, or name a new stream with \
         `expected_stream`"
    ))
}
