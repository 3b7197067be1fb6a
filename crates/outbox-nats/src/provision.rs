//! Looks up, creates or grows one stream, for the `provision` methods of the publisher and the subscriber.
//!
//! With `--grow`, provisioning also raises a stream's size limit.

use outbox_core::{BrokerObject, ObjectState, Provision, ProvisionError};
use tokio::time::Instant;

use crate::config::NatsConfig;
use crate::connection::Session;
use crate::interest::kept_filters;
use crate::stream_api::{Creation, StreamApi};
use crate::stream_info::{Refusal, StreamInfo};
use crate::stream_selection::StreamSelection;
use crate::stream_spec::{NewStream, StreamSpec, summary};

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
    /// Describes the stream `name`. If it is missing and the mode allows, creates it with `subjects`.
    ///
    /// Fails if the stream is missing and `subjects` is `None`.
    pub(crate) async fn provision_stream(
        &self,
        name: &str,
        subjects: Option<&[String]>,
    ) -> Result<BrokerObject, ProvisionError> {
        if let Some(stream) = self.api().find(name).await? {
            return self.describe_or_grow(&stream).await;
        }

        let Some(subjects) = subjects else {
            return Err(ProvisionError::new(format!(
                "stream `{name}` is missing, and its subjects are not known; set `stream_subjects`, or provision a \
                 publisher that knows them first"
            )));
        };

        let settings = self.spec().new_stream(name, subjects);
        if self.mode != Provision::Create {
            let detail = summary(&settings.to_config());
            return Ok(BrokerObject::new("stream", name, ObjectState::Missing).with_detail(detail));
        }
        self.create(settings).await
    }

    /// Describes a stream, after raising its size limit if the mode asks for that and the configuration selects this
    /// stream.
    pub(crate) async fn describe_or_grow(&self, stream: &StreamInfo) -> Result<BrokerObject, ProvisionError> {
        if self.mode == Provision::Grow
            && StreamSelection::of(self.config).selects(stream)
            && let Some(max_bytes) = self.spec().max_bytes_to_grow_to(&stream.config)
        {
            let grown = self.api().grow(&stream.config, max_bytes).await?;
            let mut object = self.describe(&grown, ObjectState::Exists);
            object.has_grown = true;
            return Ok(object);
        }

        let mut object = self.describe(stream, ObjectState::Exists);
        if self.side == Side::Publisher && self.has_only_ephemeral_consumers(stream).await {
            object.add_difference(
                "it has interest retention and only ephemeral consumers, so events wait; add a durable consumer",
            );
        }
        Ok(object)
    }

    /// Whether the stream keeps nothing although it has consumers.
    async fn has_only_ephemeral_consumers(&self, stream: &StreamInfo) -> bool {
        let deadline = Instant::now() + self.config.connect_timeout;
        !stream.discards_messages()
            && matches!(kept_filters(self.session, stream, deadline).await, Ok(Some(kept)) if kept.is_empty())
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

    pub(crate) const fn api(&self) -> StreamApi<'_> {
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
