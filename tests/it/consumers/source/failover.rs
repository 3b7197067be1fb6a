//! An HTTP handler writes to the source's database, and a failover loses that write.

use outbox_fixtures::subscription::Subscription;
use outbox_testkit::proxy::{self, FaultProxy};
use outbox_testkit::services::postgres::Mode;
use tokio::task::block_in_place;

use super::{Handler, INVOICES, Language, TABLES, placed, publish, source, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::polling::until_rows;

const QUEUED: &str = "SELECT count(*) FROM consumer_billing.events";
const OWNED: &str = "SELECT count(owner) > 0 AND count(owner) = count(*) FROM consumer_billing.buckets";

#[tokio::test(flavor = "multi_thread")]
async fn python_handler_repeats_a_lost_write_on_redis() {
    let subscription = Subscription::provision("redis").await;
    let mut db = Database::own().await;
    db.psql(TABLES);
    let replication = FaultProxy::start(db.authority()).await.unwrap();
    let relay_address = FaultProxy::start(db.authority()).await.unwrap();
    let handler_address = FaultProxy::start(db.authority()).await.unwrap();
    let handler = Handler::new(Language::Python);
    let responses = FaultProxy::start(format!("127.0.0.1:{}", handler.port)).await.unwrap();
    let config = Handler { port: responses.addr().port(), ..handler }.route(source(&db, &subscription));
    let config = config.with("database.url", &relay_address.url_for(&db.url()));
    // The lease must outlast the failover.
    let config = config.with("relay.lease", "10m");
    let standby = block_in_place(|| db.server().start_standby(&replication.addr().to_string()).unwrap());
    publish(&subscription, &[placed(1, 1)]).await;
    let relay = config.start_with(&[]).await;
    until_rows(&standby.url(), QUEUED, "1").await;
    until_rows(&standby.url(), OWNED, "t").await;

    // The invoice commits on the primary alone.
    replication.hold_replies();
    responses.hold_replies();
    let _process = handler.start(&handler_address.url_for(&db.url()));
    wait_for(&db, INVOICES, "1").await;
    relay_address.set_mode(proxy::Mode::Blackhole);
    block_in_place(|| db.server().stop(Mode::Immediate)).unwrap();
    replication.cut();
    block_in_place(|| standby.promote()).unwrap();
    drop(db.replace_server(standby));
    assert_eq!(db.psql(INVOICES), "");

    // The relay's deletion is pending when it reaches the new primary.
    responses.release_replies();
    relay.wait_published("default").await;
    for address in [&handler_address, &relay_address] {
        address.set_upstream(db.authority());
        address.cut();
    }
    relay_address.set_mode(proxy::Mode::Pass);
    wait_for(&db, QUEUED, "0").await;
    assert_eq!(db.psql(INVOICES), "1");
}
