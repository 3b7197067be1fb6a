//! Tests of a consumer's stored position.

use outbox_core::{Position, Span};
use outbox_pg::SchemaName;
use outbox_pg::inbox::{Advance, Inbox, LocalQueue, SubscriptionKey};
use sqlx::PgConnection;
use tokio::time::Instant;
use uuid::Uuid;

use crate::database::{Database, number, run};

const STORED: &str = "SELECT stored_until[1]::bigint FROM outbox.positions";

async fn prepared(name: &str) -> (Database, PgConnection, LocalQueue) {
    let database = Database::migrated(name).await;
    let mut conn = database.connect().await;
    Inbox::default().create(&mut conn).await.unwrap();
    let queue = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    queue.positions().create(&mut conn).await.unwrap();
    (database, conn, queue)
}

async fn advance(queue: &LocalQueue, conn: &mut PgConnection, span: Span, read_at: Instant) {
    let subscription = SubscriptionKey { id: Uuid::nil(), name: "orders".to_owned() };
    let advance = Advance { subscription: &subscription, spans: &[span] };
    assert_eq!(queue.advance(conn, advance, read_at).await.unwrap(), []);
}

fn span(from: u64, until: u64) -> Span {
    Span::new("", Position::new(from), Position::new(until))
}

#[tokio::test]
async fn end_read_before_another_replica_stored_does_not_move_the_position_back() {
    let (_database, mut conn, queue) = prepared("positions_stale_end").await;
    let read_at = Instant::now();
    advance(&queue, &mut conn, span(1, 9), Instant::now()).await;
    advance(&queue, &mut conn, span(5, 5).with_end(Position::new(5)), read_at).await;
    assert_eq!(number(&mut conn, STORED).await, 9);
}

#[tokio::test]
async fn position_moves_back_to_the_end_of_a_recreated_partition() {
    let (_database, mut conn, queue) = prepared("positions_recreated").await;
    advance(&queue, &mut conn, span(1, 9), Instant::now()).await;
    run(&mut conn, "UPDATE outbox.positions SET seen_at = now() - interval '1 hour'").await.unwrap();
    advance(&queue, &mut conn, span(1, 1).with_end(Position::new(3)), Instant::now()).await;
    assert_eq!(number(&mut conn, STORED).await, 3);
}
