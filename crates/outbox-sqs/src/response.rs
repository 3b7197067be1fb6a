//! Derives the outcome of each entry from a `SendMessageBatch` response. Performs no I/O.
//!
//! SQS returns HTTP 200 even if every entry failed, so an entry succeeds only if its ID is listed as successful. An ID
//! in neither list or in both is unconfirmed. IDs that were not sent are ignored.

use aws_sdk_sqs::operation::send_message_batch::SendMessageBatchOutput;
use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};

use crate::error::{Fault, Stage, classify, server_message};

/// Returns the ID of the entry at `index` within its batch.
pub(crate) fn entry_id(index: usize) -> String {
    index.to_string()
}

/// Returns one outcome for each of the `count` entries that were sent.
pub(crate) fn outcomes(count: usize, response: &SendMessageBatchOutput) -> Vec<Outcome> {
    let outcome = |index: usize| {
        let id = entry_id(index);
        let succeeded = response.successful().iter().any(|entry| entry.id() == id);
        let failure = response.failed().iter().find(|entry| entry.id() == id);
        match (succeeded, failure) {
            (true, None) => Ok(Receipt::confirmed()),
            (true, Some(_)) => Err(unconfirmed("sqs reported the event as both successful and failed")),
            (false, None) => Err(unconfirmed("sqs reported the event as neither successful nor failed")),
            (false, Some(entry)) => {
                let (code, message) = (entry.code(), entry.message().unwrap_or_default());
                let classification =
                    classify(Fault::Entry { sender_fault: entry.sender_fault(), code, message }, Stage::Sending);
                Err(PublishError::new(
                    classification.kind,
                    format!("sqs refused the event with {}", server_message(code, message)),
                ))
            }
        }
    };
    (0..count).map(outcome).collect()
}

fn unconfirmed(detail: &str) -> PublishError {
    PublishError::new(ErrorKind::Unconfirmed, detail)
}

#[cfg(test)]
mod tests {
    use aws_sdk_sqs::types::{BatchResultErrorEntry, SendMessageBatchResultEntry};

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
