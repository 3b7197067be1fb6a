//! Runs a bulk change to completion and reports the result.
//!
//! The admin service runs the change as a `Job`, in batches that each commit on their own.
//!
//! The job selects only events from before its cutoff, so that a redriven event that fails once more is not selected a
//! second time. Only a purge of the history goes by `--before` alone.
//!
//! A change to one outbox exits 1 if it has `--event-id` and finds none of those events. `dead-letters redrive` and
//! `discard` also exit 1, and change nothing, if an ID is that of a blocked event.

use std::time::{Duration, Instant};

use clap::Args;
use outbox_core::rfc3339_micros;
use serde_json::{Value, json};

use super::filter::FilterWithErrorArgs;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::{Action, AdminService, Change, EventQuery, Filter, Job};
use crate::cli::print::output::{Output, print};
use crate::cli::print::state_notes::ensure_not_blocked_elsewhere;
use crate::cli::selection::Selection;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The maximum number of rejected rows listed in one error.
const MAX_LISTED: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct ChangeArgs<F: Args = FilterWithErrorArgs> {
    #[command(flatten)]
    filter: F,
    /// Count matching events without changing them
    #[arg(long)]
    dry_run: bool,
    /// Reason to record in the `audit` table; required to discard events or dead letters
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct RepublishArgs {
    #[command(flatten)]
    change: ChangeArgs,
    /// Maximum events per second
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..), value_name = "N")]
    rate: Option<u32>,
    /// Assign new event ids, so that every recipient repeats its effects. This does not repair lost data
    #[arg(long)]
    new_id: bool,
}

/// A change for the admin service, and how fast the command may apply it.
#[derive(Debug, Clone)]
pub(crate) struct BulkChange {
    pub(crate) change: Change,
    /// The most events per second.
    pub(crate) rate: Option<u32>,
}

impl BulkChange {
    pub(crate) const fn without_rate(change: Change) -> Self {
        Self { change, rate: None }
    }
}

impl<F: Args + Into<Filter>> From<ChangeArgs<F>> for BulkChange {
    fn from(args: ChangeArgs<F>) -> Self {
        let ChangeArgs { filter, dry_run, reason } = args;
        Self::without_rate(Change { filter: filter.into(), dry_run, reason, ..Change::default() })
    }
}

impl From<RepublishArgs> for BulkChange {
    fn from(args: RepublishArgs) -> Self {
        let mut change = Self::from(args.change).change;
        change.new_id = args.new_id;
        // With a rate, a batch has one second's worth of events.
        change.batch_size = args.rate;

        Self { change, rate: args.rate }
    }
}

/// Runs a bulk change and prints the result.
pub(crate) async fn run_and_print(
    mut admin: AdminService,
    action: Action,
    bulk: BulkChange,
    output: Output,
) -> Result<(), CommandError> {
    announce_recipients(&mut admin, action, &bulk.change, None, output).await?;

    let outcome = run_to_end(admin, action, bulk, ResumeHint::Print).await?;
    outcome.print(output)
}

/// Like [`run_and_print`], for blocked events or dead letters. It fails if it has changed nothing because the events that
/// it names are blocked in another outbox.
pub(crate) async fn run_on_failed_events(
    mut admin: AdminService,
    selection: &Selection<'_>,
    action: Action,
    bulk: BulkChange,
    output: Output,
) -> Result<(), CommandError> {
    let ids = bulk.change.filter.event_ids.clone();
    announce_recipients(&mut admin, action, &bulk.change, None, output).await?;

    let outcome = run_to_end(admin, action, bulk, ResumeHint::Print).await?;
    if outcome.affected == 0 && !ids.is_empty() {
        ensure_not_blocked_elsewhere(selection, &ids).await?;
    }
    outcome.print(output)
}

