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

#[tokio::test(flavor = "multi_thread")]
async fn commands_say_that_they_leave_out_a_consumer_which_the_login_cannot_read() {
    let db = Database::own().await;
    let admin = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    db.psql(&call(&admin, "migrate roles").1);
    db.psql("CREATE ROLE monitor LOGIN IN ROLE outbox_operator");
    let config = admin.clone().with("database.url", &format!("postgres://monitor@{}/postgres", db.authority()));
    let _relay = admin.start().await;
    add_unconfigured_consumer(&db);

    // The consumer may be another service's, so it is no problem of this one.
    until_command("the relay is healthy", async || call(&config, "status --exit-code").0 == 0).await;
    let remedy = "`outbox-relay migrate roles --outbox consumer_billing`";
    expect(call(&config, "status"), 0, &["this login cannot check outbox `consumer_billing`", remedy]);
    expect(call(&config, "status --output json"), 0, &[r#""consumers":[{"outbox":"consumer_billing","error":"#]);
    expect(call(&config, "dead-letters list"), 0, &["leaves out consumer `billing`"]);
    for list in ["events list", "dead-letters list --all-outboxes", "dead-letters list --all-outboxes --output json"] {
        expect(call(&config, list), 0, &["leaves out consumer `billing`", remedy]);
    }

    db.psql(&call(&admin, "migrate roles --outbox consumer_billing").1);
    db.psql("GRANT consumer_billing_operator TO monitor");
    until_command("the dead letter is a warning", async || {
        let (code, text) = call(&config, "status --exit-code");
        code == 1 && text.contains("warning: dead_letters in consumer billing")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commands_for_handlers_and_gaps_use_the_operators_login() {
    let db = Database::own().await;
    let admin = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    add_unconfigured_consumer(&db);
    for roles in ["migrate roles", "migrate roles --outbox billing"] {
        db.psql(&call(&admin, roles).1);
    }
    db.psql(
        "CREATE ROLE relay LOGIN IN ROLE outbox_relay;
         CREATE ROLE operator LOGIN IN ROLE outbox_operator, consumer_billing_operator;
         INSERT INTO consumer_billing.handled_types VALUES ('order', 'paid');
         INSERT INTO consumer_billing.positions
                (subscription_id, partition, subscription, stored_until, server,
                 gap_from, gap_until, gap_is_certain, gap_found_at)
         VALUES (gen_random_uuid(), '', 'orders', '{9}', '', '{3}', '{5}', true, now())",
    );
    let login = |role: &str| format!("postgres://{role}@{}/postgres", db.authority());
    let relay = admin.with("database.url", &login("relay"));
    for list in ["handlers list --outbox billing", "gaps list --outbox billing"] {
        expect(call(&relay, list), 1, &["log in with the operator role"]);
    }

    let config = relay.with("admin.database_url", &login("operator"));
    expect(call(&config, "handlers list --outbox billing"), 0, &["order paid: "]);
    expect(call(&config, "handlers expire order paid --outbox billing"), 0, &["has expired"]);
    expect(call(&config, "status"), 0, &["messages_lost"]);
    expect(call(&config, "gaps list"), 0, &["consumer_billing ", "orders"]);
    expect(call(&config, "gaps acknowledge --outbox billing --reason test"), 0, &["gaps acknowledged: 1"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn advice_to_migrate_a_consumer_that_is_not_in_the_file_works() {
    let db = Database::shared("commands_unmigrated");
    let config = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    add_unconfigured_consumer(&db);
    db.psql(
        "ALTER TABLE consumer_billing.relays DROP COLUMN condition, DROP COLUMN renewed_at;
         DELETE FROM consumer_billing._sqlx_migrations WHERE version = 20261217000003",
    );

    let advice = "migrate up --outbox consumer_billing";
    expect(call(&config, "status"), 0, &["upgrade the consumer", &format!("`outbox-relay {advice}`")]);
    expect(call(&config, advice), 0, &["1 migration applied"]);
    assert!(!call(&config, "status").1.contains("migrate up"));
}

#[tokio::test(flavor = "multi_thread")]
async fn migrator_upgrades_every_outbox_and_leaves_the_shared_inbox_to_the_roles_script() {
    let db = Database::own().await;
    let mut admin = RelayConfig::new(&db.url()).with("route.0.stdout", "{}");
    for (index, name) in ["billing", "shipping"].into_iter().enumerate() {
        admin = admin
            .with(&format!("consumer.{index}.name"), name)
            .with(&format!("consumer.{index}.source.0.url"), &format!("nats://localhost?stream=EVENTS&consumer={name}"))
            .with(&format!("consumer.{index}.route.0.url"), &format!("http://localhost/{name}#signing=none"));
    }
    expect(call(&admin, "migrate up"), 0, &[]);
    let roles = call(&admin, "migrate roles").1;
    db.psql(&roles);
    db.psql(
        "CREATE ROLE deploy LOGIN IN ROLE outbox_migrator; ALTER ROLE deploy SET role = outbox_migrator;
         ALTER TABLE inbox.processed_events DROP COLUMN fingerprint;
         ALTER TABLE consumer_shipping.relays DROP COLUMN condition, DROP COLUMN renewed_at;
         DELETE FROM consumer_shipping._sqlx_migrations WHERE version = 20261217000003",
    );
    let deploy = admin.with("database.url", &format!("postgres://deploy@{}/postgres", db.authority()));

    let pending = ["migrations are pending for inbox.processed_events", "`outbox-relay migrate roles`"];
    expect(call(&deploy, "migrate up"), 0, &["schema consumer_shipping: 1 migration applied", pending[0], pending[1]]);
    expect(call(&deploy, "migrate up --output json"), 0, &pending);
    expect(call(&deploy, "migrate status"), 1, &pending);

    db.psql(&roles);
    expect(call(&deploy, "migrate status"), 0, &[]);
    expect(call(&deploy, "migrate up"), 0, &["the inbox is up to date"]);
}
