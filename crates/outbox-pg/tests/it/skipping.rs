//! Tests of forward reads that skip the events of busy aggregates.

use std::collections::HashMap;

use outbox_core::{ReadRequest, Unwanted};

use crate::database::{Database, run};
use crate::lane::{Reader, forward, ids};

#[tokio::test]
async fn skipping_reads_are_short_and_report_the_last_event_of_each_key() {
    let database = Database::migrated("skipping");
    let mut conn = database.connect().await;
    // `busy` has events up to the end. Those of `early` end far from the end of a read's range.
    let fill = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
                SELECT 'order', CASE WHEN i = 25000 THEN 'quiet' WHEN i % 2 = 1 AND i < 5000 THEN 'early' ELSE 'busy' END, \
                       'changed', '{}' \
                  FROM generate_series(1, 30000) AS i";
    run(&mut conn, fill).await.unwrap();
    let mut reader = Reader::open(database.url()).await;
    let first = reader.read(2).await.events;
    let (early, busy) = (first[0].key, first[1].key);

    let (mut returned, mut last, mut reads) = (Vec::new(), HashMap::new(), 0);
    loop {
        let request = ReadRequest { unwanted: Unwanted { keys: vec![early, busy], above: 2 }, ..forward(1000) };
        let batch = reader.lane.read(request).await.unwrap();
        returned.extend(ids(&batch.events));
        last.extend(batch.passed_over);
        reads += 1;
        if batch.complete {
            break;
        }
    }
    assert_eq!(returned, [25_000]);
    assert_eq!(last, HashMap::from([(early, 4999), (busy, 30_000)]));
    assert!(reads > 1, "one read scanned the whole backlog, which delays refills");
}

#[tokio::test]
async fn gap_behind_a_skipped_aggregate_is_crossed_with_the_normal_range() {
    let database = Database::migrated("skipping_gap");
    let mut conn = database.connect().await;
    let insert = |aggregate: &str| {
        format!(
            "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) VALUES ('order', '{aggregate}', 'changed', '{{}}');"
        )
    };
    let gap = "SELECT setval(pg_get_serial_sequence('outbox.events', 'id'), 100000);";
    run(&mut conn, &[&insert("busy"), &insert("busy"), gap, &insert("quiet")].concat()).await.unwrap();
    let mut reader = Reader::open(database.url()).await;
    let unwanted = Unwanted { keys: vec![reader.read(1).await.events[0].key], above: 1 };

    // Two short reads find the gap. A third short read would not reach its end.
    let mut returned = Vec::new();
    for _ in 0..3 {
        let request = ReadRequest { unwanted: unwanted.clone(), ..forward(1000) };
        returned.extend(ids(&reader.lane.read(request).await.unwrap().events));
    }
    assert_eq!(returned, [100_001]);
}
