//! Processes share the busy outboxes of two servers.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use outbox_testkit::history::History;
use sqlx::{AssertSqlSafe, PgConnection};
use tokio::time::Instant;

use super::{create_outbox, enqueue};
use crate::fixtures::database::{Database, number};
use crate::fixtures::deadline::{is_full, pass, until};
use crate::fixtures::destination::{Destination as _, WebhookEndpoint};
use crate::fixtures::relay::RelayConfig;

const SCHEMAS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

/// Returns how many outboxes each process owns whole.
async fn held(servers: &mut [PgConnection; 2]) -> BTreeMap<String, usize> {
    let mut held = BTreeMap::new();
    for conn in servers {
        for schema in SCHEMAS {
            let sql = format!(
                "SELECT r.name FROM {schema}.relays AS r JOIN {schema}.buckets AS b ON b.owner = r.id
                  GROUP BY r.name HAVING count(*) = 64"
            );
            if let Some(name) = sqlx::query_scalar(AssertSqlSafe(sql)).fetch_optional(&mut *conn).await.unwrap() {
                *held.entry(name).or_default() += 1;
            }
        }
    }
    held
}

async fn wait_for(servers: &mut [PgConnection; 2], expected: &[(&str, usize)]) {
    let expected: BTreeMap<_, _> = expected.iter().map(|&(name, count)| (name.to_owned(), count)).collect();
    let (started, mut last) = (Instant::now(), BTreeMap::new());
    until("the outboxes are shared evenly", async || {
        let now = held(servers).await;
        if now != last {
            println!("{:.1?}: {now:?}", started.elapsed());
        }
        last = now;
        pass(Duration::from_millis(750)).await;
        last == expected
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn added_processes_take_their_share_without_duplicates() {
    let dbs = [Database::shared("outboxes_sharing"), Database::own().await];
    let mut servers = [dbs[0].connect().await, dbs[1].connect().await];
    let mut rows = Vec::new();
    for (server, conn) in servers.iter_mut().enumerate() {
        for schema in SCHEMAS {
            create_outbox(conn, schema).await;
            rows.push(format!("('{schema}{server}', '{schema}', '{}')", dbs[server].url()));
        }
    }
    let mut endpoint = WebhookEndpoint::own().await;
    endpoint.provision().await;
    let query = format!("SELECT * FROM (VALUES {}) AS shards (name, schema, url)", rows.join(", "));
    let config = endpoint.configure(RelayConfig::new(&dbs[0].url())).with("outboxes.query", &query);
    let config = config.with("route.0.webhook.request_timeout", "10m");
    let start = async |name: &str| config.clone().with("relay.name", name).start_with(&[]).await;
    let (history, is_done) = (Mutex::new(History::default()), AtomicBool::new(false));

    let produce = async |server: usize| {
        let mut conn = dbs[server].connect().await;
        for place in (1..).take_while(|_| !is_done.load(SeqCst)) {
            for schema in SCHEMAS {
                let aggregate = format!("{schema}{server}-{}", place % 3);
                let event = enqueue(&mut conn, schema, &aggregate).await.unwrap();
                history.lock().unwrap().committed(event, &aggregate, place);
            }
            pass(Duration::from_millis(if is_full() { 250 } else { 750 })).await;
        }
    };
    let scale = async {
        let first = start("first").await;
        wait_for(&mut servers, &[("first", 12)]).await;
        let relays = [first, start("second").await, start("third").await];
        wait_for(&mut servers, &[("first", 4), ("second", 4), ("third", 4)]).await;
        is_done.store(true, SeqCst);
        relays
    };
    let ((), (), _relays) = tokio::join!(produce(0), produce(1), Box::pin(scale));
    for conn in &mut servers {
        for schema in SCHEMAS {
            let pending = format!("SELECT count(*) FROM {schema}.events");
            until("the outbox is empty", async || number(conn, &pending).await == 0).await;
        }
    }
    let verdict = history.into_inner().unwrap().judge(endpoint.arrived().await);
    assert!(verdict.holds_with(0) && verdict.committed > 0, "{verdict}");
}
