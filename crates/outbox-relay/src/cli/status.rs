//! The `status` command.

use outbox_core::{BreakerState, Condition, rfc3339_micros};
use serde::Serialize;

use super::output::{Output, print_report};
use crate::admin::AdminService;
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::admin::response::{Count, Owner, Status};
use crate::cli::settings::{Settings, for_admin};
use crate::problems::{Code, Problem, Severity, rules};
use crate::publishers::fan_out::DESCRIPTION_PREFIX;

#[derive(Serialize)]
struct Report {
    #[serde(flatten)]
    status: Status,
    /// Why the state of a configured capture could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    capture_error: Option<String>,
    /// Each route that fans out, with its destinations.
    #[serde(skip)]
    fan_outs: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    queues: Vec<QueueReport>,
}

/// The queue of a destination.
#[derive(Serialize)]
struct QueueReport {
    outbox: String,
    #[serde(flatten)]
    report: Option<Report>,
    /// Why the queue could not be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl QueueReport {
    fn text(&self) -> String {
        let name = &self.outbox;
        let error = self.error.as_ref().map(|error| format!("{:<16}{}\n", "error", one_line(error)));
        let details = self.report.as_ref().map(|report| text(report, false)).or(error).unwrap_or_default();
        format!("\n{:<16}{name}; commands act on it with --outbox {name}\n{details}", "queue")
    }

    fn problems(&self) -> impl Iterator<Item = Problem> {
        let own = self.report.iter().flat_map(|report| report.status.problems.iter().cloned());
        own.chain(self.error.iter().map(|error| Problem::new(Code::DatabaseError, error))).map(|mut problem| {
            problem.scope.outbox = Some(self.outbox.clone());
            problem
        })
    }
}

/// Prints the status, and returns the code of its most urgent problem.
pub(super) async fn run(
    mut admin: AdminService,
    settings: &Settings,
    output: Output,
) -> Result<Option<Code>, CommandError> {
    // Fail after one connection timeout, not two, if the database is unreachable.
    admin.connect().await?;
    let capture = for_admin::capture_service(settings)?.status_if_used().await;
    let capture_error = capture.as_ref().err().map(ToString::to_string);
    let (mut status, routes) = Box::pin(admin.overview_with(Some(capture))).await?;
    if let Some(refusal) = Box::pin(source_refusal(settings)).await {
        // These are the schema's owners, which the problem does not concern.
        status.sources.clear();
        status.problems.insert(0, Problem::new(Code::IntakeFailing, refusal));
    }
    let mut fan_outs = Vec::new();
    for route in &routes.items {
        let lists = route.destinations.iter().filter_map(|description| description.strip_prefix(DESCRIPTION_PREFIX));
        fan_outs.extend(lists.map(|destinations| format!("{}: {destinations}", route.name)));
    }
    let queues = Box::pin(queues(&mut admin, settings)).await?;
    let mut report = Report { status, capture_error, fan_outs, queues };
    let text = text(&report, admin.takes_turns()) + &report.queues.iter().map(QueueReport::text).collect::<String>();
    // A monitor that reads only this list must see the queues' problems too.
    report.status.problems.extend(report.queues.iter().flat_map(QueueReport::problems));
    rules::sort(&mut report.status.problems);
    print_report(output, &text, &report)?;
    Ok(report.status.problems.first().map(|problem| problem.code))
}

/// Returns why the configured source is refused its schema. Its relay has no lease with which to report that.
/// A failure to find out must not hide the rest of the status; `check --connect` reports it.
async fn source_refusal(settings: &Settings) -> Option<String> {
    let database = settings.database.pg.as_ref()?;
    let source = super::source::build(settings.source.as_ref()?, &settings.routes, database).ok()?;
    source.refusal().await.ok().flatten()
}

/// Reads the queues that are in use, and any other that is not empty.
async fn queues(admin: &mut AdminService, settings: &Settings) -> Result<Vec<QueueReport>, CommandError> {
    let mut reports = Vec::new();
    let recorded = admin.queues().await?;
    for queue in super::queues::all(admin, settings).await? {
        let is_active = recorded.iter().any(|recorded| recorded.queue == queue && recorded.is_active);
        let outbox = queue.name().to_owned();
        let mut status = match for_admin::queue_service(settings, &queue).status().await {
            Ok(status) => status,
            Err(error) => {
                reports.push(QueueReport { outbox, report: None, error: Some(error.message) });
                continue;
            }
        };
        if !is_active && !settings.queues.contains(&queue) {
            if status.pending.rows == 0 && status.dead_letters.rows == 0 {
                continue;
            }
            // It needs no relay. The outbox's relays report what is left in it.
            status.problems.retain(|problem| problem.code != Code::NoRelay);
        }
        let report = Report { status, capture_error: None, fan_outs: Vec::new(), queues: Vec::new() };
        reports.push(QueueReport { outbox, report: Some(report), error: None });
    }
    Ok(reports)
}

/// With `--exit-code`, turns the most urgent problem into the exit code of a Nagios plugin.
pub(super) fn verdict(worst: Result<Option<Code>, CommandError>, sets_exit_code: bool) -> Result<(), CommandError> {
    let unhealthy = |exit_code, code: Code| {
        Err(CommandError::Unhealthy(exit_code, format!("the most urgent problem is {}", code.as_str())))
    };
    match worst {
        worst if !sets_exit_code => worst.map(drop),
        Ok(Some(code)) if code.severity() == Severity::Warning => unhealthy(1, code),
        Ok(Some(code)) if code.severity() == Severity::Error => unhealthy(2, code),
        Err(CommandError::Failed(text)) => Err(CommandError::Unhealthy(3, text)),
        worst => worst.map(drop),
    }
}

