//! Looks up and creates the streams that a publisher or subscriber needs. Implements their `provision` methods.
//!
//! Terms:
//! - A *filter* is a subject with wildcards: `*` stands for one token, and `>` for all remaining tokens. The topic
//!   template `events.{event_type}` gives the filter `events.*`.
//! - A stream *overlaps* a filter if it stores some of the subjects that the filter matches, and *covers* the filter if
//!   it stores all of them. A stream with the subject `order.placed` overlaps `order.>`, but does not cover it.
//!
//! Two optional settings say which stream is meant: `expected_stream` gives its name, and `stream_subjects` its
//! subjects. Without them, both follow from the template's first token, as in stream `EVENTS` with subjects `events.>`.

use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError};
use serde_json::json;

use crate::config::NatsConfig;
use crate::connection::Session;
use crate::stream_api::{Creation, StreamApi};
use crate::stream_info::{Refusal, StreamInfo};
use crate::stream_spec::{NewStream, StreamSpec, fullness, summary};
use crate::topic::{covers, subject_filter};

/// The JetStream error codes with which the server refuses to create a stream.
mod code {
    pub(super) const NAME_IN_USE: u64 = 10058;
    pub(super) const SUBJECTS_OVERLAP: u64 = 10065;
    pub(super) const NOT_CLUSTERED: u64 = 10074;
    pub(super) const NO_PEERS: u64 = 10005;
    pub(super) const NO_STORAGE: u64 = 10047;
    pub(super) const INVALID_SETTINGS: u64 = 10052;
    pub(super) const MAX_BYTES_REQUIRED: u64 = 10113;
    pub(super) const MAX_BYTES_EXCEEDED: u64 = 10122;
}

/// Inspects, creates or grows the streams of one publisher or subscriber, as `mode` allows.
pub(crate) struct Provisioner<'a> {
    pub(crate) session: &'a Session,
    pub(crate) config: &'a NatsConfig,
    pub(crate) mode: Provision,
    pub(crate) side: Side,
}

/// Which client the streams are for. A subscriber's stream may belong to another team, so its description leaves out
/// the settings that affect only publishing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Side {
    Publisher,
    #[cfg(feature = "subscriber")]
    Subscriber,
}

