//! `replay --into`.

use std::process::Stdio;
use std::time::Duration;

use outbox_core::EventId;
use outbox_fixtures::tier::workload;
use serde_json::Value;
use tokio::process::Command;

use super::{QUEUED, endpoint, fan_out, receives_more};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::Destination as _;
use crate::fixtures::load;
use crate::fixtures::relay::RelayConfig;

/// Moves the events to the history, as a relay that published them would.
const PUBLISH: &str = "WITH gone AS (DELETE FROM outbox.events RETURNING *)
    INSERT INTO outbox.history (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts)
    SELECT id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, 0 FROM gone ORDER BY random()";

const PAUSES: &str = "SELECT count(*) FROM outbox_queue_partner.config_in_force WHERE paused_routes ? 'partner'";

#[tokio::test(flavor = "multi_thread")]
async fn history_arrives_before_live_events_and_only_at_the_new_destination() {
    // Both sizes are several times the relay's window.
    let past_events: i64 = workload(1_200, 1_200, 100_000);
    let window = workload("200", "200", "2000");
    let db = Database::shared("queues_backfill");
    let mut direct = endpoint().await;
    let before = fan_out(&db.url(), &[("direct", &direct)]).with("history.keep", "7d").with("relay.window", window);
    let partner = [("name", "partner"), ("queue", "true"), ("stdout", "{}")];
    let add = |config: RelayConfig, (key, value)| config.with(&format!("route.0.destination.1.{key}"), value);
    let after = partner.into_iter().fold(before.clone(), add);
    load::prepare(&db).await;
    load::fill(&db, past_events, 100).await;
    db.psql(PUBLISH);
    // The live events continue the same aggregates.
    db.psql(
        "UPDATE ledger SET aggregate = replace(aggregate, 'filled', 'trickled');
             UPDATE outbox.history SET aggregate_id = replace(aggregate_id, 'filled', 'trickled');
             INSERT INTO aggregates SELECT aggregate, max(version) FROM ledger GROUP BY 1",
    );
    let old = before.start_with(&[]).await;
    let writer = load::trickle(&db.url(), Duration::from_millis(workload(150, 150, 20)), 100);
    receives_more(&direct, workload(8, 8, 20)).await;

    expect(call(&after, "migrate up"), 0, &[]);
    let backfill = || {
        let mut command = Command::from(after.command(&["replay", "--into", "partner"], &std::env::temp_dir()));
        command.stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    };
    // The copy would take ten minutes, so the kill interrupts it.
    let mut interrupted = backfill().arg(format!("--rate={}", past_events / 600)).spawn().unwrap();
    until("the queue is paused", async || db.number(PAUSES).await == 1).await;
    let new = after.start_with(&[]).await;
    receives_more(&direct, workload(8, 8, 20)).await;
    assert_eq!(old.stop().await, Some(0));
    let copied = format!("{QUEUED} WHERE id <= {past_events}");
    until("the copy has begun", async || db.number(&copied).await > 0).await;
    interrupted.kill().await.unwrap();
    expect(call(&after, "routes resume partner"), 2, &["repeat `replay --into`"]);
    assert_eq!(new.output(), "");
    let repeated = backfill().output().await.unwrap();
    assert!(repeated.status.success(), "{repeated:?}");

    until("the history is delivered", async || db.number(&copied).await == 0).await;
    writer.stop().await;
    until("all is delivered", async || db.count("events").await + db.number(QUEUED).await == 0).await;
    let event_id =
        |line: &str| serde_json::from_str::<Value>(line).unwrap()["event_id"].as_str().unwrap().parse().unwrap();
    let arrived: Vec<EventId> = new.output().lines().map(event_id).collect();
    let verdict = load::history(&db).await.judge(arrived);
    assert!(verdict.holds(), "{verdict}");
    let live = db.number("SELECT count(*) FROM ledger").await - past_events;
    let distinct = std::collections::HashSet::<_>::from_iter(direct.arrived().await).len();
    assert_eq!(i64::try_from(distinct).unwrap(), live);
    assert_eq!(db.count("history").await, past_events + live);

    expect(call(&after, "replay --into partner"), 1, &["has already received live events", "--late"]);
    expect(call(&after, "replay --into direct"), 2, &["no destination `direct` with `queue = true`"]);
    let printed = new.output().lines().count();
    expect(call(&after, "replay --into partner --late --aggregate-id trickled-1"), 0, &["will be sent to partner"]);
    let again = usize::try_from(db.number("SELECT count(*) FROM ledger WHERE aggregate = 'trickled-1'").await).unwrap();
    until("the aggregate is sent again", async || new.output().lines().count() == printed + again).await;
}
