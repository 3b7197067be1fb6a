//! `events erase`: deletes every copy of some events, for example to remove a person's data.
//!
//! An event can have copies in several outboxes: the service's own, each consumer's, and the queue of each destination
//! with `queue = true`. Relays keep copying between them while the command runs, so a copy can appear in an outbox that
//! has just been cleared. The command therefore makes several passes over all outboxes, until one finds nothing.
//!
//! An event that has not been delivered is erased only on request, because its receivers would never get it.
//!
//! The report also lists the places that the command cannot reach, such as the broker and backups.
//!
//! With `--output json`, those places are in `not_reached`. Each outbox's `unpublished_types` counts the erased events
//! that were scheduled, undelivered or dead, by event type.

use std::collections::BTreeMap;

use clap::{ArgGroup, Args};
use outbox_core::unstable::ANY_AGGREGATE;
use outbox_pg::events::Copies;
use parking_lot::Mutex;
use serde::Serialize;
use uuid::Uuid;

use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::{Change, Filter, describe_unaware_relay};
use crate::cli::bulk::change::os_user;
use crate::cli::discover::{self, Discovered};
use crate::cli::each::{OutboxResult, Results, run_on_each};
use crate::cli::print::output::{Output, print};
use crate::cli::print::program;
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, Settings, for_admin};
use crate::command_line::quoted;

pub(crate) const EXAMPLE: &str = "\
Example:
  outbox-relay events erase --aggregate-type customer --aggregate-id 17 --reason 'request 4711'";

/// If this many passes all find events, they are still being produced, and the command fails.
const MAX_PASSES: usize = 5;

/// The copies that no erasure reaches.
const NEVER_REACHED: [&str; 4] = [
    "messages at the broker, and what handlers have stored",
    "events in flight, which can still arrive; repeat this command once the consumers have caught up",
    "undecodable messages, and events that a mapping gave another aggregate; erase them with --event-id",
    "backups, WAL and row versions that await vacuum; logs and the audit table keep the aggregate id",
];

/// The note below the list of erased events that had not been published. One of them may have been the event that tells
/// receivers about the deletion.
const UNPUBLISHED_NOTE: &str = "a receiver may never get these; if it must learn of the deletion, write that event \
                                again after the last erasure, without personal data";

const WAIT_OR_INCLUDE: &str = "repeat this once they are, or add --include-undelivered to erase them too";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("subject").args(["aggregate_id", "event_ids"]).required(true).multiple(true))]
pub(crate) struct EraseArgs {
    /// Type of the aggregate to erase
    #[arg(long, value_name = "NAME")]
    aggregate_type: Option<String>,
    /// Id of the aggregate to erase
    #[arg(long, value_name = "ID", requires = "aggregate_type")]
    aggregate_id: Option<String>,
    /// Erase only this event (repeatable)
    #[arg(long = "event-id", value_name = "UUID")]
    event_ids: Vec<Uuid>,
    /// Also erase events that are scheduled, waiting or dead, which their receivers then never get
    #[arg(long)]
    include_undelivered: bool,
    /// Count the copies without deleting them
    #[arg(long)]
    dry_run: bool,
    /// Reason to record in the `audit` table; required unless --dry-run is given
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
}

pub(crate) async fn run(selection: &Selection<'_>, args: EraseArgs, output: Output) -> Result<(), CommandError> {
    let EraseArgs { aggregate_type, aggregate_id, event_ids, include_undelivered, dry_run, reason } = args;
    let event_ids = event_ids.into_iter().map(Into::into).collect();
    let filter =
        Filter { event_ids, aggregate_types: Vec::from_iter(aggregate_type), aggregate_id, ..Filter::default() };
    let change = Change { filter, dry_run, reason, actor: os_user(), ..Change::default() };
    change.validate_erasure()?;
    for warning in change.filter.warnings() {
        eprintln!("warning: {warning}");
    }

    let selected = selection.discover().await;
    // Consumers that only the database knows may be another service's. They are not erased, but their copies make
    // the command fail.
    let recorded_consumers = discover::recorded_consumers(selection.settings).await?;

    if !dry_run && !include_undelivered {
        Box::pin(ensure_all_delivered(&selected, &change.filter)).await?;
    }

    if !dry_run && output == Output::Text {
        eprintln!("erasing; if interrupted, repeat this command, because some copies may remain");
    }
    let Erasure { totals, results, is_unfinished } = erase_in_passes(&selected, &change, include_undelivered).await;

    // A user who has chosen one outbox, or tenants, has not asked for these consumers.
    let is_whole_service = !selection.is_single() && !selection.settings.has_tenants();
    let other_consumers: &[Outbox] = if is_whole_service && !dry_run { &recorded_consumers } else { &[] };
    let consumers_left = Box::pin(consumers_with_copies(other_consumers, &change.filter)).await;

    let mut untyped = Box::pin(untyped_copies(&selected.outboxes, &change.filter)).await;
    untyped.extend(Box::pin(untyped_copies(other_consumers, &change.filter)).await);

    let mut not_reached: Vec<String> = NEVER_REACHED.map(str::to_owned).into();
    not_reached.extend_from_slice(&untyped);
    not_reached.extend(unaware_relays(&totals));
    not_reached.extend(captured_tables(selection.settings));
    not_reached.extend(copies_with_other_ids(&change.filter));
    not_reached.extend(unselected_outboxes(selection.settings, &recorded_consumers, &selected));

    let report = Report { affected: totals.affected(), results, not_reached, totals, is_unfinished, consumers_left };
    print(output, &report.text(dry_run), &report)?;
    report.ensure_success()?;

    if !dry_run && !untyped.is_empty() {
        return Err(CommandError::Failed(one_line(&format!("copies may remain: {}", untyped.join(". ")))));
    }
    Ok(())
}

