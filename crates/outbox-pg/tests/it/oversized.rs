//! Tests of rows that exceed the destination's size limit.

use outbox_core::{ReadRequest, ReadScope};

use crate::database::{Database, run};
use crate::lane::{Reader, forward};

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
