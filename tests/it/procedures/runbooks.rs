//! Runs every command of the runbook and procedures.

use std::collections::BTreeSet;

use super::service::{Service, login, place, run};
use crate::fixtures::pages::page;

const PAGES: [&str; 4] = ["backup.md", "database.md", "redrive.md", "runbook.md"];

/// The service has no capture, so these get no further than saying so.
const NEED_CAPTURE: [&str; 4] = [" wal accept", " wal init", " wal skip", " wal wait"];

/// Gives the commands that name an event something to find.
const BURY: &str = "INSERT INTO outbox.dead_letters
           (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, reason_kind, reason)
    VALUES (1, 'EVENT_ID', 'order', '1', 'order.placed', '1', now(), 1, 'rejected', '')";

/// Writes a blocked event of a new aggregate, and returns its ID.
const BLOCK: &str = "
    WITH written AS (
      INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
      VALUES ('order', gen_random_uuid()::text, 'order.placed', '1') RETURNING *
    ), blocked AS (
      INSERT INTO outbox.retries
      SELECT id, event_id, bucket, aggregate_type, aggregate_id, 1, 0, now() + interval '1 day', true, 'rejected', 'refused'
        FROM written
    )
    SELECT event_id FROM written";

/// Schedules an event, and returns its ID.
const SCHEDULE: &str = "
    WITH written AS (
      INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
      VALUES ('order', '1', 'order.placed', '1', now() + interval '1 day') RETURNING event_id
    )
    SELECT event_id FROM written";

/// Writes an event in the state that a command needs, and returns its ID. `None` if the dead letter will do.
fn event_for(service: &Service, command: &str) -> Option<String> {
    if !command.contains("EVENT_ID") {
        None
    } else if command.starts_with("outbox-relay blocked ") {
        Some(service.db.psql(BLOCK))
    } else if command.starts_with("outbox-relay scheduled ") {
        Some(service.db.psql(SCHEDULE))
    } else {
        None
    }
}

/// Returns the commands in code blocks and within sentences.
fn commands() -> BTreeSet<String> {
    let mut commands = BTreeSet::new();
    for name in PAGES {
        let text = page(&format!("operations/{name}"));
        let parts = text
            .split("```")
            .filter(|block| !block.starts_with("text\n"))
            .flat_map(|text| text.split(['`', '\n', '|']));
        commands.extend(parts.map(str::trim).filter(|part| part.starts_with("outbox-relay ")).map(str::to_owned));
    }
    commands
}

/// Fills in the placeholders for a consumer's alert, or for the main outbox's dead letter if the command names an event.
fn filled(command: &str, event_id: &str) -> String {
    let outbox = if command.contains("EVENT_ID") { "outbox" } else { "consumer_billing" };
    command
        // The queues of tests expire, which is unsafe.
        .replace(" provision", " provision --allow-unsafe")
        .replace(" --connect", " --connect --allow-unsafe")
        .replace("EVENT_ID", event_id)
        .replace("NAME", outbox)
        .replace("QUEUE", "partner")
        .replace("ROUTE", "default")
}

#[tokio::test(flavor = "multi_thread")]
async fn every_command_works_with_the_least_privileges_on_rabbitmq() {
    let service = Service::on_rabbitmq().await;
    let _relay = service.config.start_with(&[]).await;
    let id = place(&service.db, 1);
    service.until_handled(1).await;
    service.db.psql(&BURY.replace("EVENT_ID", &id));
    let migrator = service.config.clone().with("database.url", &login(&service.db, "migrator"));
    let replicator = service.config.clone().with("database.url", &service.db.url());
    let commands = commands();
    assert!(commands.len() > 30, "{commands:?}");
    let mut failures = Vec::new();
    for command in commands {
        let config = if command.contains(" migrate ") {
            &migrator
        } else if command.contains(" wal drop") {
            // It opens a replication connection, which no group role allows.
            &replicator
        } else {
            &service.config
        };
        let id = event_for(&service, &command).unwrap_or_else(|| id.clone());
        let (code, text) = run(config, &filled(&command, &id));
        let needs_capture = NEED_CAPTURE.iter().any(|words| command.contains(words));
        let works = if needs_capture {
            text.contains("capture")
        } else if command.contains(" --repair ") {
            // The history is younger than the example's backup. The ledger test runs a whole repair.
            text.contains("the consumer's history")
        } else {
            code == 0
        };
        if !works || text.contains("permission denied") {
            failures.push(format!("{command}: exit {code}: {text}"));
        }
    }
    assert!(failures.is_empty(), "{}", failures.concat());
}