impl Provisioner<'_> {
    /// Reports the streams that store the publisher's events. If those are not enough, provisions another.
    pub(crate) async fn provision_for_publisher(&self) -> Result<Vec<BrokerObject>, ProvisionError> {
        let filter = subject_filter(&self.config.topic);
        let overlapping = self.api().list_overlapping(&filter).await?;

        if self.needs_another_stream(&overlapping).await? {
            self.provision_another_stream(&filter, &overlapping).await
        } else {
            self.report_existing_streams(&filter, overlapping).await
        }
    }

    /// Whether a stream is lacking. The existing ones are enough if both of these hold:
    /// - One of them overlaps the topic's filter, and has the name in `expected_stream` if that is set.
    /// - Each of `stream_subjects` is covered, by whichever stream.
    async fn needs_another_stream(&self, overlapping: &[StreamInfo]) -> Result<bool, ProvisionError> {
        if !overlapping.iter().any(|stream| self.matches_expected_stream(stream)) {
            return Ok(true);
        }

        let uncovered = self.first_uncovered_subject().await?;
        Ok(uncovered.is_some())
    }

    /// Provisions the stream that the configuration asks for. `overlapping` are the existing streams for `filter`.
    async fn provision_another_stream(
        &self,
        filter: &str,
        overlapping: &[StreamInfo],
    ) -> Result<Vec<BrokerObject>, ProvisionError> {
        let WantedStream { name, subjects } = self.choose_stream(filter)?;
        let stream = self.provision_stream(&name, &subjects).await?;

        // The chosen name may already be taken, by a stream with other subjects.
        if stream.state == ObjectState::Exists {
            self.check_existing_subjects(&stream, &name, filter).await?;
        }

        let mut objects = vec![stream];
        let is_filter_covered =
            subjects.iter().any(|subject| covers(subject, filter)) || any_covers(overlapping, filter);
        if !is_filter_covered {
            objects.push(uncovered_filter_advice(filter));
        }
        Ok(objects)
    }

    /// Describes, and possibly grows, the streams that overlap `filter`. If `stream_subjects` is set, leaves out those
    /// that cover none of them.
    async fn report_existing_streams(
        &self,
        filter: &str,
        mut overlapping: Vec<StreamInfo>,
    ) -> Result<Vec<BrokerObject>, ProvisionError> {
        overlapping.retain(|stream| self.matches_stream_subjects(stream));

        let mut objects = Vec::new();
        for stream in &overlapping {
            objects.push(self.describe_or_grow(stream).await?);
        }

        if !any_covers(&overlapping, filter) {
            objects.push(uncovered_filter_advice(filter));
        }
        Ok(objects)
    }

    /// Describes the stream `name`. If it is missing and the mode allows, creates it with `subjects`.
    ///
    /// Fails if the stream is missing and there are no `subjects`.
    pub(crate) async fn provision_stream(
        &self,
        name: &str,
        subjects: &[String],
    ) -> Result<BrokerObject, ProvisionError> {
        if let Some(stream) = self.api().find(name).await? {
            return self.describe_or_grow(&stream).await;
        }

        if subjects.is_empty() {
            return Err(ProvisionError::new(format!(
                "stream `{name}` is missing, and its subjects are not known; set `stream_subjects`, or provision a \
                 publisher that knows them first"
            )));
        }

        let settings = self.spec().new_stream(name, subjects);
        if self.mode != Provision::Create {
            let detail = summary(&settings.to_config());
            return Ok(BrokerObject::new("stream", name, ObjectState::Missing).with_detail(detail));
        }
        self.create(settings).await
    }

    /// Returns a warning about the first of the publisher's streams that is nearly full, if there is one.
    pub(crate) async fn fullness_warning(&self) -> Result<Option<String>, ProvisionError> {
        let streams = self.api().list_overlapping(&subject_filter(&self.config.topic)).await?;

        for stream in streams.iter().filter(|stream| self.is_own(stream)) {
            if let Some(fullness) = fullness(stream) {
                // JSON gives the name its quotation marks and escapes.
                let quoted_name = json!(stream.config.name);
                return Ok(Some(format!("NATS stream {quoted_name} {fullness}")));
            }
        }
        Ok(None)
    }

    /// Whether the stream matches both settings, so that the configuration means this very stream. Only such a stream
    /// is grown or warned about. Overlapping the filter is not enough, because a filter that starts with a wildcard
    /// also overlaps the streams of other applications.
    fn is_own(&self, stream: &StreamInfo) -> bool {
        self.matches_expected_stream(stream) && self.matches_stream_subjects(stream)
    }

    fn matches_expected_stream(&self, stream: &StreamInfo) -> bool {
        self.config.expected_stream.as_deref().is_none_or(|name| stream.config.is_named(name))
    }

    fn matches_stream_subjects(&self, stream: &StreamInfo) -> bool {
        let configured = &self.config.stream_subjects;
        configured.is_empty() || configured.iter().any(|subject| stream.config.covers(subject))
    }

    /// Describes a stream, after raising its size limit if the mode asks for that.
    async fn describe_or_grow(&self, stream: &StreamInfo) -> Result<BrokerObject, ProvisionError> {
        if self.mode == Provision::Grow
            && self.is_own(stream)
            && let Some(max_bytes) = self.spec().max_bytes_to_grow_to(&stream.config)
        {
            let grown = self.api().grow(&stream.config, max_bytes).await?;
            let mut object = self.describe(&grown, ObjectState::Exists);
            object.has_grown = true;
            return Ok(object);
        }
        Ok(self.describe(stream, ObjectState::Exists))
    }

    /// Chooses the name and subjects of a new stream. The name is `expected_stream`, or else follows from the first
    /// subject.
    fn choose_stream(&self, filter: &str) -> Result<WantedStream, ProvisionError> {
        let subjects = self.choose_subjects(filter)?;

        // A stream that is named may already exist, so it needs no subjects yet.
        if let Some(expected) = &self.config.expected_stream {
            return Ok(WantedStream { name: expected.clone(), subjects });
        }

        let Some(first_subject) = subjects.first() else {
            return Err(ProvisionError::new(format!(
                "no stream captures `{filter}`, and a stream's subjects cannot start with a wildcard; start \
                 `topic` with a fixed word, as in `events.{{event_type:tokens}}`, or set `stream_subjects`"
            )));
        };
        Ok(WantedStream { name: stream_name_for(first_subject), subjects })
    }

    /// Returns the subjects of a new stream: `stream_subjects` if they are set, and otherwise the one that follows from
    /// `filter`.
    fn choose_subjects(&self, filter: &str) -> Result<Vec<String>, ProvisionError> {
        let configured = &self.config.stream_subjects;

        // Nothing follows from a filter that starts with a wildcard. That leaves the configured subjects, if any.
        let Some(default_subject) = stream_subject_for(filter) else { return Ok(configured.clone()) };
        if configured.is_empty() {
            return Ok(vec![default_subject]);
        }

        // The default subject covers all subjects that start like the topic. A stream without any of those would never
        // receive an event.
        let starts_like_topic = configured.iter().any(|subject| covers(&default_subject, subject));
        if !starts_like_topic {
            let problem = format!("none of `stream_subjects` matches `topic`, which gives `{filter}`");
            return Err(ProvisionError::new(problem));
        }
        Ok(configured.clone())
    }

    /// Fails if the existing stream `name` would have to gain a subject, which provisioning never adds. That is so if
    /// one of `stream_subjects` has no stream at all, or if this stream does not overlap `filter`.
    async fn check_existing_subjects(
        &self,
        object: &BrokerObject,
        name: &str,
        filter: &str,
    ) -> Result<(), ProvisionError> {
        // Ask the server again, because another process may have created the stream since the first lookups.
        let overlapping = self.api().list_overlapping(filter).await?;
        let overlaps_filter = overlapping.iter().any(|stream| stream.config.is_named(name));
        let uncovered_subject = self.first_uncovered_subject().await?;

        match uncovered_subject {
            Some(subject) => Err(missing_subject(object, subject)),
            None if overlaps_filter => Ok(()),
            None => Err(missing_subject(object, filter)),
        }
    }

    /// Returns the first of `stream_subjects` that no stream covers.
    async fn first_uncovered_subject(&self) -> Result<Option<&str>, ProvisionError> {
        for subject in &self.config.stream_subjects {
            let overlapping = self.api().list_overlapping(subject).await?;
            if !any_covers(&overlapping, subject) {
                return Ok(Some(subject));
            }
        }
        Ok(None)
    }

    async fn create(&self, mut settings: NewStream) -> Result<BrokerObject, ProvisionError> {
        let mut creation = self.api().create(&settings).await?;

        // The default is three replicas if the server reports a cluster name. A leaf node reports one even if it is
        // alone, and then refuses replicas, so try again with one.
        let is_alone = matches!(&creation, Creation::Refused(refusal) if refusal.err_code == Some(code::NOT_CLUSTERED));
        if is_alone && self.config.replicas.is_none() {
            settings.num_replicas = 1;
            creation = self.api().create(&settings).await?;
        }

        let refusal = match creation {
            Creation::Created(stream) => return Ok(self.describe(&stream, ObjectState::Created)),
            Creation::Refused(refusal) => refusal,
        };

        // Another process may have just created the stream. The server does not always answer "name in use" then: if
        // the new stream has reserved the remaining storage, it reports insufficient storage instead.
        if let Ok(Some(stream)) = self.api().find(&settings.name).await {
            return Ok(self.describe(&stream, ObjectState::Exists));
        }
        Err(creation_error(&settings.name, &refusal))
    }

    const fn api(&self) -> StreamApi<'_> {
        StreamApi { session: self.session, config: self.config }
    }

    fn spec(&self) -> StreamSpec<'_> {
        StreamSpec::new(self.config, self.session.client())
    }

    fn describe(&self, stream: &StreamInfo, state: ObjectState) -> BrokerObject {
        let spec = self.spec();
        let mut object = spec.describe(stream, state);
        if self.side == Side::Publisher {
            spec.compare_publishing(&mut object, stream);
        }
        object
    }
}

