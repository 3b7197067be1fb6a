//! Tests of rows that exceed the destination's size limit, or that of a read.

use outbox_core::{ReadRequest, ReadScope};

use crate::database::{Database, run};
use crate::lane::{Reader, forward, ids};

#[tokio::test]
async fn events_over_the_size_limit_are_read_without_their_payload_and_headers() {
    let database = Database::migrated("oversized");
    // TOAST compresses these events to far below the size limit, so the read must judge them by their uncompressed
    // size.
    let events = "SELECT outbox.enqueue('a', '1', 'e', to_json(repeat('x', 2999998)));
        SELECT outbox.enqueue('a', '1', 'e', payload_bytes => repeat('x', 2000001)::bytea);
        SELECT outbox.enqueue('a', '1', 'e', '{}', json_build_object('h', repeat('x', 3000000)));
        SELECT outbox.enqueue('a', '1', 'e', to_json(repeat('x', 1999998)))";
    run(&mut database.connect().await, events).await.unwrap();
    let mut lane = Reader::open(database.url()).await.lane;
    lane.limit_event_bytes(2_000_000);
    let request = || ReadRequest { max_bytes: 1_000_000, ..forward(10) };
    for reason in ["3000000 bytes of payload", "2000001 bytes of payload", "bytes of headers"] {
        let first = lane.read(request()).await.unwrap().events.remove(0);
        let id = first.envelope.id;
        let scope = ReadScope::Keys { keys: vec![first.key], after: id - 1, through: id };
        let reloaded = lane.read(ReadRequest { scope, dropped: vec![id], ..request() }).await.unwrap().events.remove(0);
        for event in [first, reloaded] {
            assert!(event.envelope.bytes() < 1_000 && event.defect.unwrap().contains(reason), "{reason}");
        }
    }
    let at_limit = lane.read(request()).await.unwrap().events.remove(0);
    assert_eq!((at_limit.envelope.payload.data().len(), at_limit.defect), (2_000_000, None));
}

/// Makes every read fail as it does when the server's `transaction_timeout` ends it.
const TIME_OUT_READS: &str = "
    CREATE FUNCTION outbox.time_out() RETURNS boolean IMMUTABLE LANGUAGE plpgsql
        AS $$ BEGIN RAISE 'scripted timeout' USING ERRCODE = '25P04'; END $$;
    ALTER TABLE outbox.retries RENAME TO real_retries;
    CREATE VIEW outbox.retries AS SELECT * FROM outbox.real_retries WHERE outbox.time_out()";

#[tokio::test]
async fn reload_after_a_timeout_reads_a_quarter_of_the_bytes() {
    let database = Database::migrated("reduced_reload");
    let mut conn = database.connect().await;
    let events = "SELECT outbox.enqueue('a', '1', 'e', to_json(repeat('x', 10000))) FROM generate_series(1, 16)";
    run(&mut conn, events).await.unwrap();

    let mut reader = Reader::open(database.url()).await;
    let events = reader.read(100).await.events;
    let all = ids(&events);
    assert_eq!(all.len(), 16);
    // The limit has room for all events, and a quarter of it for four.
    let reload = || {
        let scope = ReadScope::Keys { keys: vec![events[0].key], after: 0, through: all[15] };
        ReadRequest { scope, dropped: all.clone(), max_bytes: 184_000, ..forward(100) }
    };
    assert_eq!(ids(&reader.lane.read(reload()).await.unwrap().events), all);

    run(&mut conn, TIME_OUT_READS).await.unwrap();
    reader.lane.read(reload()).await.unwrap_err();
    run(&mut conn, "DROP VIEW outbox.retries; ALTER TABLE outbox.real_retries RENAME TO retries").await.unwrap();

    let reduced = reader.lane.read(reload()).await.unwrap();
    assert_eq!(ids(&reduced.events), all[..4]);
    assert!(!reduced.complete);
}
