//! Tests of reading large rows, and unusual or malformed rows that only direct SQL can write.

use std::time::Duration;

use outbox_core::{Claimed, ReadRequest, Store as _, StoreErrorKind};
use outbox_fixtures::wait::until;
use outbox_pg::{PgConfig, PgStore};
use outbox_testkit::proxy::{FaultProxy, Mode};
use outbox_testkit::services::postgres::require_major;

use crate::database::{Database, run};
use crate::lane::{Reader, forward, ids, insert_with};

async fn read_all(reader: &mut Reader, max_bytes: usize) -> Vec<Vec<Claimed>> {
    let mut pages = Vec::new();
    loop {
        let batch = reader.lane.read(ReadRequest { max_bytes, ..forward(1000) }).await.unwrap();
        let complete = batch.complete;
        pages.push(batch.events);
        if complete {
            return pages;
        }
    }
}

#[tokio::test]
async fn malformed_row_is_flagged_without_affecting_other_rows() {
    let database = Database::migrated("odd_rows");
    let mut conn = database.connect().await;
    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    let valid = [
        "{\"n\":1e400}".to_owned(),
        nested(200),
        nested(5000),
        "null".to_owned(),
        "\"\"".to_owned(),
        "0".to_owned(),
        "[]".to_owned(),
        " {\"b\" : 1, \"b\": 2} ".to_owned(),
    ];
    for payload in &valid {
        insert_with(&mut conn, "sound", &format!("'{payload}'"), "NULL").await;
    }
    insert_with(&mut conn, "none", "'{}'", "'null'").await;
    let large = format!("'\"{}\"'", "secret".repeat(100_000));
    let headers = ["'[\"a\"]'", "'\"a\"'", "'1'", &large];
    for headers in headers {
        insert_with(&mut conn, "unsound", "'{}'", headers).await;
    }
    let bytes = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload_bytes) \
                 VALUES (' ', '🦀', 'שלום', ''), ('order', 'é', 'x', '\\x00'), ('order', E'e\\u0301', 'x', '\\xff')";
    run(&mut conn, bytes).await.unwrap();

    let mut reader = Reader::open(database.url()).await;
    let events = reader.read(100).await.events;
    assert_eq!(events.len(), valid.len() + 1 + headers.len() + 3);
    let (first, rest) = events.split_at(valid.len());
    for (event, payload) in first.iter().zip(&valid) {
        assert!(event.envelope.payload.data() == payload.as_bytes(), "changed: {:.40}", payload);
        assert_eq!(event.defect, None);
    }
    assert!(rest[0].defect.is_none() && rest[0].envelope.headers.is_empty(), "JSON null means no headers");
    for (event, headers) in rest[1..].iter().zip(headers) {
        let defect = event.defect.as_deref().unwrap_or_default();
        assert!(defect.starts_with("headers must be a JSON object"), "{headers:.40}: {defect:?}");
        assert!(defect.len() < 200 && !defect.contains("secret"), "{defect:.300}");
    }
    let bytes = &rest[1 + headers.len()..];
    let data: Vec<&[u8]> = bytes.iter().map(|event| &event.envelope.payload.data()[..]).collect();
    assert_eq!(data, [&b""[..], b"\0", b"\xff"]);
    assert!(bytes.iter().all(|event| event.defect.is_none()));
    assert_ne!(bytes[1].key, bytes[2].key, "composed and decomposed é are different aggregates");
}

#[tokio::test]
async fn page_byte_limit_applies_to_compressed_and_toasted_rows() {
    let database = Database::migrated("large_rows");
    let mut conn = database.connect().await;
    let noise = "(SELECT string_agg(md5(i::text), '') FROM generate_series(1, 6250) AS i)"; // 200 kB
    let kinds = [
        ("compressed", "('\"' || repeat('x', 200000) || '\"')::json".to_owned(), "NULL"),
        ("apart", format!("('\"' || {noise} || '\"')::json"), "NULL"),
        // These headers are large as JSON text but small once parsed. A page that they fill must not be reported as
        // complete.
        ("headers", "'1'".to_owned(), "('{\"a\":' || repeat(' ', 200000) || '\"b\"}')::json"),
    ];
    for (kind, payload, headers) in kinds {
        let mut written = Vec::new();
        for _ in 0..12 {
            written.push(insert_with(&mut conn, kind, &payload, headers).await);
        }
        let mut reader = Reader::open(database.url()).await;
        let pages = read_all(&mut reader, 500_000).await;
        let sizes: Vec<_> = pages.iter().map(Vec::len).collect();
        assert_eq!(sizes[..6], [2; 6], "{kind}: a third 200 kB row would exceed 500 kB");
        assert_eq!(ids(&pages.concat()), written, "{kind}");
        let mut alone = reader.open_another_lane().await;
        for id in &written[..3] {
            assert_eq!(ids(&alone.read(ReadRequest { max_bytes: 1, ..forward(10) }).await.unwrap().events), [*id]);
        }
        let events = pages.concat();
        reader.settle(&events).await;
        reader.release().await;
    }
}

#[tokio::test]
async fn row_larger_than_page_limit_is_read_alone() {
    let database = Database::migrated("row_larger_than_a_page");
    let mut conn = database.connect().await;
    let small = insert_with(&mut conn, "small", "'1'", "NULL").await;
    let large = insert_with(&mut conn, "large", "('\"' || repeat('x', 600000) || '\"')::json", "NULL").await;
    let last = insert_with(&mut conn, "small", "'2'", "NULL").await;
    let mut reader = Reader::open(database.url()).await;
    let pages: Vec<Vec<i64>> = read_all(&mut reader, 500_000).await.iter().map(|page| ids(page)).collect();
    assert_eq!(
        pages[..3],
        [vec![small], vec![large], vec![last]],
        "earlier rows are returned without waiting for the large row"
    );
}

mod slow {
    use super::*;

    /// With a short `transaction_timeout` and a slow network, a full page times out, so the lane must retry with smaller
    /// pages.
    #[tokio::test]
    async fn read_shrinks_page_after_transaction_timeout_on_postgres_17() {
        let database = Database::migrated("transaction_timeout");
        let mut conn = database.connect().await;
        require_major(database.url(), 17);
        let text = "to_json((SELECT string_agg(md5(random()::text), '') FROM generate_series(1, 1600)))";
        for _ in 0..40 {
            insert_with(&mut conn, "a", text, "NULL").await;
        }
        let proxy = FaultProxy::start(database.authority()).await.unwrap();
        let url = format!("{}?options[transaction_timeout]=1s", proxy.url_for(database.url()));
        let impatient = PgStore::new(&PgConfig::new(url), "impatient").unwrap();

        // A slow machine can make any call through `impatient` time out, so each is repeated.
        let mut reader = Reader::open(database.url()).await;
        until("the lane opens", async || {
            impatient.open_lane(&reader.ownership).await.map(|lane| reader.lane = lane).is_ok()
        })
        .await;

        // At 16 kB per 10 ms, reading all rows takes 1.3 s.
        proxy.set_mode(Mode::Latency(Duration::from_millis(10)));
        let (mut found, mut failures) = (Vec::new(), 0);
        until("smaller pages have returned all rows", async || {
            match reader.lane.read(forward(1000)).await {
                Ok(batch) => found.extend(ids(&batch.events)),
                Err(error) => {
                    assert_eq!(error.kind(), StoreErrorKind::Unavailable, "{error}");
                    failures += 1;
                }
            }
            found.len() >= 40
        })
        .await;
        assert!(failures > 0 && found.is_sorted());
    }
}
