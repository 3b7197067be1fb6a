//! Tests of a consumer's stored position.

use outbox_core::wire::Received;
use outbox_core::{Delivery, EventId, NewEvent, Payload, Position, Span};
use outbox_fixtures::wait::until;
use outbox_pg::SchemaName;
use outbox_pg::inbox::Inbox;
use outbox_pg::unstable::{
    Advance, ConsumerMigrations, Incoming, Jump, JumpKind, LocalQueue, Revision, SubscriptionKey, Watermark,
};
use sqlx::PgConnection;
use uuid::Uuid;

use crate::database::{Database, number, run};

const STORED: &str = "SELECT stored_until[1]::bigint FROM outbox.positions";

async fn prepared(name: &str) -> (Database, PgConnection, LocalQueue) {
    let database = Database::migrated(name);
    let mut conn = database.connect().await;
    ConsumerMigrations::new(Inbox::default(), SchemaName::default()).apply(&mut conn).await.unwrap();
    (database, conn, LocalQueue::new(&Inbox::default(), "billing", SchemaName::default()))
}

fn key() -> SubscriptionKey {
    SubscriptionKey { id: Uuid::nil(), name: "orders".to_owned() }
}

/// Sets the position to 3 in the log `a`.
async fn revise(queue: &LocalQueue, conn: &mut PgConnection, jumps: Vec<Jump>) {
    let watermark = Watermark {
        subscription: key().name,
        partition: String::new(),
        stored_until: Position::new(3),
        log: Some("a".to_owned()),
        server: String::new(),
        missing_until: None,
    };
    queue.positions().revise(conn, &key(), |_| Revision { watermarks: vec![watermark], jumps }).await.unwrap();
}

async fn is_stored(queue: &LocalQueue, conn: &mut PgConnection, log: &str, span: std::ops::Range<u64>) -> bool {
    let [start, end] = [span.start, span.end].map(Position::new);
    let advance = Advance {
        subscription: &key(),
        spans: &[Span::new("", start, end)],
        logs: &[(String::new(), log.to_owned())].into(),
    };
    queue.store_at(conn, &[], Some(advance)).await.unwrap().is_some()
}

/// Stores one message whose event ID and payload are `id`.
async fn is_new(queue: &LocalQueue, conn: &mut PgConnection, id: u8, log: &str, span: std::ops::Range<u64>) -> bool {
    let event = NewEvent::new("order", "7", "placed", Payload::raw_json(id.to_string()));
    let event = Received::new(EventId::from_uuid(Uuid::from_u128(id.into())), event);
    let incoming = [Incoming { identity: Some((&event).into()), delivery: &Delivery::Event(event) }];

    let advance = Advance {
        subscription: &key(),
        spans: &[Span::new("", Position::new(span.start), Position::new(span.end))],
        logs: &[(String::new(), log.to_owned())].into(),
    };
    queue.store_if_new(conn, &incoming, Some(advance)).await.unwrap()
}

#[tokio::test]
async fn single_message_is_stored_only_with_a_new_id_and_a_continued_position() {
    for is_direct in [false, true] {
        let (_database, mut conn, mut queue) = prepared(&format!("positions_single_{is_direct}")).await;
        queue.set_direct(is_direct);
        revise(&queue, &mut conn, Vec::new()).await;

        for (id, log, span, expected, position) in [
            (1, "a", 3..4, true, 4),
            (2, "a", 4..5, true, 5),
            (2, "a", 5..6, false, 5),
            (3, "a", 6..7, false, 5),
            (3, "b", 5..6, false, 5),
            (3, "a", 1..2, true, 5),
            (4, "a", 4..6, true, 6),
        ] {
            assert_eq!(is_new(&queue, &mut conn, id, log, span).await, expected, "event {id}");
            assert_eq!(number(&mut conn, STORED).await, position, "event {id}");
        }

        let queued = "SELECT string_agg(payload::text, '' ORDER BY id)::bigint FROM outbox.events";
        assert_eq!(number(&mut conn, queued).await, 1234);
        let recorded = "SELECT count(fingerprint) FROM inbox.processed_events WHERE consumer = 'billing'";
        assert_eq!(number(&mut conn, recorded).await, 4);
    }
}

#[tokio::test]
async fn single_messages_need_the_general_statement_only_to_find_the_position() {
    let (_database, mut conn, mut queue) = prepared("positions_shortcut").await;
    queue.set_direct(true);
    revise(&queue, &mut conn, Vec::new()).await;
    for id in 3..10 {
        assert!(is_new(&queue, &mut conn, id, "a", u64::from(id)..u64::from(id) + 1).await);
    }

    let calls = "SELECT generic_plans + custom_plans FROM pg_prepared_statements WHERE statement LIKE 'WITH taken %'";
    assert_eq!(number(&mut conn, calls).await, 1);
}

