//! Checks what the audit log records about a change: its reason, and who has asked for it.

use outbox_pg::operator::Operator;

use super::error::{AdminError, Result};

/// A longer reason or actor is recorded with a warning.
pub(crate) const RECOMMENDED_REASON_CHARS: usize = 500;

/// The length limit of the reason and of the actor that a change records. No API request body is large enough to reach
/// it.
const MAX_REASON_CHARS: usize = 100_000;

/// Returns the reason and the actor in the form that the queries take, which calls the actor `os_user`.
pub(crate) fn to_operator(reason: Option<String>, actor: Option<String>) -> Operator {
    let mut operator = Operator::default();
    operator.reason = reason;
    operator.os_user = actor;
    operator
}

/// Rejects a reason or actor that is too long for the audit log.
pub(super) fn ensure_auditable(reason: Option<&str>, actor: Option<&str>) -> Result<()> {
    for (field, text) in [("reason", reason), ("actor", actor)] {
        let length = text.unwrap_or_default().chars().count();
        if length > MAX_REASON_CHARS {
            let message = format!("has {length} characters; the limit is {MAX_REASON_CHARS}");
            return Err(AdminError::invalid(field, message));
        }
    }
    Ok(())
}

/// Warns of a reason or actor that is accepted, but longer than recommended.
pub(crate) fn length_warnings(reason: Option<&str>, actor: Option<&str>) -> Vec<String> {
    let mut warnings = Vec::new();
    for (field, text) in [("reason", reason), ("actor", actor)] {
        let length = text.unwrap_or_default().chars().count();
        if length > RECOMMENDED_REASON_CHARS && length <= MAX_REASON_CHARS {
            warnings
                .push(format!("{field}: has {length} characters; at most {RECOMMENDED_REASON_CHARS} are recommended"));
        }
    }
    warnings
}
