//! Combines the reports of all comparisons into the command's output and exit status.
//!
//! Each report covers one outbox of the producer. It counts the published events that are in the consumer's inbox
//! twice: `arrived` is all of them, and `received_in_period` only those that the consumer received in the period for
//! which the whole inbox was counted.

use serde::Serialize;

use super::report::Report;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::each::Results;

/// The results of all comparisons.
#[derive(Serialize)]
pub(super) struct Verification {
    #[serde(flatten)]
    results: Results<Report>,
    /// The events that the consumer received in the period, and that no comparison covers.
    not_compared: u64,
}

impl Verification {
    /// `inbox_count` is the number of events that the consumer received in the period, from any producer.
    pub(super) fn new(mut results: Results<Report>, inbox_count: u64) -> Self {
        let compared: u64 = results.successes().map(|report| report.received_in_period).sum();
        let not_compared = inbox_count.saturating_sub(compared);

        // This note concerns all comparisons. But the output has notes only within a report, so it goes into the last.
        if not_compared > 0
            && let Some(last_report) = results.last_success()
        {
            let note = format!(
                "the inbox has {not_compared} more events of this period, from another producer or outside the \
                 filters; verify each other producer with --producer FILE"
            );
            last_report.notes.insert(0, note);
        }
        Self { results, not_compared }
    }

    pub(super) fn text(&self) -> String {
        let mut text = String::new();
        for item in &self.results.items {
            text += &match item.outcome() {
                Ok(report) => report.text(&item.outbox),
                Err(error) => one_line(&format!("{}: error: {error}", item.outbox)) + "\n",
            };
        }
        text
    }

    /// Fails if an outbox could not be compared, if an event is missing, if a comparison is incomplete, or if not one
    /// event was found in the inbox.
    pub(super) fn ensure_success(&self) -> Result<(), CommandError> {
        self.results.ensure_success()?;

        let reports: Vec<&Report> = self.results.successes().collect();
        let missing: u64 = reports.iter().map(|report| report.missing).sum();
        if missing > 0 {
            return Err(CommandError::Failed(format!("missing events: {missing}")));
        }
        if reports.iter().any(|report| !report.incomplete.is_empty()) {
            return Err(CommandError::Failed("the comparison is incomplete".to_owned()));
        }
        if reports.iter().all(|report| report.arrived == 0) {
            return Err(CommandError::Failed(
                "no event could be compared; check the period and the filters".to_owned(),
            ));
        }
        Ok(())
    }
}
