//! Tests of row IDs that exceed 32 and 53 bits.

use outbox_fixtures::committed;
use outbox_pg::Outbox;

use crate::database::{Database, event, number, run};

#[tokio::test]
async fn enqueue_supports_full_64_bit_row_ids() {
    let database = Database::migrated("ids");
    let outbox = Outbox::default();
    let mut conn = database.connect().await;
    for start in [3_000_000_000_i64, (1 << 53) + 1, 9_223_372_036_854_775_000] {
        run(&mut conn, &format!("ALTER TABLE outbox.events ALTER COLUMN id RESTART WITH {start}")).await.unwrap();
        committed!(&mut conn, |tx| outbox.enqueue(tx, &event("one"))).await.unwrap();
        committed!(&mut conn, |tx| outbox.enqueue_many(tx, &[event("two"), event("three")])).await.unwrap();
        run(&mut conn, "SELECT outbox.enqueue('a', 'b', 'four', '1')").await.unwrap();
        assert_eq!(number(&mut conn, "SELECT max(id) FROM outbox.events").await, start + 3);
    }
    let narrow = "SELECT count(*) FROM pg_sequences WHERE schemaname = 'outbox' AND data_type <> 'bigint'::regtype";
    assert_eq!(number(&mut conn, narrow).await, 0);
}
