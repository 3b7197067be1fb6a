//! `inbox verify`: lists the published events that a consumer has never received.

mod comparison;
mod consumer;
mod report;
mod resend;
mod tally;

use std::path::PathBuf;
use std::time::Duration;

use clap::Args;

use self::comparison::Comparison;
use self::report::Report;
use crate::admin::Filter;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::bulk::filter::FilterArgs;
use crate::cli::each::{Item, for_all};
use crate::cli::print::output::{Output, print};
use crate::cli::selection::{Discovered, Selection};
use crate::cli::settings::{Outbox, Settings, parse_duration};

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
    let usage = |text: &str| Err(CommandError::Usage(text.to_owned()));
    let filter = Filter::from(args.filter);
    filter.validate()?;
    if filter.since.is_none() && !filter.all {
        return usage("--since: is missing; give the start of the period, such as 2h");
    }
    let consumers: Vec<&Outbox> = selection.configured().iter().filter(|outbox| outbox.is_local_queue()).collect();
    let [consumer] = consumers[..] else { return usage("--outbox must name a consumer") };
    let other =
        args.producer.map(|file| selection.settings.load_other(file)).transpose().map_err(CommandError::Config)?;
    let settings = other.as_ref().unwrap_or(selection.settings);
    if settings.served[0].is_local_queue() {
        return usage("--producer must name the file of the service that publishes; this one only has consumers");
    }
    let all = Selection::all(settings);
    let producers = match all.has_tenants() {
        true => all.discover().await,
        false => Discovered { outboxes: vec![all.one()?.clone()], ..Discovered::default() },
    };
    let compare = async |producer: &Outbox| {
        let flags = flags(settings, producer);
        Comparison { producer, consumer, filter: &filter, grace: args.grace, limit: args.limit as usize, flags }
            .run()
            .await
    };
    let results = for_all(&producers, compare, |_| Ok(())).await?;
    let text = |Item { outbox, result, error }: &Item<Report>| match result {
        Some(report) => report.text(outbox),
        None => one_line(&format!("{outbox}: error: {}", error.as_deref().unwrap_or_default())) + "\n",
    };
    print(output, &results.items.iter().map(text).collect::<String>(), &results)?;
    results.verdict()?;
    verdict(&results.items.into_iter().filter_map(|item| item.result).collect::<Vec<_>>())
}

fn flags(settings: &Settings, producer: &Outbox) -> Vec<(&'static str, String)> {
    let mut flags = settings.flags.clone();
    if producer.is_tenant() {
        flags.push(("outbox", producer.name.clone()));
    }
    flags
}

fn verdict(reports: &[Report]) -> Result<(), CommandError> {
    let missing: u64 = reports.iter().map(|report| report.missing).sum();
    Err(CommandError::Failed(if missing > 0 {
        format!("missing events: {missing}")
    } else if reports.iter().any(|report| !report.incomplete.is_empty()) {
        "the comparison is incomplete".to_owned()
    } else if reports.iter().all(|report| report.arrived == 0) {
        "no event could be compared; check the period and the filters".to_owned()
    } else {
        return Ok(());
    }))
}
