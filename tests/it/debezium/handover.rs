//! `wal init --after-slot` replaces a running connector while producers keep writing.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Stdio;
use std::time::Duration;

use krafka::consumer::ConsumerRecord;
use sqlx::{Connection as _, PgConnection};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;
use tokio::task::{JoinSet, block_in_place};
use tokio_util::sync::CancellationToken;

use super::fixture::{Fixture, Published};
use crate::fixtures::deadline::{guarded, pass, until};
use crate::fixtures::destination::header;

pub(super) const SCHEMA: &str = "CREATE TABLE outboxevent (
    id uuid PRIMARY KEY, aggregatetype text NOT NULL, aggregateid text NOT NULL, type text NOT NULL, payload jsonb)";

const INSERT: &str = "INSERT INTO outboxevent
    SELECT gen_random_uuid(), $1, $2::text, 'Changed', to_jsonb(n) FROM generate_series($3 + 1, $3 + $4) AS n";

const WRITERS: i32 = 4;
const EVENTS_PER_TRANSACTION: i32 = 3;

/// Writes one aggregate's events, whose payloads count up from 1. Returns the aggregate and its committed payloads.
async fn write(mut conn: PgConnection, kind: String, aggregate: i32, stop: CancellationToken) -> (i32, Vec<i32>) {
    let mut count = 0;
    while !stop.is_cancelled() {
        let mut transaction = conn.begin().await.unwrap();
        let insert = sqlx::query(INSERT).bind(&kind).bind(aggregate).bind(count).bind(EVENTS_PER_TRANSACTION);
        insert.execute(&mut *transaction).await.unwrap();
        // Keep the transaction open for a while, so that some transaction is in progress at whichever WAL position the
        // relay takes over.
        pass(Duration::from_millis(fastrand::u64(20..100))).await;
        transaction.commit().await.unwrap();
        count += EVENTS_PER_TRANSACTION;
    }
    (aggregate, (1..=count).collect())
}

/// A record's aggregate and payload.
fn event(record: &ConsumerRecord) -> [i32; 2] {
    [&record.key, &record.value].map(|bytes| serde_json::from_slice(bytes.as_deref().unwrap()).unwrap())
}

async fn hand_over(crash: bool) {
    let mut fixture = Fixture::new(SCHEMA, "[[capture.table]]\nname = 'public.outboxevent'").await;
    let connector = fixture.connector("outboxevent");
    let debezium = fixture.start_debezium(&[connector]);
    let (stop, mut writers) = (CancellationToken::new(), JoinSet::new());
    for aggregate in 0..WRITERS {
        writers.spawn(write(fixture.db.connect().await, fixture.aggregate_type.clone(), aggregate, stop.clone()));
    }
    until("Debezium publishes", || async { !fixture.published().await.debezium.is_empty() }).await;
    let before_handover: BTreeSet<_> = fixture.published().await.debezium.iter().map(event).collect();

    let init = fixture.relay.command(&["wal", "init", "--after-slot", "outboxevent"], &std::env::temp_dir());
    let mut init = Command::from(init).stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut progress = BufReader::new(init.stderr.take().unwrap()).lines();
    loop {
        let line = guarded("init reports progress", progress.next_line()).await.unwrap();
        let line = line.expect("init must wait for the connector");
        eprintln!("{line}");
        if line.contains("stop the connector now") {
            break;
        }
    }
    block_in_place(|| if crash { debezium.process().signal("KILL") } else { debezium.stop() }).unwrap();
    assert!(guarded("init exits", init.wait()).await.unwrap().success());
    fixture.db.psql("SELECT pg_drop_replication_slot('outboxevent')");

    let _relay = fixture.relay.start().await;
    until("the relay publishes", || async { fixture.published().await.relay.len() >= 200 }).await;
    stop.cancel();
    let committed: BTreeMap<_, _> = writers.join_all().await.into_iter().collect();
    fixture.drain().await;

    let Published { debezium, relay } = fixture.published().await;
    assert!(relay.iter().all(|record| !before_handover.contains(&event(record))), "the relay started too early");
    let mut records: Vec<_> = debezium.iter().chain(&relay).collect();
    records.sort_by_key(|record| record.offset);
    let (mut seen, mut first_deliveries) = (BTreeSet::new(), BTreeMap::<_, Vec<_>>::new());
    // Deduplicate as a consumer would: a record is a duplicate only if the same ID occurred earlier in the same
    // partition.
    for record in records.into_iter().filter(|record| seen.insert((record.partition, header(record, "id")))) {
        let [aggregate, payload] = event(record);
        first_deliveries.entry(aggregate).or_default().push(payload);
    }
    assert_eq!(first_deliveries, committed);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn handover_from_stopped_debezium_loses_and_reorders_nothing() {
    hand_over(false).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "downloads Debezium and runs Kafka Connect"]
async fn handover_from_killed_debezium_loses_and_reorders_nothing() {
    hand_over(true).await;
}