/// Fails if any of the events is scheduled, waiting or dead. The erasure itself reports an outbox that cannot be read.
async fn ensure_all_delivered(outboxes: &Discovered, filter: &Filter) -> Result<(), CommandError> {
    let counted = run_on_each(outboxes, async |outbox| count_copies(outbox, filter).await).await;

    let mut undelivered = Vec::new();
    for item in &counted.items {
        let Ok(copies) = item.outcome() else { continue };
        for (event_type, events) in &copies.unpublished_types {
            undelivered.push(format!("{events} {event_type} in {}", item.outbox));
        }
    }
    if undelivered.is_empty() {
        return Ok(());
    }

    let events = one_line(&undelivered.join(", "));
    Err(CommandError::Failed(format!(
        "nothing was erased, because these are not delivered: {events}; {WAIT_OR_INCLUDE}"
    )))
}

/// Returns the names of the consumers that have copies, or may have some because they cannot be read.
async fn consumers_with_copies(consumers: &[Outbox], filter: &Filter) -> Vec<String> {
    let mut names = Vec::new();
    for consumer in consumers {
        if may_have_copies(consumer, filter).await {
            names.push(consumer.name.clone());
        }
    }
    names
}

/// Describes the consumers whose mapping has stored events with the selected ID, but without an aggregate type. Those
/// may as well belong to another type's aggregate, so the operator must decide.
async fn untyped_copies(outboxes: &[Outbox], filter: &Filter) -> Vec<String> {
    let untyped = Filter { aggregate_types: vec![ANY_AGGREGATE.to_owned()], ..filter.clone() };
    if filter.aggregate_types.is_empty() || filter.aggregate_types == untyped.aggregate_types {
        return Vec::new();
    }

    let mut places = Vec::new();
    for outbox in outboxes {
        if outbox.is_local_queue() && may_have_copies(outbox, &untyped).await {
            places.push(format!(
                "any events with this id to which a mapping gave no aggregate type; if they are this aggregate's, \
                 repeat this with --outbox {} --aggregate-type {}",
                quoted(&outbox.name),
                quoted(ANY_AGGREGATE)
            ));
        }
    }
    places
}

/// Whether the outbox has copies, or cannot be read.
async fn may_have_copies(outbox: &Outbox, filter: &Filter) -> bool {
    !count_copies(outbox, filter).await.is_ok_and(|copies| copies.total() == 0)
}

async fn count_copies(outbox: &Outbox, filter: &Filter) -> Result<Copies, CommandError> {
    Ok(Box::pin(for_admin::admin_for_operator(outbox).count_copies(filter.clone())).await?)
}

/// The result of all passes.
struct Erasure {
    totals: Totals,
    /// Each outbox's total over all passes, or its error in the last pass.
    results: Results<Copies>,
    /// Whether even the last pass found events.
    is_unfinished: bool,
}

/// Makes passes over the outboxes until one finds nothing more. A dry run only counts, so it makes one pass.
async fn erase_in_passes(outboxes: &Discovered, change: &Change, include_undelivered: bool) -> Erasure {
    let mut totals = Totals::default();
    let mut passes = 0;

    loop {
        let affected_before = totals.affected();
        let results = totals.erase_once_more(outboxes, change, include_undelivered).await;
        passes += 1;

        let needs_another_pass = totals.affected() > affected_before && !change.dry_run;
        if !needs_another_pass || passes == MAX_PASSES {
            return Erasure { totals, results, is_unfinished: needs_another_pass };
        }
    }
}

/// The copies that the passes so far have erased.
#[derive(Default)]
struct Totals {
    by_outbox: BTreeMap<String, Copies>,
}

impl Totals {
    /// Makes one pass, and returns each outbox's new total or its error. What was erased before an error counts too.
    async fn erase_once_more(
        &mut self,
        outboxes: &Discovered,
        change: &Change,
        include_undelivered: bool,
    ) -> Results<Copies> {
        let totals_of_failed = Mutex::new(Vec::new());
        let results = run_on_each(outboxes, async |outbox| {
            let Change { filter, dry_run, reason, actor, .. } = change.clone();
            let mut admin = for_admin::admin_for_operator(outbox);
            if dry_run {
                return Ok(admin.count_copies(filter).await?);
            }

            // `erase` adds the copies that it deletes to the total that it is given.
            let mut total = self.by_outbox.get(&outbox.name).cloned().unwrap_or_default();
            if let Err(error) = admin.erase(filter, reason, actor, include_undelivered, &mut total).await {
                totals_of_failed.lock().push((outbox.name.clone(), total));
                return Err(error.into());
            }
            Ok(total)
        })
        .await;

        self.by_outbox.extend(totals_of_failed.into_inner());
        for item in &results.items {
            if let Ok(total) = item.outcome() {
                self.by_outbox.insert(item.outbox.clone(), total.clone());
            }
        }
        results
    }

