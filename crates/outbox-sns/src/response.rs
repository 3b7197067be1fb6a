//! Derives the outcome of each entry from a `PublishBatch` response. Performs no I/O.

use aws_sdk_sns::operation::publish_batch::PublishBatchOutput;
use aws_sdk_sns::types::{BatchResultErrorEntry, PublishBatchResultEntry};
use outbox_aws::response::{self, Refusal};
use outbox_core::Outcome;

use crate::error::SNS;

/// Returns one outcome for each of the `count` entries that were sent.
pub(crate) fn outcomes(count: usize, output: &PublishBatchOutput) -> Vec<Outcome> {
    let successful: Vec<&str> = output.successful().iter().filter_map(PublishBatchResultEntry::id).collect();
    let failed: Vec<Refusal<'_>> = output.failed().iter().map(refusal).collect();
    response::outcomes(&SNS, count, &successful, &failed)
}

fn refusal(entry: &BatchResultErrorEntry) -> Refusal<'_> {
    let message = entry.message().unwrap_or_default();
    Refusal { id: entry.id(), sender_fault: entry.sender_fault(), code: entry.code(), message }
}

#[cfg(test)]
mod tests {
    use outbox_core::{ErrorKind, PublishError};

    use super::*;

    #[test]
    fn entry_succeeds_only_if_listed_as_successful() {
        let succeeded = |id: &str| PublishBatchResultEntry::builder().id(id).build();
        let refused = |id: &str| BatchResultErrorEntry::builder().id(id).code("InternalError").sender_fault(false);
        let output = PublishBatchOutput::builder()
            .successful(succeeded("0"))
            .successful(succeeded("2"))
            .successful(PublishBatchResultEntry::builder().build())
            .failed(refused("1").build().unwrap())
            .failed(refused("2").build().unwrap())
            .build();
        let found = outcomes(4, &output);
        let kinds: Vec<_> = found.iter().map(|outcome| outcome.as_ref().err().map(PublishError::kind)).collect();
        let unconfirmed = Some(ErrorKind::Unconfirmed);
        assert_eq!(kinds, [None, Some(ErrorKind::Throttled), unconfirmed, unconfirmed]);
    }
}
