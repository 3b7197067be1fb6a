//! Commands exit with an error unless they have done their job, and say what they have found.

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn status_gives_a_week_in_days() {
    let db = Database::shared("commands_age");
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '1')");
    db.psql("UPDATE outbox.events SET created_at = now() - interval '168 hours'");

    expect(call(&RelayConfig::new(&db.url()), "status"), 0, &["oldest 7 days"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn status_of_an_empty_database_names_the_command_that_migrates_it() {
    let db = Database::unmigrated("commands_unmigrated");

    expect(call(&RelayConfig::new(&db.url()), "status"), 1, &["outbox-relay migrate up"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn replay_fails_without_a_history() {
    let db = Database::shared("commands_replay");
    let config = RelayConfig::new(&db.url());

    expect(call(&config, "replay --all"), 1, &["nothing to replay", "history.keep"]);
    expect(call(&config.with("history.keep", "1d"), "replay --all"), 0, &["0 will be sent again"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_to_a_named_event_fails_if_that_is_in_another_state() {
    let db = Database::shared("commands_named");
    let config = RelayConfig::new(&db.url()).with("history.keep", "1d");
    let pending = db.psql("SELECT outbox.enqueue('order', '1', 'placed', '1')");

    for command in ["scheduled cancel", "dead-letters discard", "dead-letters redrive", "blocked skip", "replay"] {
        expect(call(&config, &format!("{command} --event-id {pending} --reason test")), 1, &["nothing was changed"]);
    }
    expect(call(&config, &format!("events discard --event-id {pending} --reason test")), 0, &["1 deleted"]);
}

/// Creates a consumer's local queue that is in no configuration, with a dead letter of order 1.
fn add_unconfigured_consumer(db: &Database) {
    expect(call(&RelayConfig::new(&db.url()).with("database.schema", "consumer_billing"), "migrate up"), 0, &[]);
    db.psql(
        "INSERT INTO consumer_billing.dead_letters
                (aggregate_type, aggregate_id, event_type, payload, id, event_id, created_at, attempts, reason_kind, reason)
         VALUES ('order', '1', 'placed', '1', 1, gen_random_uuid(), now(), 1, 'failed', 'refused')",
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn status_and_lists_cover_a_consumer_that_is_not_in_the_file() {
    let db = Database::shared("commands_discovery");
    let config = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    let _relay = config.start().await;
    until_command("the relay is healthy", async || call(&config, "status --exit-code").0 == 0).await;

    add_unconfigured_consumer(&db);

    until_command("the dead letter is a warning", async || call(&config, "status --exit-code").0 == 1).await;
    expect(call(&config, "status"), 0, &["dead_letters", "--outbox consumer_billing"]);
    expect(call(&config, "dead-letters list --all-outboxes"), 0, &["consumer_billing: ", "refused"]);

    // A removed consumer's empty schema is no problem.
    expect(call(&config, "dead-letters discard --outbox billing --all --reason test"), 0, &["1 deleted"]);
    until_command("all is healthy again", async || call(&config, "status --exit-code").0 == 0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn erasure_fails_until_a_consumer_that_is_not_in_the_file_has_no_copy() {
    let db = Database::shared("commands_erase");
    let config = RelayConfig::new(&db.url());
    add_unconfigured_consumer(&db);
    let erase = "events erase --aggregate-type order --aggregate-id 1 --reason test --include-undelivered";

    expect(call(&config, erase), 1, &["repeat this with --outbox consumer_billing"]);
    expect(call(&config, &format!("{erase} --outbox consumer_billing")), 0, &["consumer_billing: 1 erased"]);
    expect(call(&config, erase), 0, &["outbox: 0 erased"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn change_to_all_outboxes_fails_if_it_leaves_out_events_of_a_consumer_that_is_not_in_the_file() {
    let db = Database::shared("commands_left_out");
    let config = RelayConfig::new(&db.url());
    add_unconfigured_consumer(&db);
    db.psql(
        "INSERT INTO consumer_billing.events (aggregate_type, aggregate_id, event_type, payload)
         VALUES ('order', '1', 'paid', '1')",
    );

    for change in ["dead-letters discard", "dead-letters redrive", "events discard"] {
        let command = format!("{change} --all-outboxes --reason test --aggregate-type order --aggregate-id");
        expect(call(&config, &format!("{command} 1")), 1, &["left out", "--outbox consumer_billing, 1 would be"]);
        expect(call(&config, &format!("{command} 2")), 0, &["consumer_billing: no event matches"]);
    }
    assert_eq!(db.number("SELECT count(*) FROM consumer_billing.all_events").await, 2);
}
