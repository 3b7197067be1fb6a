//! Reads the status of one outbox.

use std::sync::Arc;

use outbox_pg::unstable::Positions;
use serde::Serialize;

use crate::admin::AdminService;
use crate::admin::failure::CommandError;
use crate::admin::response::Status;
use crate::admin::routes::RouteList;
use crate::cli::each::OutboxResult;
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};
use crate::cli::source;
use crate::problems::{Code, Problem, rules};
use crate::publishers::fan_out::DESCRIPTION_PREFIX;
use crate::source::{SchemaAccess, Source, gap_problem};

/// The status of one outbox.
#[derive(Serialize)]
pub(super) struct Report {
    #[serde(flatten)]
    pub(super) status: Status,
    /// Why the state of a configured capture could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) capture_error: Option<String>,
    /// Each route that fans out, with its destinations.
    #[serde(skip)]
    pub(super) fan_outs: Vec<String>,
}

pub(super) async fn read(
    mut admin: AdminService,
    settings: &Settings,
    outbox: &Outbox,
) -> Result<Report, CommandError> {
    // Capture is read on a connection of its own. Connect first, so that an unreachable database costs one connection
    // timeout and not two.
    admin.connect().await?;

    let capture = match outbox.kind {
        OutboxKind::Main => Some(for_admin::capture_service(settings, outbox)?.status_if_used().await),
        _ => None,
    };
    let capture_error = match &capture {
        Some(Err(error)) => Some(error.to_string()),
        _ => None,
    };

    let (mut status, routes) = Box::pin(admin.read_overview_with(capture)).await?;
    add_consumer_problems(&mut status, &mut admin, outbox).await;

    Ok(Report { status, capture_error, fan_outs: fan_outs(&routes) })
}

/// Adds the problems of a consumer that its relays may not have reported.
async fn add_consumer_problems(status: &mut Status, admin: &mut AdminService, outbox: &Outbox) {
    let subject = Some(Arc::new(for_admin::subject(outbox)));

    if let Some(refusal) = Box::pin(refusal(outbox)).await {
        // Another consumer owns the schema. The subscriptions in the status are that consumer's, and the
        // problem does not concern them.
        status.subscriptions.clear();
        status.problems.insert(0, Problem { subject: subject.clone(), ..Problem::new(Code::IntakeFailing, refusal) });
    }

    let reports_intake = status.problems.iter().any(|problem| problem.code == Code::IntakeFailing);
    if !reports_intake && let Some(reason) = Box::pin(wait_for_predecessor(outbox)).await {
        status.problems.insert(0, Problem { subject: subject.clone(), ..Problem::new(Code::IntakeFailing, reason) });
    }

    let reports_gap =
        status.problems.iter().any(|problem| matches!(problem.code, Code::MessagesLost | Code::PossibleGap));
    if outbox.is_local_queue() && !reports_gap {
        if let Some(problem) = Box::pin(gap(admin, outbox)).await {
            status.problems.push(Problem { subject, ..problem });
        }
        rules::sort(&mut status.problems);
    }
}

/// Returns why a configured consumer may not use its schema, which happens if the schema belongs to another consumer.
/// The refused relay holds no lease, so it cannot report that itself.
///
/// Errors are ignored, so that they do not hide the rest of the status. `check --connect` reports them.
async fn refusal(outbox: &Outbox) -> Option<String> {
    let source = source_of(outbox)?;

    match source.check_schema_access().await {
        Ok(SchemaAccess::Refused { conflict }) => Some(conflict),
        Ok(SchemaAccess::Granted) | Err(_) => None,
    }
}

/// Returns why a configured consumer would receive nothing: it has left events behind under a former name. Errors are
/// ignored, as in [`refusal`].
async fn wait_for_predecessor(outbox: &Outbox) -> Option<String> {
    let source = source_of(outbox)?;
    source.check_predecessors().await.ok()?
}

fn source_of(outbox: &Outbox) -> Option<Source> {
    source::build(outbox.consumer()?, &outbox.routes, outbox.pg().ok()?).ok()
}

/// Returns a problem for a consumer's oldest gap. A relay reports gaps only once it has run for some seconds, so this
/// reads them from the database.
async fn gap(admin: &mut AdminService, outbox: &Outbox) -> Option<Problem> {
    let connection = admin.connect().await.ok()?;
    let gaps = Positions::new(outbox.schema().clone()).gaps(connection).await.ok()?;
    gap_problem(&gaps)
}

/// Returns a line for each route that has several destinations. A relay describes such a route as `DESCRIPTION_PREFIX`
/// followed by the destinations.
fn fan_outs(routes: &RouteList) -> Vec<String> {
    let mut fan_outs = Vec::new();
    for route in &routes.items {
        for description in &route.destinations {
            if let Some(destinations) = description.strip_prefix(DESCRIPTION_PREFIX) {
                fan_outs.push(format!("{}: {destinations}", route.name));
            }
        }
    }
    fan_outs
}

/// Returns an outbox's problems, or its error as a problem, each with the outbox's name in its scope.
pub(super) fn scoped_problems(item: &OutboxResult<Report>) -> Vec<Problem> {
    let mut problems = match item.outcome() {
        Ok(report) => report.status.problems.clone(),
        Err(error) => vec![Problem::new(Code::DatabaseError, error)],
    };

    for problem in &mut problems {
        problem.scope.outbox = Some(item.outbox.clone());
    }
    problems
}
