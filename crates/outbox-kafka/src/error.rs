//! Who is to blame: from what the client library or a broker said to the kind that the relay acts on.

use krafka::KrafkaError;
use krafka::error::ErrorCode;
use outbox_core::{ErrorKind, PublishError};

/// How far an event, or a request without an event, had come when something went wrong.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Stage {
    /// The cluster was connected to, or asked for a topic or for a sign of life: nothing of an event was sent.
    Preparing,
    /// The event waited for room in the client's buffer: it was not queued, so it is never sent.
    Queueing,
    /// The event was queued, in a batch with others. From here on the client sends and repeats by itself.
    Queued,
    /// The same, in a batch of its own: what is said of the batch is said of the event.
    QueuedAlone,
}

/// What the relay should act on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Classification {
    pub(crate) kind: ErrorKind,
    /// Only this event's topic is at fault, not the whole destination.
    pub(crate) only_topic: bool,
    /// The broker refused the batch that the event was in, for one of its events: only alone does it show which.
    pub(crate) resend_alone: bool,
}

impl Classification {
    const fn of(kind: ErrorKind) -> Self {
        Self { kind, only_topic: false, resend_alone: false }
    }

    const UNDER_REPLICATED: Self = Self { kind: ErrorKind::Throttled, ..Self::TOPIC };

    const TOPIC: Self = Self { kind: ErrorKind::Misconfigured, only_topic: true, resend_alone: false };
}

/// The one place where the client's errors become kinds.
///
/// An event that was queued may have been sent, unless the client says that it was not; and the client repeats a
/// request by itself, so a last word like "login refused" may follow a request that arrived. Hence *unconfirmed* is
/// the rule for queued events, and every exception is a broker's own answer.
pub(crate) fn classify(error: &KrafkaError, stage: Stage) -> Classification {
    match error {
        KrafkaError::Broker { code, .. } => classify_code(*code, stage),
        KrafkaError::UnknownTopic { .. } => Classification::TOPIC,
        KrafkaError::DeliveryTimeout { possibly_written, message } => match (last_code(message), possibly_written) {
            // A leader looks at its replicas before it appends. It was asked again and again and said no.
            (Some("NotEnoughReplicas"), _) => Classification::UNDER_REPLICATED,
            (Some("ThrottlingQuotaExceeded"), _) => Classification::of(ErrorKind::Throttled),
            (_, true) => Classification::of(ErrorKind::Unconfirmed),
            (Some("UnknownTopicOrPartition" | "UnknownTopicId"), false) => Classification::TOPIC,
            (_, false) => Classification::of(ErrorKind::Unavailable),
        },
        KrafkaError::Timeout { operation } if stage == Stage::Queueing && operation.contains("buffer memory") => {
            Classification::of(ErrorKind::Throttled)
        }
        // The client refused the record itself: no repetition makes it fit.
        KrafkaError::Config { .. } | KrafkaError::Protocol { .. } if stage == Stage::Queueing => {
            Classification::of(ErrorKind::Rejected)
        }
        // A file that can't be read, a client whose settings contradict ours, a broker that is too old.
        KrafkaError::Config { .. } if stage == Stage::Preparing => Classification::of(ErrorKind::Misconfigured),
        KrafkaError::Protocol { kind: krafka::ProtocolErrorKind::UnknownApiVersion, .. }
            if stage == Stage::Preparing =>
        {
            Classification::of(ErrorKind::Misconfigured)
        }
        _ => Classification::of(inconclusive(stage)),
    }
}

/// Adds the operator's remedy to an error, and drops the client's advice to disable idempotence, which is always on.
pub(crate) fn with_remedy(mut error: KrafkaError) -> KrafkaError {
    let (message, remedy) = match &mut error {
        KrafkaError::Broker { code, message } => (message, remedy(*code)),
        KrafkaError::Protocol { message, .. } => (message, None),
        _ => return error,
    };
    if let Some(at) = message.find("; the producer is idempotent by default") {
        message.truncate(at);
    }
    if let Some(remedy) = remedy {
        message.push_str("; ");
        message.push_str(remedy);
    }
    error
}