/// The statement's snapshot is older than its lock, so it sees neither the peer's event nor the position's new row.
#[tokio::test]
async fn single_message_follows_what_a_peer_stores_while_it_waits_for_the_lock() {
    let (database, mut conn, mut queue) = prepared("positions_single_race").await;
    let peer = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    let mut peer_conn = database.connect().await;
    queue.set_direct(true);
    revise(&queue, &mut conn, Vec::new()).await;
    assert!(is_new(&queue, &mut conn, 1, "a", 3..4).await);

    // The second time, the peer takes the same ID.
    for (start, peer_id, id, expected, position) in [(4, 2, 3, true, 6), (6, 4, 4, false, 7)] {
        let mut tx = peer.begin(&mut peer_conn).await.unwrap();
        let peer_stores = async {
            let waiting =
                "SELECT count(*) FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
            until("the statement waits for the lock", async || number(&mut tx, waiting).await == 1).await;
            assert!(is_new(&peer, &mut tx, peer_id, "a", start..start + 1).await);
            tx.commit().await.unwrap();
        };
        let (is_stored, ()) = tokio::join!(is_new(&queue, &mut conn, id, "a", start..start + 2), peer_stores);
        assert_eq!(is_stored, expected);
        assert_eq!(number(&mut conn, STORED).await, position);
    }

    let queued = "SELECT string_agg(payload::text, '' ORDER BY id)::bigint FROM outbox.events";
    assert_eq!(number(&mut conn, queued).await, 1234);
}

#[tokio::test]
async fn span_is_stored_only_if_it_continues_its_position_in_the_same_log() {
    let (_database, mut conn, queue) = prepared("positions_continue").await;
    assert!(!is_stored(&queue, &mut conn, "a", 0..3).await, "there is no position yet");
    revise(&queue, &mut conn, Vec::new()).await;
    for (log, span, expected, position) in
        [("a", 4..6, false, 3), ("b", 3..6, false, 3), ("a", 2..6, true, 6), ("a", 1..2, true, 6)]
    {
        assert_eq!(is_stored(&queue, &mut conn, log, span).await, expected);
        assert_eq!(number(&mut conn, STORED).await, position);
    }
}

#[tokio::test]
async fn position_advances_after_its_row_has_moved() {
    let (database, mut conn, queue) = prepared("positions_moved").await;
    let peer = LocalQueue::new(&Inbox::default(), "billing", SchemaName::default());
    let mut peer_conn = database.connect().await;
    revise(&queue, &mut conn, Vec::new()).await;
    assert!(is_stored(&queue, &mut conn, "a", 3..4).await);

    assert!(is_stored(&peer, &mut peer_conn, "a", 4..5).await);
    assert!(is_stored(&queue, &mut conn, "a", 5..6).await);

    // Other subscriptions' rows now occupy the place where this one was.
    run(&mut conn, "VACUUM FULL outbox.positions").await.unwrap();
    let others = "INSERT INTO outbox.positions (subscription_id, partition, subscription, stored_until, server, log)
                  SELECT gen_random_uuid(), '', 'other', '{7}', '', 'a' FROM generate_series(1, 20)";
    run(&mut conn, others).await.unwrap();
    assert!(!is_stored(&queue, &mut conn, "a", 7..8).await);
    assert!(is_stored(&queue, &mut conn, "a", 6..8).await);
    let deleted = "WITH others AS (DELETE FROM outbox.positions WHERE stored_until = '{7}' RETURNING 1)
                   SELECT count(*) FROM others";
    assert_eq!(number(&mut conn, deleted).await, 20);

    // The peer moves the row after the statement has taken its snapshot, while that waits for the lock.
    let mut direct = queue.clone();
    direct.set_direct(true);
    let mut tx = peer.begin(&mut peer_conn).await.unwrap();
    assert!(is_stored(&peer, &mut tx, "a", 8..9).await);
    let commit = async {
        let waiting =
            "SELECT count(*) FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid))";
        until("the statement waits for the lock", async || number(&mut tx, waiting).await == 1).await;
        tx.commit().await.unwrap();
    };
    assert!(tokio::join!(is_stored(&direct, &mut conn, "a", 8..12), commit).0);
    assert_eq!(number(&mut conn, STORED).await, 12);
}

#[tokio::test]
async fn table_of_0_1_5_is_unusable_until_it_is_migrated() {
    let (_database, mut conn, queue) = prepared("positions_released").await;
    revise(&queue, &mut conn, Vec::new()).await;
    let released = "ALTER TABLE outbox.positions DROP log;
                    UPDATE outbox.positions SET server = 'new', strict_until = now() + interval '1 hour'";
    run(&mut conn, released).await.unwrap();

    let migrations = ConsumerMigrations::new(Inbox::default(), SchemaName::default());
    let problem = migrations.problem(&mut conn).await.unwrap().unwrap();
    let expected = "migrations are pending for outbox.positions; run `outbox-relay migrate up` as their owner, or \
                    apply the SQL from `outbox-relay migrate roles`";
    assert_eq!(problem, expected);

    migrations.apply(&mut conn).await.unwrap();
    assert_eq!(migrations.problem(&mut conn).await.unwrap(), None);
    assert_eq!(number(&mut conn, "SELECT count(*) FROM outbox.positions WHERE server = ''").await, 1);
    assert!(is_stored(&queue, &mut conn, "a", 3..5).await);
    assert_eq!(number(&mut conn, STORED).await, 5);
}

#[tokio::test]
async fn every_jump_is_audited_and_a_certain_gap_stays_certain() {
    let (_database, mut conn, queue) = prepared("positions_jumps").await;
    let jump = |(kind, from)| Jump {
        partition: String::new(),
        from: Position::new(from),
        until: Position::new(from + 1),
        kind,
    };
    revise(&queue, &mut conn, [(JumpKind::Gap, 1), (JumpKind::PossibleGap, 2)].map(jump).into()).await;
    let [gap] = queue.positions().gaps(&mut conn).await.unwrap().try_into().unwrap();
    assert_eq!((gap.range().as_str(), gap.is_certain), ("1 to 2", true));
    assert_eq!(number(&mut conn, "SELECT count(DISTINCT action) FROM outbox.audit").await, 2);
}