/// The stream that a publisher's configuration asks for.
struct WantedStream {
    name: String,
    /// Empty if only the name is known.
    subjects: Vec<String>,
}

/// Tells the operator that no stream covers all subjects of the topic.
fn uncovered_filter_advice(filter: &str) -> BrokerObject {
    let advice = "`topic` can give subjects that no stream has; such an event waits until you add its subject";
    BrokerObject::new("subject", filter, ObjectState::Manual).with_detail(advice)
}

fn any_covers(streams: &[StreamInfo], filter: &str) -> bool {
    streams.iter().any(|stream| stream.config.covers(filter))
}

/// Returns the subject of a new stream for `filter`, such as `events.>` for `events.*.placed`. It keeps only the first
/// token, so that other routes can use the stream too.
///
/// Returns `None` if the first token is a wildcard, because such a stream would capture the server's own subjects.
fn stream_subject_for(filter: &str) -> Option<String> {
    match filter.split_once('.') {
        Some(("*", _)) => None,
        Some((first, _)) => Some(format!("{first}.>")),
        None if matches!(filter, "*" | ">") => None,
        None => Some(filter.to_owned()),
    }
}

/// Returns the name of a new stream: the subject's first token in uppercase, with `_` for any special character.
fn stream_name_for(subject: &str) -> String {
    let first = subject.split('.').next().unwrap_or_default();
    first.to_ascii_uppercase().replace(|c: char| !c.is_ascii_alphanumeric() && c != '-', "_")
}

