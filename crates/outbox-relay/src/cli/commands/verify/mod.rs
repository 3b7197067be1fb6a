//! `inbox verify`: lists the published events that a consumer has never received.
//!
//! The *producer* is the service that publishes the events. Its *history* table keeps what it has published, and the
//! consumer's *inbox* table keeps the IDs that it has received. A `Comparison` looks the history of one outbox up in
//! the inbox. A producer with `[outboxes]` has an outbox per *tenant*, and each gets its own comparison.
//!
//! The inbox may also hold events from other producers. The command therefore counts all events that the consumer
//! received in the period, and reports how many of them no comparison has covered.

mod comparison;
mod consumer;
mod doubt;
mod producer;
mod received;
mod report;
mod resend;
mod resend_notes;
mod subscriptions;
mod tally;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use outbox_core::Filter as TypePatterns;
use serde::Serialize;

use self::comparison::Comparison;
use self::received::Received;
use self::report::Report;
use crate::admin::Filter;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::bulk::filter::FilterArgs;
use crate::cli::each::{Results, run_on_each};
use crate::cli::print::output::{Output, print};
use crate::cli::selection::{Discovered, Selection};
use crate::cli::settings::{Outbox, Settings, parse_duration};
use crate::command_line::Flag;

#[derive(Debug, Args)]
pub(crate) struct VerifyArgs {
    #[command(flatten)]
    filter: FilterArgs,
    /// Configuration file of the service that publishes the events; variables and --set do not apply to it [default:
    /// this configuration]
    #[arg(long, value_name = "FILE")]
    producer: Option<PathBuf>,
    /// Leave out events that were published this recently and have not arrived
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_duration)]
    grace: Duration,
    /// List at most this many events, 1 to 100,000; all are counted
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u32).range(1..=100_000), value_name = "N")]
    limit: u32,
}

pub(crate) async fn run(selection: &Selection<'_>, args: VerifyArgs, output: Output) -> Result<(), CommandError> {
    let requested = Filter::from(args.filter);
    requested.validate()?;
    // Without a start, the whole history would be compared. That must be asked for, with `--all`.
    if requested.since.is_none() && !requested.all {
        return Err(usage("--since: is missing; give the start of the period, such as 2h"));
    }

    // The database compares types exactly, so patterns such as `order.*` are matched here, after the rows are read.
    let type_patterns = parse_type_patterns(&requested)?;
    let sql_filter = without_patterns(&requested);

    let consumer = selected_consumer(selection)?;

    let other_settings = match args.producer {
        Some(file) => Some(selection.settings.load_other(file).map_err(CommandError::Config)?),
        None => None,
    };
    let producer_settings = other_settings.as_ref().unwrap_or(selection.settings);
    let producers = find_producers(producer_settings).await?;

    // Each comparison counts its own events within `received.period`. The rest of `received.events` was not compared.
    let received = Received::read_or_nothing(consumer, &sql_filter, args.grace).await;

    let results = run_on_each(&producers, async |producer| {
        let comparison = Comparison {
            producer,
            consumer,
            sql_filter: &sql_filter,
            type_patterns: &type_patterns,
            receiving_period: &received.period,
            grace: args.grace,
            limit: args.limit as usize,
            producer_flags: selecting_flags(producer_settings, producer),
        };
        comparison.run().await
    })
    .await;

    let verification = Verification::new(results, received.events);
    print(output, &verification.text(), &verification)?;
    verification.ensure_success()
}

/// Parses `--aggregate-type` and `--event-type` as patterns, with the syntax of a route's `match`.
fn parse_type_patterns(filter: &Filter) -> Result<TypePatterns, CommandError> {
    TypePatterns::default()
        .aggregate_types(filter.aggregate_types())
        .map_err(|error| CommandError::Usage(format!("--aggregate-type: {error}")))?
        .event_types(filter.event_types())
        .map_err(|error| CommandError::Usage(format!("--event-type: {error}")))
}

/// Keeps only the conditions that the database can apply, which compares names exactly.
fn without_patterns(filter: &Filter) -> Filter {
    filter.clone().with_types(exact_names(filter.aggregate_types()), exact_names(filter.event_types()))
}

/// Returns the names, unless any of them is a pattern. It then returns an empty list, which in a filter matches all.
fn exact_names(names: Vec<&str>) -> Vec<String> {
    if names.iter().any(|name| name.contains('*')) {
        return Vec::new();
    }
    names.into_iter().map(str::to_owned).collect()
}

/// Returns the only consumer among the selected outboxes.
fn selected_consumer<'a>(selection: &'a Selection<'_>) -> Result<&'a Outbox, CommandError> {
    // A consumer's outbox is called its local queue. `--outbox` can also select one that this configuration lacks.
    let consumers: Vec<&Outbox> = selection.known().iter().filter(|outbox| outbox.is_local_queue()).collect();
    match consumers[..] {
        [consumer] => Ok(consumer),
        _ => Err(usage("--outbox must name a consumer")),
    }
}

/// Returns the outboxes whose history is compared: a service's tenants, or its own outbox.
async fn find_producers(settings: &Settings) -> Result<Discovered, CommandError> {
    // The service's own outbox is listed before those of consumers.
    let has_only_consumers = settings.first_outbox().is_local_queue();
    if has_only_consumers {
        return Err(usage("--producer must name the file of the service that publishes; this one only has consumers"));
    }

    let all = Selection::all(settings);
    if all.is_all_tenants() {
        return Ok(all.discover().await);
    }
    Ok(Discovered::single(all.require_one()?))
}

/// Returns the flags with which a command selects this producer.
fn selecting_flags(settings: &Settings, producer: &Outbox) -> Vec<Flag> {
    let mut flags = settings.config_flags.clone();
    if producer.is_tenant() {
        flags.push(Flag::new("outbox", &producer.name));
    }
    flags
}

fn usage(text: &str) -> CommandError {
    CommandError::Usage(text.to_owned())
}

/// The results of all comparisons.
#[derive(Serialize)]
struct Verification {
    #[serde(flatten)]
    results: Results<Report>,
    /// The events that the consumer received in the period, and that no comparison covers.
    not_compared: u64,
}

impl Verification {
    /// `received` is the number of events that the consumer received in the period, from any producer.
    fn new(mut results: Results<Report>, received: u64) -> Self {
        let compared: u64 = results.successes().map(|report| report.received_in_period).sum();
        let not_compared = received.saturating_sub(compared);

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

    fn text(&self) -> String {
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
    fn ensure_success(&self) -> Result<(), CommandError> {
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
