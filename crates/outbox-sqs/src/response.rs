//! Derives the outcome of each entry from a `SendMessageBatch` response. Performs no I/O.

use aws_sdk_sqs::operation::send_message_batch::SendMessageBatchOutput;
use aws_sdk_sqs::types::{BatchResultErrorEntry, SendMessageBatchResultEntry};
use outbox_aws::response::{self, Refusal};
use outbox_core::Outcome;

use crate::error::SQS;

/// Returns one outcome for each of the `count` entries that were sent.
pub(crate) fn outcomes(count: usize, output: &SendMessageBatchOutput) -> Vec<Outcome> {
    let successful: Vec<&str> = output.successful().iter().map(SendMessageBatchResultEntry::id).collect();
    let failed: Vec<Refusal<'_>> = output.failed().iter().map(refusal).collect();
    response::outcomes(&SQS, count, &successful, &failed)
}

fn refusal(entry: &BatchResultErrorEntry) -> Refusal<'_> {
    let message = entry.message().unwrap_or_default();
    Refusal { id: entry.id(), sender_fault: entry.sender_fault(), code: entry.code(), message }
}

#[cfg(test)]
mod tests {
    use outbox_core::{ErrorKind, PublishError, Receipt};

    use super::*;

    fn succeeded(id: &str) -> SendMessageBatchResultEntry {
        let entry = SendMessageBatchResultEntry::builder().id(id).message_id("m").md5_of_message_body("0");
        entry.build().unwrap()
    }

    fn refused(id: &str, code: &str, sender_fault: bool) -> BatchResultErrorEntry {
        BatchResultErrorEntry::builder().id(id).code(code).sender_fault(sender_fault).message("why").build().unwrap()
    }

    #[test]
    fn entry_succeeds_only_if_listed_as_successful() {
        let mut response = SendMessageBatchOutput::builder();
        for id in ["0", "1", "4", "5", "7", "99", ""] {
            response = response.successful(succeeded(id));
        }
        let response = response
            .failed(refused("2", "InvalidMessageContents", true))
            .failed(refused("3", "InternalError", false))
            .failed(refused("7", "InternalError", false))
            .failed(refused("8", "Strange", true))
            .failed(refused("-1", "InternalError", false))
            .build()
            .unwrap();
        let found = outcomes(9, &response);
        let kinds: Vec<_> = found.iter().map(|outcome| outcome.as_ref().map_err(PublishError::kind).cloned()).collect();
        let ok = || Ok(Receipt::confirmed());
        let expected = [
            ok(),
            ok(),
            Err(ErrorKind::Rejected),
            Err(ErrorKind::Throttled),
            ok(),
            ok(),
            Err(ErrorKind::Unconfirmed), // in neither list
            Err(ErrorKind::Unconfirmed), // in both lists
            Err(ErrorKind::Failed),
        ];
        assert_eq!(kinds, expected);
        let reason = found[2].as_ref().unwrap_err().report();
        assert_eq!(reason, "sqs refused the event with InvalidMessageContents: why");
    }

    #[test]
    fn empty_response_confirms_no_entries() {
        let response = SendMessageBatchOutput::builder().set_successful(Some(vec![])).set_failed(Some(vec![]));
        assert!(outcomes(3, &response.build().unwrap()).iter().all(Result::is_err));
    }
}
