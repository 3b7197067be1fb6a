//! Tests that changes that can lose events halt capture until an operator accepts the gap.

use outbox_pg::operator::Operator;
use outbox_pg::wal::{CaptureErrorKind, CaptureState, TableMapping};

use crate::wal::fixture::{Fixture, TABLE, insert, logical};

/// Asserts that capture halts with a gap, and that an event written meanwhile is copied once the gap is accepted.
async fn halts_then_resumes(pg: &Fixture, reason: &str, expected: &str) {
    let capture = pg.capture();
    capture.halts_with(reason).await;
    assert_eq!(pg.admin().status().await.unwrap().state, CaptureState::Gap);
    assert_eq!(pg.admin().wait().await.unwrap_err().kind(), CaptureErrorKind::Gap);
    pg.until("pg_replication_slots WHERE wal_status <> 'lost' AND confirmed_flush_lsn IS NOT NULL AND NOT active")
        .await;
    pg.sql(&insert("during")).await;
    assert_eq!(pg.event_types().await, "");

    let operator = Operator::default().with_reason("reviewed");
    if reason.contains("publication") {
        pg.accept().await;
    } else {
        let error = pg.admin().accept(&operator).await.unwrap_err().to_string();
        assert!(error.contains(reason) && error.contains("--force"), "{error}");
        pg.admin().force_accept(&operator).await.unwrap();
    }
    pg.expect(expected).await;
    assert_eq!(capture.health.halted(), None);
    let audit = pg.sql("SELECT action, reason, filter ->> 'gap' FROM outbox.audit ORDER BY id DESC LIMIT 1").await;
    assert!(audit.starts_with("wal accept|reviewed|") && audit.contains(reason), "{audit}");
    pg.caught_up().await;
    drop(capture);
    pg.until_slot_is_free().await;
    pg.sql("DELETE FROM outbox.events").await;
}

#[tokio::test]
async fn capture_halts_if_the_slot_is_lost_or_the_stored_wal_position_does_not_match_the_server() {
    let pg = Fixture::initialized().await;
    for (change, reason, expected) in [
        ("UPDATE outbox.capture_position SET lsn = 'FF/0'", "beyond the end of the WAL", "before during"),
        ("SELECT pg_drop_replication_slot('app')", "slot is missing", "during"),
        ("SELECT pg_replication_slot_advance('app', pg_current_wal_flush_lsn())", "slot is ahead", "during"),
        (
            "SELECT pg_drop_replication_slot('app'); UPDATE outbox.capture_position SET system_identifier = '1'",
            "system identifier changed",
            "during",
        ),
    ] {
        pg.sql(&insert("before")).await;
        pg.sql(change).await;
        halts_then_resumes(&pg, reason, expected).await;
    }
}

#[tokio::test]
async fn invalidated_slot_halts_capture() {
    let pg = Fixture::initialized().await;
    pg.set("max_slot_wal_keep_size", "1MB").await;
    assert!(pg.admin().status().await.unwrap().safe_bytes.is_some());
    while pg.sql("SELECT wal_status FROM pg_replication_slots").await != "lost" {
        pg.sql(&format!("{} SELECT pg_switch_wal(); CHECKPOINT", insert("lost"))).await;
    }
    halts_then_resumes(&pg, "slot was invalidated", "during").await;
}

#[tokio::test]
async fn changed_publication_halts_capture_even_if_reverted() {
    let pg = Fixture::initialized().await;
    let replace = format!("ALTER TABLE outboxevent RENAME TO former; {TABLE}");
    for (change, repair) in [
        ("ALTER PUBLICATION app SET (publish = '')", "ALTER PUBLICATION app SET (publish = 'insert')"),
        ("ALTER PUBLICATION app DROP TABLE outboxevent", "ALTER PUBLICATION app ADD TABLE outboxevent"),
        (&replace, "ALTER PUBLICATION app SET TABLE outboxevent"),
    ] {
        for statement in [&insert("before"), change, &insert("lost")] {
            pg.sql(statement).await;
        }
        assert!(pg.admin().status().await.unwrap().gap_reason.is_some(), "{change}");
        pg.sql(repair).await;
        halts_then_resumes(&pg, "publication or one of its tables changed", "before during").await;
    }
}

