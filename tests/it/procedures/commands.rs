//! Commands exit with an error unless they have done their job, and say what they have found.

use crate::fixtures::commands::{call, expect};
use crate::fixtures::database::Database;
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
