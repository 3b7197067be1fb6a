//! Builds the errors of records that were not sent or not acknowledged.

use krafka::KrafkaError;
use outbox_core::unstable::causes;
use outbox_core::{ErrorKind, PublishError};

use crate::connection::{QUOTA_EXCEEDED, Session};
use crate::encode::PackedRecord;
use crate::error::{Classification, with_remedy};

/// Updates the session's health and verified topics after the client has failed a record, and returns the error.
pub(super) fn on_record_error(
    session: &Session,
    record: &PackedRecord,
    error: KrafkaError,
    classification: Classification,
) -> PublishError {
    let Classification { kind, only_topic, .. } = classification;

    if !spares_session(&error, classification) {
        session.mark_broken();
    }
    match kind {
        ErrorKind::Unavailable | ErrorKind::Unconfirmed => session.require_probe(),
        ErrorKind::Misconfigured if only_topic => session.invalidate_topic(record.topic()),
        _ => {}
    }

    let mut publish_error = PublishError::new(kind, describe(record, classification)).with_source(with_remedy(error));
    // `Failed` means an unknown error code. Mark it as ambiguous, because the broker might return that code for
    // every record.
    if kind == ErrorKind::Failed {
        publish_error = publish_error.ambiguous();
    }
    if only_topic {
        publish_error = publish_error.with_topic(record.topic());
    }
    publish_error
}

/// Whether an error is known to concern only a record, a topic or a quota. After any other, the client may have ended
/// the producer for good, and does not reliably say so.
fn spares_session(error: &KrafkaError, classification: Classification) -> bool {
    // The client has retried until the timeout, so `Producers::renew` replaces that producer.
    let has_timed_out = matches!(error, KrafkaError::DeliveryTimeout { .. });

    has_timed_out
        || classification.only_topic
        || classification.is_batch_rejected
        || matches!(classification.kind, ErrorKind::Rejected | ErrorKind::Throttled)
}

fn describe(record: &PackedRecord, classification: Classification) -> String {
    let topic = record.topic();
    match classification.kind {
        ErrorKind::Misconfigured if classification.only_topic => format!("topic `{topic}` rejected the event"),
        ErrorKind::Rejected => format!("rejected a record of {} bytes for topic `{topic}`", record.batch_bytes()),
        ErrorKind::Throttled => format!("topic `{topic}` is throttled"),
        ErrorKind::Unconfirmed => format!("sent to topic `{topic}`, but not acknowledged"),
        ErrorKind::Unavailable => format!("not sent to topic `{topic}`"),
        _ => format!("topic `{topic}` did not accept the event"),
    }
}

/// The error of the records whose chunk could not start in time.
pub(super) fn not_sent(session: &Session) -> PublishError {
    let is_throttled = session.measure_throttling();
    let cause = if is_throttled { QUOTA_EXCEEDED } else { "earlier records took too long" };
    PublishError::new(ErrorKind::Throttled, format!("{cause}; nothing was sent"))
}

/// Whether the client's delivery timeout expired, because its retries got no acknowledgement or the partition had no
/// leader.
pub(super) fn is_delivery_timeout(error: &PublishError) -> bool {
    if !matches!(error.kind(), ErrorKind::Unconfirmed | ErrorKind::Unavailable) {
        return false;
    }

    causes(error).any(|cause| matches!(cause.downcast_ref(), Some(KrafkaError::DeliveryTimeout { .. })))
}