const fn remedy(code: ErrorCode) -> Option<&'static str> {
    Some(match code {
        // Kafka issues a producer ID only to a principal that may write to at least one topic.
        ErrorCode::ClusterAuthorizationFailed => {
            "grant WRITE on the topics (MSK IAM: WriteDataIdempotently on the cluster)"
        }
        ErrorCode::TopicAuthorizationFailed => "grant WRITE on the topic",
        ErrorCode::MessageTooLarge => "raise the topic's max.message.bytes (default: the broker's message.max.bytes)",
        ErrorCode::RecordListTooLarge => "raise the topic's segment.bytes to at least its max.message.bytes",
        _ => return None,
    })
}

fn classify_code(code: ErrorCode, stage: Stage) -> Classification {
    use ErrorCode as Code;
    match code {
        // Of a topic that does not exist, does not let us write, or can't take what we send to it.
        Code::UnknownTopicOrPartition
        | Code::UnknownTopicId
        | Code::InvalidTopic
        | Code::TopicAuthorizationFailed
        | Code::InvalidTimestamp
        | Code::PolicyViolation
        | Code::UnsupportedForMessageFormat
        | Code::InvalidRequiredAcks
        | Code::UnsupportedCompressionType => Classification::TOPIC,
        Code::ClusterAuthorizationFailed | Code::UnsupportedVersion | Code::SecurityDisabled => {
            Classification::of(ErrorKind::Misconfigured)
        }
        Code::NotEnoughReplicas => Classification::UNDER_REPLICATED,
        Code::ThrottlingQuotaExceeded => Classification::of(ErrorKind::Throttled),
        Code::MessageTooLarge | Code::RecordListTooLarge | Code::InvalidRecord => {
            classify_batch_error(ErrorKind::Rejected, stage)
        }
        // Of the producer's own numbering, or of nothing in particular: none says whether the event was kept.
        Code::OutOfOrderSequenceNumber
        | Code::UnknownProducerId
        | Code::InvalidProducerEpoch
        | Code::InvalidProducerIdMapping
        | Code::ProducerFenced
        | Code::SaslAuthenticationFailed
        | Code::UnsupportedSaslMechanism
        | Code::IllegalSaslState
        | Code::UnknownServerError => Classification::of(inconclusive(stage)),
        code if code.is_retriable() => Classification::of(inconclusive(stage)),
        _ => classify_batch_error(ErrorKind::Failed, stage),
    }
}

/// A refusal of a batch, which is the event's own only when it was alone in it.
fn classify_batch_error(kind: ErrorKind, stage: Stage) -> Classification {
    match stage {
        Stage::QueuedAlone => Classification::of(kind),
        Stage::Queued => Classification { resend_alone: true, ..Classification::of(ErrorKind::Unconfirmed) },
        Stage::Preparing | Stage::Queueing => Classification::of(ErrorKind::Unavailable),
    }
}

const fn inconclusive(stage: Stage) -> ErrorKind {
    match stage {
        Stage::Preparing | Stage::Queueing => ErrorKind::Unavailable,
        Stage::Queued | Stage::QueuedAlone => ErrorKind::Unconfirmed,
    }
}

/// The code in `… last error: broker error: NotEnoughReplicas - …`: the client keeps it as a text alone.
fn last_code(message: &str) -> Option<&str> {
    let (_, last) = message.rsplit_once("last error: ")?;
    last.strip_prefix("broker error: ")?.split_once(" - ").map(|(code, _)| code)
}

pub(crate) fn rejected(detail: String) -> PublishError {
    PublishError::new(ErrorKind::Rejected, detail)
}

pub(crate) fn unavailable(detail: impl Into<String>) -> PublishError {
    PublishError::new(ErrorKind::Unavailable, detail)
}

pub(crate) fn closed() -> PublishError {
    unavailable("the publisher is closed")
}

#[cfg(test)]
mod tests;
