//! Derives the outcome of each entry from the response to a batch request. Performs no I/O.
//!
//! The status is HTTP 200 even if every entry failed, so an entry succeeds only if its ID is listed as successful. An
//! ID in neither list or in both is unconfirmed. IDs that were not sent are ignored.

use outbox_core::{ErrorKind, Outcome, PublishError, Receipt};

use crate::error::{Fault, Service, Stage, server_message};

/// An entry that a response lists as failed.
#[derive(Debug, Clone, Copy)]
pub struct Refusal<'a> {
    /// The ID of the entry.
    pub id: &'a str,
    /// Whether the service attributes the failure to the request.
    pub sender_fault: bool,
    /// The error code.
    pub code: &'a str,
    /// The service's explanation.
    pub message: &'a str,
}

/// Returns the ID of the entry at `index` within its batch.
#[must_use]
pub fn entry_id(index: usize) -> String {
    index.to_string()
}

/// Returns one outcome for each of the `count` entries that were sent.
#[must_use]
pub fn outcomes(service: &Service, count: usize, successful: &[&str], failed: &[Refusal<'_>]) -> Vec<Outcome> {
    let name = service.name;
    let unconfirmed =
        |how: &str| PublishError::new(ErrorKind::Unconfirmed, format!("{name} reported the event as {how}"));
    let outcome = |index: usize| {
        let id = entry_id(index);
        match (successful.contains(&id.as_str()), failed.iter().find(|entry| entry.id == id)) {
            (true, None) => Ok(Receipt::confirmed()),
            (true, Some(_)) => Err(unconfirmed("both successful and failed")),
            (false, None) => Err(unconfirmed("neither successful nor failed")),
            (false, Some(&Refusal { sender_fault, code, message, .. })) => {
                let kind = service.classify(Fault::Entry { sender_fault, code, message }, Stage::Sending).kind;
                Err(PublishError::new(kind, format!("{name} refused the event with {}", server_message(code, message))))
            }
        }
    };
    (0..count).map(outcome).collect()
}