fn text(report: &Report, takes_turns: bool) -> String {
    let status = &report.status;
    let mut text = String::new();
    let mut line = |name: &str, value: String| text += &format!("{name:<16}{}\n", one_line(&value));
    let oldest = status.oldest_pending_age_seconds.map(|age| format!(", oldest {age:.1} s")).unwrap_or_default();
    line("schema", status.schema.clone());
    line("pending", format!("{}{oldest}", count(&status.pending)));
    line("scheduled", count(&status.scheduled));
    line("retrying", count(&status.retrying));
    line("blocked", count(&status.blocked));
    line("dead letters", count(&status.dead_letters));
    if status.unrouted.rows > 0 {
        line("unrouted", format!("{}; see `outbox-relay routes list`", count(&status.unrouted)));
    }
    if !status.paused_routes.is_empty() {
        line("paused routes", status.paused_routes.join(", "));
    }
    for destinations in &report.fan_outs {
        line("fan-out", destinations.clone());
    }
    let cause_of = |codes: &[Code]| Some(&status.problems.iter().find(|problem| codes.contains(&problem.code))?.cause);
    for source in &status.sources {
        let state = if status.is_receiving(source) { "receiving" } else { "not receiving" };
        line("source", format!("{source}: {state}"));
    }
    if let Some(capture) = &status.capture {
        let running = || format!("running, {} bytes behind", capture.lag_bytes.unwrap_or_default());
        let cause = cause_of(&[Code::CaptureHalted, Code::CaptureStopped]);
        line("capture", cause.map_or_else(running, |cause| format!("not working: {cause}")));
        if let Some(cause) = cause_of(&[Code::CleanupFailing]) {
            line("clean-up", cause.clone());
        }
    }
    if let Some(error) = &report.capture_error {
        line("capture", format!("unknown: {error}"));
    }
    if let Some(config) = &status.config_in_force {
        line("config", format!("{} is active", short(config)));
    }
    let is_asleep = takes_turns && status.owners.iter().all(|owner| owner.relay_id.is_none());
    if is_asleep {
        line("routes", "asleep; a relay takes this outbox when it has work".to_owned());
    } else if status.owners.is_empty() {
        line("routes", "none has run yet".to_owned());
    }
    for owner in status.owners.iter().filter(|_| !is_asleep) {
        line("route", ownership(owner));
        for (name, value) in details(owner) {
            line(&format!("  {name}"), value);
        }
    }
    for problem in &status.problems {
        line(problem.code.severity().as_str(), problem.to_string());
        if let Some(since) = problem.since {
            line("  since", rfc3339_micros(since));
        }
        line("  remedy", problem.code.remedy().to_owned());
    }
    text
}

fn count(count: &Count) -> String {
    if count.exact { count.rows.to_string() } else { format!("about {} or more", count.rows) }
}

fn ownership(owner: &Owner) -> String {
    let Owner { route, buckets, .. } = owner;
    let Some(relay_id) = &owner.relay_id else { return format!("{route}: {buckets} buckets without an owner") };
    let relay = owner.relay.as_deref().unwrap_or("unknown relay");
    let lease = match owner.lease_left_seconds {
        Some(left) if left > 0.0 => format!("lease expires in {left:.1} s"),
        Some(_) => "lease expired".to_owned(),
        None => "no lease record".to_owned(),
    };
    format!("{route}: {buckets} buckets owned by {relay} ({relay_id}), {lease}")
}

/// Labelled details of a relay, delivery problems first.
fn details(owner: &Owner) -> Vec<(&'static str, String)> {
    let (Some(version), Some(config)) = (&owner.version, &owner.config) else { return Vec::new() };
    let mut details = Vec::new();
    let condition = owner.condition.clone().unwrap_or_default();
    if owner.standby {
        let difference = condition.difference.map(|text| format!(": {text}")).unwrap_or_default();
        details.push(("standby", format!("until relays with other routes have stopped{difference}")));
    } else if owner.condition.is_some() {
        details.extend(condition.database_error.as_ref().map(|error| ("database", error.clone())));
        details.push(("destination", destination(&condition)));
        let (count, first) = (condition.paused_topics, condition.paused_topic);
        details.extend(first.map(|first| ("topics", format!("{count} paused, including {first}"))));
        let wakeup = match condition.listener_up {
            Some(true) => "by the doorbell",
            Some(false) => "by polling: no session listens to the doorbell",
            None => "by polling",
        };
        details.push(("wakeup", wakeup.to_owned()));
    }
    let reported =
        owner.told_seconds.map_or_else(|| "no health report".to_owned(), |ago| format!("reported {ago:.1} s ago"));
    details.push(("relay", format!("version {version}, config {}, {reported}", short(config))));
    details
}

/// Abbreviates the hash of a route configuration for display.
fn short(config: &str) -> &str {
    config.get(..8).unwrap_or(config)
}

fn destination(condition: &Condition) -> String {
    let span = span(condition.destination_seconds);
    match (condition.breaker, &condition.destination_error) {
        (Some(breaker), Some(error)) => format!("failing for {span}, breaker {}: {error}", breaker.as_str()),
        (Some(BreakerState::Closed), None) => format!("no error for {span}"),
        (Some(breaker), None) => format!("is being checked, breaker {}", breaker.as_str()),
        (None, _) => "not reported yet".to_owned(),
    }
}

fn span(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7_200 => format!("{} min", seconds / 60),
        7_200..172_800 => format!("{} h", seconds / 3_600),
        _ => format!("{} days", seconds / 86_400),
    }
}
