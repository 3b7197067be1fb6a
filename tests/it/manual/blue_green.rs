//! Upgrades PostgreSQL 15 to 18 over logical replication under writes, with the commands in `docs/operations/backup.md`.

use outbox_core::EventId;
use outbox_pg::{SchemaName, migrate};
use outbox_testkit::proxy::FaultProxy;
use outbox_testkit::services::postgres::{Options, Postgres};
use outbox_testkit::services::require;
use tokio::task::block_in_place;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::doorbell::{DOORBELL_LOCKS, wait_asleep};
use crate::fixtures::load::{self, Background};
use crate::fixtures::pages::{below, page, shell};
use crate::fixtures::queue::{Queue, broker};
use crate::fixtures::relay::RelayConfig;

const WINDOW: usize = 200;

/// A dead letter, and an event that is not due before the test makes it so.
const WAITING: &str = "
    WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'dead', 1) RETURNING event_id)
    INSERT INTO outbox.dead_letters (id, event_id, aggregate_type, aggregate_id, event_type, payload, created_at, attempts,
                                     reason_kind, reason)
    SELECT nextval('outbox.events_id_seq'), event_id, 'order', 'dead', 'changed', '1', now(), 10, 'failed', 'tried' FROM made;
    WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'scheduled', 1) RETURNING event_id)
    INSERT INTO outbox.scheduled (event_id, aggregate_type, aggregate_id, event_type, payload, due_at)
    SELECT event_id, 'order', 'scheduled', 'changed', '1', now() + interval '1 day' FROM made";

/// Writes the next event of the aggregate that the test replays.
fn replayed(version: u8, event_type: &str) -> String {
    format!(
        "WITH made AS (INSERT INTO ledger VALUES (gen_random_uuid(), 'replayed', {version}) RETURNING event_id)
         SELECT outbox.enqueue('order', 'replayed', '{event_type}', '1', event_id => event_id) FROM made;"
    )
}

/// Returns a digest of the rows that the subscriber must have.
fn contents(server: &Postgres) -> String {
    let digest = |table| {
        format!("SELECT count(*), md5(string_agg(t::text, '' ORDER BY t::text COLLATE \"C\")) FROM {table} AS t;")
    };
    let tables = ["ledger", "outbox.all_events", "outbox.replay_order", "outbox.audit"].map(digest).concat();
    server.psql(&format!("SET timezone = 'UTC'; {tables}")).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs two PostgreSQL versions; runs with --full"]
async fn upgrade_over_logical_replication_loses_and_reorders_nothing() {
    let url = broker();
    let page = page("operations/backup.md");
    let [start_replicating] = below(&page, "### Start replicating", "sh");
    let [switch_over] = below(&page, "### Switch over", "sh");
    let green = block_in_place(|| require("pg-15-and-18", Postgres::start(Options::default().with_major(18))));
    let mut db = Database::own_with(Options::default().with_major(15).with_setting("wal_level", "logical")).await;
    let directory = tempfile::tempdir().unwrap();
    let queue = Queue::declared(&url).await;
    let consumer = queue.consume().await;
    db.psql(&migrate::roles_sql(&SchemaName::default()));
    db.psql("CREATE ROLE relay LOGIN IN ROLE outbox_relay; CREATE ROLE operator LOGIN IN ROLE outbox_operator");
    load::prepare(&db).await;
    let address = FaultProxy::start(db.authority()).await.unwrap();
    let service_url = address.url_for(&db.url());
    let login = |role: &str| service_url.replacen("postgres@", &format!("{role}@"), 1);
    let config = RelayConfig::new(&login("relay")).with_rabbitmq(&url, &queue.name);
    let config = config.with("history.keep", "7d").with("relay.window", &WINDOW.to_string());
    let operate = |arguments: &str| {
        let operator = config.clone().with("database.url", &login("operator"));
        let output = block_in_place(|| operator.call(&arguments.split(' ').collect::<Vec<_>>()));
        assert!(output.status.success(), "{arguments}: {output:?}");
    };
    let more_arrive = async || consumer.wait_for(consumer.count() + WINDOW).await;

    // Without its partitions, the history begins in the default one, from which the first new partition takes it.
    db.psql("REVOKE EXECUTE ON FUNCTION outbox.extend_history FROM outbox_relay");
    let relay = config.start_with(&[]).await;
    let writers = Background::start(&service_url, 4);
    db.psql(&[WAITING, ";", &replayed(1, "placed"), &replayed(2, "paid"), &replayed(3, "shipped")].concat());
    more_arrive().await;
    let (old, new) = (db.url(), green.url());
    let variables = [("OLD", old.as_str()), ("NEW", new.as_str()), ("OUTBOX__ROUTE__0__STDOUT", "{}")];
    shell(start_replicating, &green, directory.path(), &variables);

    db.psql("GRANT EXECUTE ON FUNCTION outbox.extend_history TO outbox_relay");
    green.psql("GRANT EXECUTE ON FUNCTION outbox.extend_history TO outbox_relay").unwrap();
    until("the relay creates partitions", async || db.count("history_partitions()").await >= 4).await;
    assert_eq!(db.count("history_default").await, 0);
    operate("replay --aggregate-id replayed --event-type placed");
    assert_ne!(db.psql("DELETE FROM outbox.history WHERE aggregate_id = 'written-1' RETURNING 1"), "");
    more_arrive().await;
    assert!(!relay.scrape().await.contains(r#"code="replication_at_risk",severity="warning"} 1"#));

    shell(switch_over, &green, directory.path(), &variables);
    assert_eq!(contents(&green), contents(db.server()));
    let log = std::fs::read_to_string(green.log()).unwrap();
    let is_error = |line: &&str| line.contains("ERROR") && !line.contains(r#"role "postgres" already exists"#);
    assert_eq!(log.lines().find(is_error), None, "the subscriber stopped");
    // The old server keeps the connections that the relay opens before the address moves.
    wait_asleep(&db).await;
    address.set_upstream(format!("127.0.0.1:{}", green.port()));
    let _blue = db.replace_server(green);
    more_arrive().await;
    writers.stop().await;

    operate("dead-letters redrive --all");
    db.psql("UPDATE outbox.scheduled SET due_at = now()");
    db.psql(&replayed(4, "returned"));
    let history = load::history(&db).await;
    until("all events are consumed", async || history.judge(consumer.events()).lost == 0).await;
    let verdict = history.judge(consumer.events());
    println!("{verdict}");
    assert!(verdict.holds() && verdict.duplicates <= WINDOW + 1, "{verdict}");

    until("the outbox is empty", async || db.count("events").await == 0).await;
    let before = consumer.count();
    operate("replay --aggregate-id replayed");
    consumer.wait_for(before + 4).await;
    let written = db.psql("SELECT event_id FROM ledger WHERE aggregate = 'replayed' ORDER BY version");
    let written: Vec<_> = written.lines().map(|id| EventId::from_uuid(id.parse().unwrap())).collect();
    assert_eq!(consumer.events()[before..], written);

    // The listener checks the address every 20 s, and then reconnects within 7.5 s.
    until("the doorbell follows the address", async || db.number(DOORBELL_LOCKS).await == 1).await;
    operate("routes pause default --reason backlog");
    load::fill(&db, 501, 10).await;
    let is_counted = async || relay.scrape().await.contains("outbox_events_pending{route=\"*\"} 501\n");
    until("the gauge counts the new server's backlog", is_counted).await;
    assert_eq!(relay.stop().await, Some(0));
}
