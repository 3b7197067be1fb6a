//! Setup, privileges, erasure and retention of a queue.

use std::collections::HashSet;

use super::{QUEUED, endpoint, fan_out};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::destination::{Destination as _, Restartable as _};

const LOGINS: &str =
    "CREATE ROLE app_relay LOGIN IN ROLE outbox_relay; CREATE ROLE app_operator LOGIN IN ROLE outbox_operator";

const ENQUEUE: &str = "SELECT outbox.enqueue('customer', n::text, 'changed', '{}') FROM generate_series(1, 3) AS n";

const BURY: &str = "INSERT INTO outbox_queue_partner.dead_letters
           (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts, reason_kind, reason, died_at)
    SELECT n, gen_random_uuid(), 'customer', n::text, 'changed', '{}', now(), 1, 'failed', '', now() - n * interval '1 day'
      FROM unnest('{1,9}'::int[]) AS n";

#[tokio::test(flavor = "multi_thread")]
async fn roles_of_the_outbox_can_run_backfill_and_erase_a_queue_that_was_set_up_by_script() {
    let db = Database::own().await;
    let (direct, mut partner) = (endpoint().await, endpoint().await);
    let config = fan_out(&db.url(), &[("direct", &direct), ("partner+", &partner)]).with("history.keep", "7d");
    // A check sends a request to each webhook, which must not count as an event.
    let checked = fan_out(&db.url(), &[("direct", &direct), ("partner+", &direct)]);
    expect(call(&checked, "check --connect"), 1, &["error: queue `partner`"]);
    expect(call(&config, "migrate status"), 1, &["outbox_queue_partner is missing"]);
    expect(call(&config, "status --exit-code"), 2, &["\"outbox_queue_partner\" lacks migrations"]);
    for command in ["migrate sql --outbox partner", "migrate roles"] {
        db.psql(&call(&config, command).1);
    }
    expect(call(&config, "migrate status"), 0, &[]);
    db.psql(LOGINS);
    let login =
        |role: &str| config.clone().with("database.url", &format!("postgres://{role}@{}/postgres", db.authority()));
    let (as_relay, as_operator) = (login("app_relay"), login("app_operator"));
    expect(
        call(
            &checked.with("database.url", &format!("postgres://app_relay@{}/postgres", db.authority())),
            "check --connect",
        ),
        0,
        &["ok: queue `partner`"],
    );

    partner.kill_server().await;
    db.psql(ENQUEUE);
    let relay = as_relay.start_with(&[]).await;
    until("the events are copied", async || db.count("history").await == 3).await;
    expect(call(&as_operator, "replay --into partner"), 0, &["will be sent to partner"]);
    expect(call(&as_operator, "replay --into partner --late --aggregate-id 1"), 0, &["1 will be sent to partner"]);
    assert_eq!(relay.stop().await, Some(0));
    assert_eq!(db.number(&format!("{QUEUED} WHERE aggregate_id = '1'")).await, 2);

    db.psql(BURY);
    let erase = "discard --aggregate-type customer --aggregate-id 1 --reason request";
    expect(call(&as_operator, &format!("events {erase}")), 0, &["0 deleted", "own copies (partner)"]);
    expect(call(&as_operator, &format!("events {erase} --all-outboxes")), 0, &["partner: 2 deleted"]);
    expect(call(&as_operator, &format!("dead-letters {erase} --all-outboxes")), 0, &["partner: 1 deleted"]);
    assert_eq!(db.number("SELECT count(*) FROM outbox_queue_partner.all_events WHERE aggregate_id = '1'").await, 0);

    partner.restart_server().await;
    expect(call(&config.with("dead_letters.keep", "7d"), "run --until-idle"), 0, &[]);
    assert_eq!(db.number("SELECT count(*) FROM outbox_queue_partner.all_events").await, 0);
    assert_eq!(HashSet::<_>::from_iter(partner.arrived().await).len(), 2);
}
