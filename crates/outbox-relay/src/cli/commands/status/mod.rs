//! The `status` command, which shows the backlog, the relays and the problems of the selected outboxes.
//!
//! It has two layouts, which both start with a headline that names the most urgent problem:
//!
//! - Usually it prints a section per outbox: first the application's own, then each destination's queue and each
//!   consumer's outbox.
//! - For tenants, it prints a table with a line for each.
//!
//! A Rust consumer that the login cannot read does not affect the exit code. To include it, apply
//! `migrate roles --outbox NAME` and grant `consumer_NAME_operator`.

mod details;
mod headline;
mod report;
mod sections;
mod table;

use serde_json::json;

use self::report::{Report, scoped_problems};
use self::sections::Sections;
use crate::admin::failure::CommandError;
use crate::cli::each::{Results, run_on_each};
use crate::cli::print::output::{Output, print_report};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, Settings, for_admin};
use crate::problems::{Code, Problem, Severity, rules};

// The exit codes of a Nagios plugin.
const EXIT_WARNING: u8 = 1;
const EXIT_CRITICAL: u8 = 2;
const EXIT_UNKNOWN: u8 = 3;

/// Prints the status. With `--exit-code`, the most urgent problem sets the exit code, as for a Nagios plugin.
pub(crate) async fn run(selection: &Selection<'_>, sets_exit_code: bool, output: Output) -> Result<(), CommandError> {
    // Here and below, `Box::pin` keeps a large future off the stack.
    let printed = if selection.is_all_tenants() {
        Box::pin(print_tenants(selection, output)).await
    } else {
        Box::pin(print_sections(selection, output)).await
    };
    if !sets_exit_code {
        return printed.map(|_most_urgent| ());
    }

    match printed {
        Ok(Some(most_urgent)) => fail_by_severity(most_urgent),
        Ok(None) => Ok(()),
        Err(CommandError::Failed(text)) => Err(CommandError::Unhealthy(EXIT_UNKNOWN, text)),
        // Invalid usage or configuration has the same exit code as in every other command.
        Err(error) => Err(error),
    }
}

fn fail_by_severity(code: Code) -> Result<(), CommandError> {
    let exit_code = match code.severity() {
        Severity::Info => return Ok(()),
        Severity::Warning => EXIT_WARNING,
        Severity::Error => EXIT_CRITICAL,
    };
    Err(CommandError::Unhealthy(exit_code, format!("the most urgent problem is {}", code.as_str())))
}

/// Prints a section per outbox, and returns the code of the most urgent problem.
async fn print_sections(selection: &Selection<'_>, output: Output) -> Result<Option<Code>, CommandError> {
    let sections = Box::pin(Sections::read(selection)).await?;
    let most_urgent = sections.most_urgent();

    print_report(output, &sections.text(), &sections.into_json())?;
    Ok(most_urgent)
}

/// Prints a line per tenant, and returns the code of the most urgent problem. Fails after printing if a tenant could
/// not be discovered or read.
async fn print_tenants(selection: &Selection<'_>, output: Output) -> Result<Option<Code>, CommandError> {
    let discovered = selection.discover().await;
    let mut results = run_on_each(&discovered, async |outbox| read_tenant(selection.settings, outbox).await).await;
    table::sort_worst_first(&mut results.items);

    let problems = all_problems(&results);
    let text = headline::text(&problems, &[]) + &table::text(&results.items, &problems);
    let results = with_errors_as_problems(results);
    print_report(output, &text, &json!(results))?;

    results.ensure_success()?;
    Ok(problems.first().map(|problem| problem.code))
}

/// The problems of discovery and of every tenant, most urgent first.
fn all_problems(results: &Results<Report>) -> Vec<Problem> {
    let mut problems = results.problems.clone();
    problems.extend(results.items.iter().flat_map(scoped_problems));
    rules::sort(&mut problems);
    problems
}

/// Prepares the JSON output, in which each tenant lists its own problems. A tenant that cannot be read has no such
/// list, so its error joins the problems of discovery at the top level.
fn with_errors_as_problems(mut results: Results<Report>) -> Results<Report> {
    let unreadable = results.items.iter().filter(|item| item.outcome().is_err());
    results.problems.extend(unreadable.flat_map(scoped_problems));
    results
}

async fn read_tenant(settings: &Settings, outbox: &Outbox) -> Result<Report, CommandError> {
    let mut admin = for_admin::admin_with_relay_login(outbox);
    if !admin.setup().read_migrations().await?.is_current() {
        let problem = "the schema is missing or not migrated; run `outbox-relay migrate up`";
        return Err(CommandError::Failed(problem.to_owned()));
    }

    Box::pin(report::read(admin, settings, outbox)).await
}
