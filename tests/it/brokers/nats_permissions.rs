//! NATS subjects that the relay may not publish to are paused and reported. Granting the permission resumes them.

use std::time::{Duration, Instant};

use outbox_fixtures::tier::workload;
use outbox_testkit::services::nats::Version;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::destination::{Destination as _, NatsStream, Restartable as _};
use crate::fixtures::load;
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

const REFUSED: &str = "permissions violation";

/// Returns the server's user configuration. Clients without credentials connect as `operator`.
fn users(publish: &str) -> String {
    format!(
        "no_auth_user: operator\n\
         authorization {{ users: [\n\
           {{ user: operator, password: o }}\n\
           {{ user: relay, password: r, permissions: {{ publish: [{publish}], subscribe: [\"_INBOX.>\"] }} }}\n\
         ] }}\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn events_for_a_denied_subject_wait_until_publish_permission_is_granted() {
    // How many seconds the subject stays denied: five minutes with `--full`, otherwise enough for a few probes.
    let length = workload(2, 2, 300);
    let mut stream = NatsStream::own_with(Version::New, &users("\"*.orders.>\"")).await;
    let db = Database::shared("permissions");
    let config = RelayConfig::new(&db.url());
    stream.provision().await;
    load::prepare(&db).await;
    let per_type: i64 = workload(100, 100, 300);
    load::fill_types(&db, 2 * per_type, &["orders", "billing"]).await;
    let left = async |kind: &str| {
        db.number(&format!("SELECT count(*) FROM outbox.events WHERE aggregate_type = '{kind}'")).await
    };
    let config = stream.configure(config).with("route.0.nats.user", "relay").with("route.0.nats.password", "r");
    let started = Instant::now();
    let relay = config.start().await;
    until("the orders are delivered", async || left("orders").await == 0).await;
    until("the relay reports the denied subject", async || {
        let reason = relay.reason().await.to_lowercase();
        reason.contains(REFUSED) && reason.contains("billing.changed")
    })
    .await;

    // Order events are still delivered while the billing subject is denied.
    for _ in 0..length {
        load::fill_types(&db, 20, &["orders"]).await;
        until("more orders are delivered", async || left("orders").await == 0).await;
        pass(Duration::from_secs(1)).await;
    }
    until("the subject is still reported", async || relay.reason().await.to_lowercase().contains(REFUSED)).await;
    assert_eq!((left("billing").await, db.count("retries").await, db.count("dead_letters").await), (per_type, 0, 0));
    let log = relay.log();
    let reports = log.iter().filter(|line| line.to_string().to_lowercase().contains(REFUSED)).count();
    let elapsed = started.elapsed().as_secs();
    println!("denied for {elapsed} s: {reports} of {} log lines report it", log.len());
    assert!((1..=3 + elapsed / 20).contains(&(reports as u64)), "{log:?}");

    stream.reload(&users("\"*.orders.>\", \"*.billing.>\""));
    until("the outbox is empty", async || db.count("events").await == 0).await;
    until("the relay is ready", async || relay.reason().await.is_empty()).await;
    assert_eq!((db.count("retries").await, db.count("dead_letters").await), (0, 0), "no attempts are used");
    assert_eq!(relay.stop().await, Some(0));
    let verdict = load::history(&db).await.judge(stream.arrived().await);
    assert!(verdict.holds() && verdict.duplicates == 0, "{verdict}");
}

#[tokio::test(flavor = "multi_thread")]
async fn status_lists_a_paused_subject_only_while_the_server_is_up() {
    let mut stream = NatsStream::own_with(Version::New, &users("\"*.orders.>\"")).await;
    let db = Database::shared("paused_in_outage");
    stream.provision().await;
    load::prepare(&db).await;
    load::fill_types(&db, 1, &["billing"]).await;
    let config = stream.configure(RelayConfig::new(&db.url()));
    let config = config.with("route.0.nats.user", "relay").with("route.0.nats.password", "r");
    let _relay = config.start().await;

    let lists_only = |wanted: &str, other: &str| {
        let status = String::from_utf8(config.call(&["status", "--output", "json"]).stdout).unwrap();
        status.contains(&format!("\"{wanted}\"")) && !status.contains(&format!("\"{other}\""))
    };
    until_command("the subject is paused", async || lists_only("topic_paused", "broker_unavailable")).await;
    stream.kill_server().await;
    until_command("only the outage is listed", async || lists_only("broker_unavailable", "topic_paused")).await;
    stream.restart_server().await;
    until_command("the subject is listed again", async || lists_only("topic_paused", "broker_unavailable")).await;
}