    fn affected(&self) -> u64 {
        self.by_outbox.values().map(Copies::total).sum()
    }
}

/// Describes the relays that may still have erased events in memory, and how to make them drop those.
fn unaware_relays(totals: &Totals) -> Vec<String> {
    let mut places = Vec::new();
    for (outbox, copies) in &totals.by_outbox {
        for relay in &copies.unaware_relays {
            places.push(program::add_flags_for_outbox(&describe_unaware_relay(relay), outbox));
        }
    }
    places
}

/// Describes the tables from which capture copies events.
fn captured_tables(settings: &Settings) -> Vec<String> {
    let Some(capture) = &settings.capture else { return Vec::new() };

    capture
        .tables
        .iter()
        .map(|table| format!("the rows of the captured table {}; delete them yourself", table.name))
        .collect()
}

/// Describes the copies that a selection by event ID misses.
fn copies_with_other_ids(filter: &Filter) -> Option<String> {
    if filter.event_ids.is_empty() {
        return None;
    }
    Some("copies that --new-id or a mapping gave another id; erase their aggregate".to_owned())
}

/// Describes the configured outboxes and recorded consumers that are not among the `selected` ones.
fn unselected_outboxes(settings: &Settings, recorded_consumers: &[Outbox], selected: &Discovered) -> Vec<String> {
    let mut places = Vec::new();
    for other in settings.outboxes.iter().chain(recorded_consumers) {
        // With `[outboxes]`, the one configured entry is no real outbox. It only holds the settings of the tenants.
        let is_tenant_template = other.is_tenant();
        let is_selected = selected.outboxes.iter().any(|outbox| outbox.name == other.name);

        if !is_tenant_template && !is_selected {
            places.push(format!("another {}; repeat this with --outbox {}", other.noun(), quoted(&other.name)));
        }
    }
    places
}

#[derive(Serialize)]
struct Report {
    affected: u64,
    #[serde(flatten)]
    results: Results<Copies>,
    /// The places where copies may remain.
    not_reached: Vec<String>,
    /// Unlike `results`, this includes what a failing outbox erased before its error.
    #[serde(skip)]
    totals: Totals,
    /// The last pass still found events.
    #[serde(skip)]
    is_unfinished: bool,
    /// The consumers outside the configuration that may still have copies.
    #[serde(skip)]
    consumers_left: Vec<String>,
}

impl Report {
    fn text(&self, dry_run: bool) -> String {
        let verb = if dry_run { "would be erased" } else { "erased" };
        let mut lines: Vec<String> = self.results.items.iter().map(|item| outbox_line(item, verb)).collect();

        let unpublished = self.unpublished_lines();
        if !unpublished.is_empty() {
            lines.extend(unpublished);
            lines.push(format!("note: {UNPUBLISHED_NOTE}"));
        }

        lines.extend(self.not_reached.iter().map(|place| format!("not reached: {place}")));
        lines.iter().map(|line| one_line(line) + "\n").collect()
    }

    /// Counts by type the erased events that had not been published: the scheduled, undelivered and dead ones.
    fn unpublished_lines(&self) -> Vec<String> {
        let mut lines = Vec::new();
        for (outbox, copies) in &self.totals.by_outbox {
            for (event_type, events) in &copies.unpublished_types {
                lines.push(format!("not delivered: {events} {event_type} in {outbox}"));
            }
        }
        lines
    }

    fn ensure_success(&self) -> Result<(), CommandError> {
        self.results.ensure_success()?;

        if self.is_unfinished {
            let text = "such events are still arriving; stop producing them, and repeat";
            return Err(CommandError::Failed(text.to_owned()));
        }

        if self.results.successes().any(|copies| copies.kept > 0) {
            let text = format!("events have arrived meanwhile that are not delivered yet; {WAIT_OR_INCLUDE}");
            return Err(CommandError::Failed(text));
        }

        if !self.consumers_left.is_empty() {
            let flags: Vec<String> =
                self.consumers_left.iter().map(|name| format!("--outbox {}", quoted(name))).collect();
            return Err(CommandError::Failed(one_line(&format!(
                "consumers that are not in the configuration have copies, or cannot be read; repeat this with {}",
                flags.join(", and with ")
            ))));
        }
        Ok(())
    }
}

fn outbox_line(item: &OutboxResult<Copies>, verb: &str) -> String {
    let outbox = &item.outbox;
    match item.outcome() {
        Ok(copies) => {
            let Copies { scheduled, undelivered, dead, published, .. } = copies;
            format!(
                "{outbox}: {} {verb} ({scheduled} scheduled, {undelivered} undelivered, {dead} dead, {published} \
                 published)",
                copies.total()
            )
        }
        Err(error) => format!("{outbox}: error: {error}"),
    }
}