/// If the action sends events again, says on stderr who gets them, and whether those recipients would process an event
/// twice. A command that acts on several outboxes passes `outbox_label`, which then starts each line.
pub(crate) async fn announce_recipients(
    admin: &mut AdminService,
    action: Action,
    change: &Change,
    outbox_label: Option<&str>,
    output: Output,
) -> Result<(), CommandError> {
    if !action.sends_again() || output != Output::Text {
        return Ok(());
    }

    // Fail before announcing a change that would be refused.
    change.validate(action)?;

    // The history is too large to search only for this note.
    let mut filter = change.filter.clone();
    if action == Action::Redrive {
        let query = EventQuery { filter: filter.clone(), state: Some("dead".to_owned()), cursor: None, limit: 100 };
        filter = admin.search_events(query).await?.narrow(filter);
    }

    let audience = admin.find_audience(&filter).await?;
    let prefix = match outbox_label {
        Some(label) => format!("{}: ", one_line(label)),
        None => String::new(),
    };

    let level = if change.new_id { "warning" } else { "note" };
    eprintln!("{prefix}note: {}", one_line(&audience.recipients()));
    eprintln!("{prefix}{level}: {}", audience.effects(change.new_id));
    Ok(())
}

/// Runs a bulk change to its end, with warnings and progress on stderr. Fails if the job had to skip invalid rows.
pub(crate) async fn run_to_end(
    admin: AdminService,
    action: Action,
    bulk: BulkChange,
    resume_hint: ResumeHint,
) -> Result<Outcome, CommandError> {
    let change = Change { actor: os_user(), ..bulk.change };
    let dry_run = change.dry_run;
    let names_events = !change.filter.event_ids.is_empty();
    let rate = if dry_run { None } else { bulk.rate };
    let warnings = change.warnings();

    let mut job = admin.start_job(action, change).await?;
    for warning in warnings.iter().chain(job.warnings()) {
        eprintln!("warning: {}", one_line(warning));
    }

    let has_cutoff = action != Action::PurgeHistory;
    if resume_hint == ResumeHint::Print && has_cutoff && !dry_run {
        let time = rfc3339_micros(job.cutoff());
        let flag = if action == Action::CancelScheduled { "--created-before" } else { "--before" };
        eprintln!("selecting events before {time}; if interrupted, repeat this command with {flag} {time}");
    }

    run_batches(&mut job, rate).await?;

    let progress = job.progress();
    if progress.vanished > 0 {
        eprintln!("{} more matched, but another session purged or replayed them", progress.vanished);
    }

    let summary = summary(&job, action, dry_run);
    check_none_rejected(&job, &summary)?;
    Ok(Outcome {
        summary,
        affected: progress.affected,
        not_reached: progress.not_reached.clone(),
        dry_run,
        names_events,
    })
}

/// Whether [`run_to_end`] tells the user how to resume an interrupted change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResumeHint {
    Print,
    Omit,
}

/// Fails if the job has skipped invalid rows. The error starts with `summary`, because the other rows were handled.
fn check_none_rejected(job: &Job, summary: &str) -> Result<(), CommandError> {
    let rejected = &job.progress().rejected;
    if rejected.is_empty() {
        return Ok(());
    }

    let count = rejected.len();
    let rows = one_line(&rejected[..count.min(MAX_LISTED)].join("; "));
    let advice = job.rejected_rows_advice();
    Err(CommandError::Failed(format!("{summary}; {count} skipped as invalid: {rows}; {advice}")))
}

/// The result of a bulk change.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) summary: String,
    /// The number of events that were changed, or that a dry run would change.
    pub(crate) affected: u64,
    not_reached: Vec<String>,
    dry_run: bool,
    /// Whether the filter has event IDs.
    names_events: bool,
}

impl Outcome {
    pub(crate) fn to_json(&self) -> Value {
        if self.not_reached.is_empty() {
            json!({ "affected": self.affected })
        } else {
            json!({ "affected": self.affected, "not_reached": self.not_reached })
        }
    }

