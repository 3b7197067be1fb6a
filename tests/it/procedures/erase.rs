//! `events erase`.

use super::service::{Service, place, recipe, run};
use crate::fixtures::commands::{call, expect};
use crate::fixtures::deadline::until;

const PERSONAL: &str = r#"'customer', '17', 'changed', '"lives in Zug"'"#;

/// Searches every table of the database.
const TABLES_WITH_COPIES: &str = "SELECT count(*) FROM pg_stat_user_tables
                                   WHERE query_to_xml('TABLE ONLY ' || relid::regclass, false, false, '')::text ~ 'in Zug'";

#[tokio::test(flavor = "multi_thread")]
async fn leaves_no_copy_beside_running_relays_on_rabbitmq() {
    let service = Service::on_rabbitmq().await;
    let Service { db, config, .. } = &service;
    expect(call(config, "routes pause partner --reason test"), 0, &[]);
    let _relay = config.start_with(&[]).await;
    db.psql(&format!("SELECT outbox.enqueue({PERSONAL})"));
    place(db, 17);
    service.until_handled(2).await;
    db.psql(&format!(
        "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
         VALUES ({PERSONAL}, now() + interval '1 day');
         INSERT INTO consumer_mail.dead_letters
                (aggregate_type, aggregate_id, event_type, payload, id, event_id, created_at, attempts, reason_kind, reason)
         VALUES ({PERSONAL}, 1, gen_random_uuid(), now(), 1, 'failed', '');
         INSERT INTO outbox_queue_partner.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked, last_error)
         SELECT id, event_id, bucket, aggregate_type, aggregate_id, true, payload::text
           FROM outbox_queue_partner.events WHERE aggregate_type = 'customer'"
    ));
    let dead = db.psql("SELECT event_id FROM consumer_mail.dead_letters");
    expect(call(config, &format!("dead-letters show {dead}")), 0, &["in Zug", "--outbox consumer_mail"]);

    let erase = recipe("## Erasing personal data", "sh");
    expect(run(config, &format!("{erase} --dry-run")), 0, &["consumer_mail: 2 would be erased"]);
    assert_eq!(db.psql(TABLES_WITH_COPIES), "7");
    expect(run(config, &erase), 0, &["outbox: 2 erased", "partner: 1 erased", "not reached: messages at the broker"]);
    assert_eq!(db.psql(TABLES_WITH_COPIES), "0");
    expect(run(config, &erase), 0, &["outbox: 0 erased"]);
    assert_eq!(
        db.psql("SELECT who, action, reason FROM consumer_billing.audit"),
        "app_operator|events erase|request 4711"
    );

    service.until_handled(1).await;
    expect(call(config, "routes resume partner"), 0, &[]);
    until("the queue drains", async || db.number("SELECT count(*) FROM outbox_queue_partner.events").await == 0).await;
}
