//! Prepares a batch's coverage for the database, which accepts the batch only if that continues the watermarks. No I/O.

use std::collections::BTreeMap;

use outbox_core::{Coverage, Log};

use super::partition::StaleSurvey;

/// Returns a copy of the `reported` coverage whose spans leave out deleted messages, and which has the identity of
/// every log in `surveyed_logs`. Fails if the batch names another identity for one of them.
pub(super) fn to_store(reported: &Coverage, surveyed_logs: &BTreeMap<String, Log>) -> Result<Coverage, StaleSurvey> {
    let mut coverage = start_after_deletions(reported.clone());

    for (partition, log) in surveyed_logs {
        let Some(surveyed_identity) = &log.identity else { continue };

        match reported.identities.get(partition) {
            Some(batch_identity) if batch_identity == surveyed_identity => {}
            Some(_) => return Err(StaleSurvey),
            // A batch that does not name its log is taken to be from the surveyed one.
            None => {
                coverage.identities.insert(partition.clone(), surveyed_identity.clone());
            }
        }
    }

    Ok(coverage)
}

/// Moves the start of each span past the messages that the broker has deleted.
///
/// Suppose that the watermark is 100, the broker has deleted 100..130 and the span is 100..150. One transaction records
/// the gap, and the next stores the batch. A failover between them can lose the first. The span 100..150 would then
/// still be accepted, and hide the gap. The span 130..150 is refused until the gap has been recorded again.
fn start_after_deletions(mut coverage: Coverage) -> Coverage {
    for deletion in &coverage.deletions {
        for span in coverage.spans.iter_mut().filter(|span| span.partition == deletion.partition) {
            let deleted_until = deletion.until.min(span.until);
            span.from = span.from.max(deleted_until);
        }
    }
    coverage
}