    /// Prints the result of a command on one outbox. Fails instead if it names events, and has changed none.
    pub(crate) fn print(&self, output: Output) -> Result<(), CommandError> {
        let Self { summary, dry_run, .. } = self;
        if self.names_events && self.affected == 0 && !dry_run {
            let text = "nothing was changed: no such event is in a state that this command changes; `outbox-relay \
                        events list` shows each event's state";
            return Err(CommandError::Failed(text.to_owned()));
        }

        let printed = print(output, summary, &self.to_json());
        if *dry_run {
            return printed;
        }

        // If printing fails, say that the change was made; otherwise the user might repeat it.
        printed.map_err(|failure| failure.context(&format!("the change is committed, do not repeat it: {summary}")))
    }
}

/// Runs the job's batches until none is left. `rate` limits the events per second.
async fn run_batches(job: &mut Job, rate: Option<u32>) -> Result<(), CommandError> {
    let mut reported_at = Instant::now();

    loop {
        let affected_before = job.progress().affected;
        job.step().await.map_err(|error| stopped_after(affected_before, error.into()))?;

        let progress = job.progress();
        let has_next_batch = progress.next.is_some();
        if !has_next_batch {
            return Ok(());
        }

        if reported_at.elapsed() >= PROGRESS_INTERVAL {
            reported_at = Instant::now();
            eprintln!("{} so far", progress.affected);
        }

        if let Some(rate) = rate
            && let Some(started) = progress.batch_started
        {
            let events_in_batch = progress.affected - affected_before;
            tokio::time::sleep_until((started + time_at_rate(events_in_batch, rate)).into()).await;
        }
    }
}

/// Adds to an error how many events the earlier batches have handled, if any.
fn stopped_after(events: u64, error: CommandError) -> CommandError {
    if events == 0 { error } else { error.context(&format!("stopped after {events} events")) }
}

/// How long this many events take at `events_per_second`.
fn time_at_rate(events: u64, events_per_second: u32) -> Duration {
    Duration::from_secs(events) / events_per_second
}

/// For example: "12 will be sent again", or "more than 1000 published events removed, with 2 partitions".
fn summary(job: &Job, action: Action, dry_run: bool) -> String {
    let progress = job.progress();
    let qualifier = if progress.is_lower_bound { "more than " } else { "" };
    let effect = if dry_run { predicted_effect(action) } else { actual_effect(action) };

    let mut text = format!("{qualifier}{} {effect}", progress.affected);
    if progress.dropped_partitions > 0 {
        text += &format!(", with {} partitions", progress.dropped_partitions);
    }
    for place in &progress.not_reached {
        text += &format!("; not reached: {}", one_line(place));
    }
    text
}

/// The words that follow the number of events after a dry run.
const fn predicted_effect(action: Action) -> &'static str {
    match action {
        Action::RetryBlocked | Action::Redrive | Action::Replay => "would be sent again",
        Action::RetryNow => "would be retried now",
        Action::SkipBlocked => "would become dead letters",
        Action::Discard | Action::DiscardEvents => "would be deleted",
        Action::CancelScheduled => "would be cancelled",
        Action::PurgeHistory => "published events would be removed",
    }
}

/// The words that follow the number of events after a change. Sending is left to the relays, so it is still to come.
const fn actual_effect(action: Action) -> &'static str {
    match action {
        Action::RetryBlocked | Action::Redrive | Action::Replay => "will be sent again",
        Action::RetryNow => "will be retried now",
        Action::SkipBlocked => "became dead letters",
        Action::Discard | Action::DiscardEvents => "deleted",
        Action::CancelScheduled => "cancelled",
        Action::PurgeHistory => "published events removed",
    }
}

/// The operating system user, for the audit record.
pub(crate) fn os_user() -> Option<String> {
    ["SUDO_USER", "USER", "LOGNAME"]
        .into_iter()
        .filter_map(|variable| std::env::var(variable).ok())
        .find(|name| !name.is_empty())
}