fn missing_subject(stream: &BrokerObject, subject: &str) -> ProvisionError {
    ProvisionError::new(format!(
        "{stream} exists, but does not capture `{subject}`; add that subject to it, or name a new stream with \
         `expected_stream`"
    ))
}

fn creation_error(name: &str, refusal: &Refusal) -> ProvisionError {
    let problem = refusal.explain(&format!("create stream `{name}`"));
    match creation_advice(refusal) {
        Some(advice) => ProvisionError::new(format!("{problem}; {advice}")),
        None => ProvisionError::new(problem),
    }
}

/// Returns the remedy for a refusal to create a stream, if one is known.
fn creation_advice(refusal: &Refusal) -> Option<&'static str> {
    match refusal.err_code? {
        code::NAME_IN_USE => Some("try again"),
        code::SUBJECTS_OVERLAP => Some("choose narrower subjects with `stream_subjects`"),
        code::MAX_BYTES_REQUIRED => Some("set `max_bytes`"),
        code::NO_STORAGE | code::MAX_BYTES_EXCEEDED => Some("lower `max_bytes`"),
        code::NO_PEERS if refusal.mentions("insufficient storage") => Some("lower `max_bytes`"),
        code::INVALID_SETTINGS if refusal.mentions("duplicates window") => Some("lower `duplicate_window`"),
        code::NOT_CLUSTERED | code::NO_PEERS => Some("start the other servers, or lower `replicas`"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_follows_from_the_first_token_unless_that_is_a_placeholder() {
        let stream = |template| {
            stream_subject_for(&subject_filter(template)).map(|subject| (stream_name_for(&subject), subject))
        };
        let named = |name: &str, subject: &str| Some((name.to_owned(), subject.to_owned()));
        assert_eq!(stream("events.{event_type:tokens}"), named("EVENTS", "events.>"));
        assert_eq!(stream("my/shop.orders.{aggregate_id}"), named("MY_SHOP", "my/shop.>"));
        assert!(covers("a.>", "a.*.>") && covers("a.*", "a.b") && covers("a", "a"));
        assert!(!covers("a.*", "a.>") && !covers("a.>", "a") && !covers("a.b", "a.*") && !covers("a", "a.b"));
        assert_eq!(stream("orders"), named("ORDERS", "orders"));
        for template in ["{aggregate_type}.{event_type}", "{event_type:tokens}", "v1-{aggregate_type}"] {
            assert_eq!(stream(template), None, "{template}");
        }
    }
}