#[tokio::test]
async fn running_capture_notices_a_dropped_publication_and_an_unlogged_partition() {
    let ddl = format!("{TABLE} PARTITION BY LIST (type); CREATE TABLE rest PARTITION OF outboxevent DEFAULT");
    let pg = Fixture::with(logical(), &ddl).await;
    pg.init().await;
    let capture = pg.capture();
    pg.caught_up().await;
    pg.sql("DROP PUBLICATION app").await;
    pg.sql(&insert("lost")).await;
    capture.halts_with("publication was dropped").await;
    pg.publish().await;
    let error = pg.admin().accept(&Default::default()).await.unwrap_err().to_string();
    assert!(error.contains("--force"), "{error}");
    assert_eq!(error.contains("would be lost"), pg.server.binaries().major < 18, "{error}");
    pg.admin().force_accept(&Default::default()).await.unwrap();
    pg.sql(&insert("after")).await;
    pg.expect("after").await;

    pg.sql("CREATE UNLOGGED TABLE fast PARTITION OF outboxevent FOR VALUES IN ('fast')").await;
    capture.halts_with("one of its tables changed").await;
    assert!(pg.admin().accept(&Default::default()).await.unwrap_err().to_string().contains("fast is unlogged"));
}

#[tokio::test]
async fn accepting_a_gap_fails_while_a_source_table_is_missing_from_the_publication() {
    let mut pg = Fixture::initialized().await;
    for (change, table) in [
        (&*format!("DROP TABLE outboxevent; {TABLE}"), "outboxevent"),
        ("CREATE TABLE child () INHERITS (outboxevent)", "child"),
    ] {
        pg.sql(change).await;
        let error = pg.admin().accept(&Default::default()).await.unwrap_err().to_string();
        assert!(error.contains(table) && error.contains("not in publication app"), "{error}");
        pg.sql(&format!("ALTER PUBLICATION app ADD TABLE {table}")).await;
        if table == "child" {
            pg.config.tables.push(TableMapping::new("public.child"));
        }
        pg.accept().await;
    }
}

#[tokio::test]
async fn slot_lost_while_capture_is_halted_reports_data_loss_and_requires_force_to_resume() {
    let pg = Fixture::initialized().await;
    let capture = pg.capture();
    pg.caught_up().await;
    pg.sql("ALTER PUBLICATION app SET (publish = 'insert')").await;
    capture.halts_with("one of its tables changed").await;
    let harmless = pg.admin().status().await.unwrap().gap_reason.unwrap();
    assert!(harmless.contains("uncopied events begin") && !harmless.contains("data loss"), "{harmless}");

    pg.until_slot_is_free().await;
    pg.sql(&insert("lost")).await;
    pg.sql("SELECT pg_drop_replication_slot('app')").await;
    capture.halts_with("data loss: the replication slot is missing").await;
    pg.until("pg_replication_slots WHERE confirmed_flush_lsn IS NOT NULL AND NOT active").await;
    pg.sql(&insert("retained")).await;
    let reason = pg.admin().status().await.unwrap().gap_reason.unwrap();
    assert!(reason.starts_with("data loss") && reason.ends_with(&harmless), "{reason}");
    let error = pg.admin().accept(&Operator::default()).await.unwrap_err().to_string();
    assert!(error.contains(&reason) && error.contains("--force"), "{error}");
    pg.admin().force_accept(&Operator::default()).await.unwrap();
    pg.expect("retained").await;
}

#[tokio::test]
async fn transaction_that_the_server_cannot_send_is_skipped_with_an_audit_row() {
    // The output function of this type fails, as it does for a 540 MB `bytea` value.
    let ddl = format!(
        "{TABLE}; CREATE TYPE unprintable;
         CREATE FUNCTION unprintable_in(cstring) RETURNS unprintable LANGUAGE internal STRICT AS 'int4in';
         CREATE FUNCTION unprintable_out(unprintable) RETURNS cstring LANGUAGE internal STRICT AS 'trigger_out';
         CREATE TYPE unprintable (INPUT = unprintable_in, OUTPUT = unprintable_out, LIKE = integer);
         ALTER TABLE outboxevent ADD unmapped unprintable"
    );
    let pg = Fixture::with(logical(), &ddl).await;
    pg.init().await;
    let operator = Operator::default().with_reason("too large");
    pg.sql(&insert("a")).await;
    pg.sql("INSERT INTO outboxevent (type, unmapped) VALUES ('b', NULL), ('skipped', '1')").await;
    pg.sql(&insert("c")).await;
    assert!(pg.admin().skip(&operator).await.unwrap_err().to_string().contains("nothing was skipped"));

    let capture = pg.capture();
    capture.halts_with("wal skip").await;
    pg.admin().skip(&operator).await.unwrap();
    pg.expect("a b c").await;
    let audit = pg.sql("SELECT action, reason, filter ->> 'gap' FROM outbox.audit ORDER BY id DESC LIMIT 1").await;
    assert!(audit.starts_with("wal skip|too large|") && audit.contains("cannot display"), "{audit}");
}
