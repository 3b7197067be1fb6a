//! `inbox verify`: lists the published events that a consumer has never received.
//!
//! A `Comparison` looks the history of one of the producer's outboxes up in the consumer's inbox. With `[outboxes]`,
//! each tenant gets its own comparison.
//!
//! The inbox may also hold events from other producers. The command therefore counts all events that the consumer
//! received in the period, and reports how many of them no comparison has covered.
//!
//! With `--output json`, that number is `not_compared`. These fields of each outbox say what its result leaves out, or
//! whom it affects:
//!
//! - `never_received`: the types that never arrived, each with `aggregate_type`, `event_type` and the count `events`.
//! - `unpublished`: the number of events that are pending or dead at the producer, or in its queues to brokers.
//! - `destinations`: where `command` sends the missing events.

mod comparison;
mod consumer;
mod doubt;
mod filters;
mod producer;
mod received;
mod report;
mod resend;
mod resend_notes;
mod subscriptions;
mod tally;
mod verification;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use self::comparison::Comparison;
use self::filters::EventFilter;
use self::received::Received;
use self::verification::Verification;
use crate::admin::Filter;
use crate::admin::failure::CommandError;
use crate::cli::bulk::filter::FilterArgs;
use crate::cli::discover::{self, Discovered};
use crate::cli::each::run_on_each;
use crate::cli::print::output::{Output, print};
use crate::cli::selection::Selection;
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
    let filter = Filter::from(args.filter);
    filter.validate()?;
    // Without a start, the whole history would be compared. That must be asked for, with `--all`.
    if filter.since.is_none() && !filter.all {
        return Err(usage("--since: is missing; give the start of the period, such as 2h"));
    }

    let filter = EventFilter::new(&filter)?;
    let consumer = selected_consumer(selection)?;

    let other_settings = match args.producer {
        Some(file) => Some(selection.settings.load_other(file).map_err(CommandError::Config)?),
        None => None,
    };
    let producer_settings = other_settings.as_ref().unwrap_or(selection.settings);
    let producers = find_producers(producer_settings).await?;

    // Count the events that the consumer has received from any producer. If that fails, it is only logged, and no event
    // is reported as not compared.
    let received = Received::count_or_warn(consumer, &filter.in_database, args.grace).await;

    let results = run_on_each(&producers, async |producer| {
        let comparison = Comparison {
            producer_config: producer,
            consumer_config: consumer,
            filter: &filter,
            receiving_period: &received.period,
            grace: args.grace,
            limit: args.limit as usize,
            producer_flags: selecting_flags(producer_settings, producer),
        };
        comparison.run().await
    })
    .await;

    let verification = Verification::new(results, received.event_count);
    print(output, &verification.text(), &verification)?;
    verification.ensure_success()
}

/// Returns the outbox that `--outbox` has selected, or else that of the configuration's only consumer. Fails unless
/// this gives exactly one consumer.
fn selected_consumer<'a>(selection: &'a Selection<'_>) -> Result<&'a Outbox, CommandError> {
    // A consumer's outbox is called its local queue.
    let consumers: Vec<&Outbox> = selection.known().iter().filter(|outbox| outbox.is_local_queue()).collect();
    match consumers[..] {
        [consumer] => Ok(consumer),
        _ => Err(usage("--outbox must name a consumer")),
    }
}

/// Returns the outboxes whose history is compared: a service's tenants, or its own outbox.
async fn find_producers(settings: &Settings) -> Result<Discovered, CommandError> {
    let Some(own_outbox) = settings.producers_outbox() else {
        return Err(usage("--producer must name the file of the service that publishes; this one only has consumers"));
    };

    if settings.has_tenants() { Ok(discover::all(settings).await) } else { Ok(Discovered::single(own_outbox)) }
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
