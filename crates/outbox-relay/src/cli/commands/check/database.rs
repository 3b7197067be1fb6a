//! The database checks of `check --connect`, for each selected outbox.
//!
//! The outboxes are either those of one service, which share a database, or tenants, which can be in several.

use std::collections::HashSet;

use outbox_pg::Role;
use outbox_pg::outboxes::Database;
use outbox_pg::queues::{Contents, Queue, RecordedQueue};
use parking_lot::Mutex;

use super::peers;
use crate::admin::AdminService;
use crate::admin::check::{Connections, Finding, Grade, shorten};
use crate::admin::escape::one_line;
use crate::admin::failure::CommandError;
use crate::cli::each::{OutboxResult, Results, run_on_each};
use crate::cli::selection::Selection;
use crate::cli::settings::{Outbox, OutboxKind, Settings, for_admin};
use crate::cli::source;

pub(super) async fn check(selection: &Selection<'_>) -> Result<Vec<Finding>, CommandError> {
    if selection.is_all_tenants() {
        return check_tenants(selection).await;
    }

    let outboxes = selection.known();
    let first = &outboxes[0];
    let mut findings = Box::pin(check_outbox(selection.settings, first, Connections::All)).await?;

    // The others are in the same database, so they would only repeat a connection error.
    if !is_reachable(&findings) {
        return Ok(findings);
    }

    for outbox in &outboxes[1..] {
        let mut own = Box::pin(check_outbox(selection.settings, outbox, Connections::Main)).await?;
        // A login without privileges on this schema gets many findings. Keep the first few, and add a hint.
        shorten(&mut own, &privileges_hint(outbox, first));
        findings.extend(own.into_iter().map(|finding| about(outbox.noun(), &outbox.name, finding)));
    }
    Ok(findings)
}

/// Says how the relay's login gets its privileges on a queue or a further consumer.
fn privileges_hint(outbox: &Outbox, first: &Outbox) -> String {
    let mut hint = format!("after adding a {}, apply the output of `outbox-relay migrate roles`", outbox.noun());
    if outbox.consumer().is_some() && first.consumer().is_some() {
        hint += &format!(", and grant this login {}", Role::Relay.hint(outbox.schema()));
    }
    hint
}

async fn check_tenants(selection: &Selection<'_>) -> Result<Vec<Finding>, CommandError> {
    let discovered = selection.discover().await;
    let seen_databases = Mutex::new(HashSet::new());
    let Results { items, discovery_errors, .. } = run_on_each(&discovered, async |outbox| {
        let database = Database::key(outbox.pg()?);
        let is_first_in_database = seen_databases.lock().insert(database);
        let connections = if is_first_in_database { Connections::All } else { Connections::Main };
        Box::pin(check_outbox(selection.settings, outbox, connections)).await
    })
    .await;

    let mut findings = Vec::new();
    for error in discovery_errors {
        findings.push(Finding::new("discovery", Grade::Error, one_line(&error)));
    }
    findings.push(match items.len() {
        0 => Finding::new("discovery", Grade::Warning, "no outboxes were found".to_owned()),
        count => Finding::new("discovery", Grade::Ok, format!("outboxes found: {count}")),
    });

    findings.extend(items.into_iter().flat_map(tenant_findings));
    Ok(findings)
}

fn tenant_findings(item: OutboxResult<Vec<Finding>>) -> Vec<Finding> {
    let mut findings = item.result.unwrap_or_default();
    let hint = "add --outbox NAME to list them; `outbox-relay migrate roles --all-outboxes` prints the grants";
    shorten(&mut findings, hint);

    if let Some(error) = item.error {
        findings.push(Finding::new("database", Grade::Error, error));
    }
    findings.into_iter().map(|finding| about("outbox", &item.outbox, finding)).collect()
}

/// Testing that `NOTIFY` reaches the relay takes several connections, so `Connections::All` is used once per database.
async fn check_outbox(
    settings: &Settings,
    outbox: &Outbox,
    connections: Connections,
) -> Result<Vec<Finding>, CommandError> {
    let mut admin = for_admin::admin_with_relay_login(outbox);
    let requirements = for_admin::requirements(settings, outbox);
    let mut findings = admin.setup().check(&requirements, connections).await;
    if !is_reachable(&findings) {
        return Ok(findings);
    }

    match &outbox.kind {
        OutboxKind::Main => {
            findings.extend(for_admin::capture_service(settings, outbox)?.check().await);
            findings.extend(former_queues(&mut admin, outbox).await);
        }
        OutboxKind::Consumer(consumer) => {
            findings.extend(former_queues(&mut admin, outbox).await);
            findings.extend(source::check_database(consumer, &outbox.routes, outbox.pg()?).await?);
        }
        OutboxKind::Queue(queue) if findings.iter().all(|finding| finding.severity != Grade::Error) => {
            findings.extend(missing_setup(&mut admin, queue).await);
        }
        _ => {}
    }

    findings.extend(Box::pin(peers::check(&mut admin, outbox)).await);
    Ok(findings)
}

/// Whether the check could connect, which it reports as a successful finding about the database.
fn is_reachable(findings: &[Finding]) -> bool {
    findings.iter().any(|finding| finding.about == "database" && finding.severity == Grade::Ok)
}

async fn missing_setup(admin: &mut AdminService, queue: &Queue) -> Option<Finding> {
    match admin.queues().has_been_set_up(queue).await {
        Ok(true) => None,
        Ok(false) => {
            Some(Finding::new("database", Grade::Error, "is not set up; run `outbox-relay migrate up`".to_owned()))
        }
        Err(error) => Some(error.into()),
    }
}

/// Warns about each queue that relays have used but the configuration lacks, unless it is empty.
async fn former_queues(admin: &mut AdminService, outbox: &Outbox) -> Vec<Finding> {
    // The outbox's own checks report a failure to read it.
    let recorded = admin.queues().list_recorded().await.unwrap_or_default();
    let former = recorded.iter().filter(|recorded| !outbox.queues.contains(&recorded.queue));

    let mut findings = Vec::new();
    for RecordedQueue { queue, .. } in former {
        let text = match admin.queues().read_contents(queue).await {
            Ok(contents) if contents == Contents::default() => continue,
            Ok(Contents { events, dead_letters, .. }) => format!(
                "is not in this configuration, but is not empty (pending: {events}, dead letters: {dead_letters}); a \
                 destination of that name stays queued until it is, and a renamed one holds its route"
            ),
            Err(error) => error.message,
        };
        findings.push(about("queue", queue.name(), Finding::new("database", Grade::Warning, text)));
    }
    findings
}

/// Attributes a finding to an outbox, whose name then starts its text.
fn about(noun: &str, name: &str, finding: Finding) -> Finding {
    Finding { text: one_line(&format!("{noun} `{name}`: {}", finding.text)), outbox: Some(name.to_owned()), ..finding }
}
