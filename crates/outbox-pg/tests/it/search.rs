//! Tests of event search: paging across tables and history partitions, time budgets and truncation.

use std::time::Duration;

use outbox_pg::SchemaName;
use outbox_pg::events::{self, Record, Search, State};
use outbox_pg::operator::Selector;
use sqlx::PgConnection;

use crate::database::{Database, number, run};

/// Fetches all pages, round-tripping the cursor through its text form. Also returns how many pages hit the time budget.
async fn all(conn: &mut PgConnection, mut search: Search) -> (Vec<Record>, usize) {
    let (mut records, mut cut_short) = (Vec::new(), 0);
    loop {
        let mut tx = events::snapshot(conn, Duration::from_secs(60)).await.unwrap();
        let page = events::search(&mut tx, &SchemaName::default(), &search).await.unwrap();
        tx.commit().await.unwrap();
        records.extend(page.records);
        cut_short += usize::from(page.cut_short);
        let Some(next) = page.next else { return (records, cut_short) };
        search.cursor = Some(next.to_string().parse().unwrap());
    }
}

#[tokio::test]
async fn every_event_is_returned_once_at_any_page_size() {
    let database = Database::migrated("search_pages");
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let setup = r#"
        SET search_path = outbox;
        SELECT enqueue('order', '1', 'e' || n, '"żółw"') FROM generate_series(1, 4) AS n;
        INSERT INTO retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked)
          SELECT id, event_id, bucket, aggregate_type, aggregate_id, id = 1 FROM events WHERE id < 3;
        INSERT INTO scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
          VALUES ('order', '1', 's', '"żółw"', now());
        INSERT INTO dead_letters SELECT 7, gen_random_uuid(), 'order', '1', 'd', '"żółw"', NULL, NULL, NULL, now(), 1,
          'failed', 'refused' FROM generate_series(1, 2);
        CREATE TABLE h2 PARTITION OF history FOR VALUES FROM ('2020-01-05') TO ('2020-01-07');
        CREATE TABLE h1 PARTITION OF history FOR VALUES FROM ('2020-01-03') TO ('2020-01-05');
        INSERT INTO history SELECT n, gen_random_uuid(), 'order', '1', 'h' || n, '"żółw"', NULL, NULL, NULL, now(), 1,
          date '2019-12-31' + n FROM generate_series(1, 6) AS n"#;
    run(&mut conn, setup).await.unwrap();
    let search = |limit| Search::new(Selector::default(), limit, Duration::ZERO);
    let types =
        |records: Vec<Record>| records.into_iter().map(|record| record.event_type).collect::<Vec<_>>().join(" ");
    for limit in [1, 2, 3, 100] {
        assert_eq!(types(all(&mut conn, search(limit)).await.0), "e2 e1 d d s e4 e3 h6 h5 h4 h3 h2 h1", "{limit}");
    }
    for (state, expected) in State::ALL.iter().zip(["e4 e3", "e2", "e1", "s", "d d", "h6 h5 h4 h3 h2 h1"]) {
        let mut search = search(100);
        search.state = Some(*state);
        assert_eq!(types(all(&mut conn, search).await.0), expected);
    }
    for record in all(&mut conn, search(100)).await.0 {
        let found = events::at(&mut conn, &schema, record.event_id, record.cursor).await.unwrap();
        assert_eq!(found.as_ref(), Some(&record));
        for (length, payload, truncated) in [(3, "\"żó", true), (6, "\"żółw\"", false)] {
            let content = events::content(&mut conn, &schema, &record, length).await.unwrap();
            assert_eq!((content.payload.as_deref(), content.truncated), (Some(payload), truncated));
        }
    }
}

#[tokio::test]
async fn search_that_runs_out_of_time_resumes_without_gaps() {
    let database = Database::migrated("search_budget");
    let mut conn = database.connect().await;
    // The fill factor gives each history row its own block, so that the rows span two chunks.
    let setup = "
        ALTER TABLE outbox.history_default SET (fillfactor = 10);
        INSERT INTO outbox.events (id, aggregate_type, aggregate_id, event_type, payload) OVERRIDING SYSTEM VALUE
          SELECT n * 1000, 'order', '1', 'e', to_json(repeat('x', 1000)) FROM generate_series(1, 4500) AS n;
        INSERT INTO outbox.history SELECT id, event_id, 'order', '1', 'e', payload, NULL, NULL, NULL, now(), 1
          FROM outbox.events ORDER BY id";
    run(&mut conn, setup).await.unwrap();
    for state in [State::Pending, State::Published] {
        let mut search = Search::new(Selector::default(), 10_000, Duration::ZERO);
        search.state = Some(state);
        let (records, cut_short) = all(&mut conn, search).await;
        assert!(cut_short > 0, "{state:?}");
        assert!(records.iter().map(|record| record.id / 1000).eq((1..=4500).rev()), "{state:?}");
    }

    let mut search = Search::new(Selector::default(), 1_000, Duration::ZERO);
    search.state = Some(State::Published);
    let (records, _) = all(&mut conn, search).await;
    assert!(records.iter().map(|record| record.id / 1000).eq((1..=4500).rev()), "pages that end within a chunk");
}

#[tokio::test]
async fn published_events_are_newest_first_wherever_their_rows_are_stored() {
    let database = Database::migrated("search_order");
    let mut conn = database.connect().await;
    // Three events share each time, and the first ID is published last.
    let setup = "
        INSERT INTO outbox.history
        SELECT n % 30 + 1, gen_random_uuid(), 'order', '1', 'e', '1', NULL, NULL, NULL, now(), 1,
               timestamptz '2020-01-01Z' + n / 3 * interval '1.000001 s'
          FROM generate_series(1, 30) AS n ORDER BY n * 7 % 30";
    run(&mut conn, setup).await.unwrap();
    let expected: Vec<i64> = std::iter::once(1).chain((2..=30).rev()).collect();

    for limit in [1, 2, 7, 100] {
        let (records, _) = all(&mut conn, Search::new(Selector::default(), limit, Duration::ZERO)).await;
        let ids: Vec<i64> = records.iter().map(|record| record.id).collect();
        assert_eq!(ids, expected, "{limit}");
    }
}

#[tokio::test]
async fn history_is_paged_without_temporary_files_and_searched_through_the_optional_indexes() {
    let database = Database::migrated("search_history");
    let mut conn = database.connect().await;
    let setup = "
        INSERT INTO outbox.history SELECT n, lpad(to_hex(n), 32, '0')::uuid, 'order', n, 'e', '1', NULL, NULL, NULL, now(), 1
          FROM generate_series(1, 20000) AS n;
        ANALYZE outbox.history";
    run(&mut conn, setup).await.unwrap();
    let search = |selector| Search::new(selector, 20, Duration::from_secs(3_600));

    run(&mut conn, "SET work_mem = '64kB'; SET temp_file_limit = 0").await.unwrap();
    let mut tx = events::snapshot(&mut conn, Duration::from_secs(60)).await.unwrap();
    let page = events::search(&mut tx, &SchemaName::default(), &search(Selector::default())).await.unwrap();
    assert_eq!(page.records.first().map(|record| record.id), Some(20_000));
    tx.commit().await.unwrap();

    let manual = include_str!("../../../../docs/operations/redrive.md");
    let indexes: String = manual.lines().filter(|line| line.starts_with("CREATE INDEX")).collect();
    run(&mut conn, &format!("RESET ALL; {indexes}")).await.unwrap();
    let by_event_id = Selector::default().with_event_ids([uuid::Uuid::from_u128(7).into()]);
    for (selector, index) in [(by_event_id, "event_id"), (Selector::default().with_aggregate_id("7"), "aggregate_id")] {
        let mut tx = events::snapshot(&mut conn, Duration::from_secs(60)).await.unwrap();
        let page = events::search(&mut tx, &SchemaName::default(), &search(selector)).await.unwrap();
        assert_eq!(page.records.iter().map(|record| record.id).collect::<Vec<_>>(), [7]);

        let scans = format!("SELECT pg_stat_get_xact_numscans('outbox.history_default_{index}_idx'::regclass)");
        assert!(number(&mut tx, &scans).await > 0, "{index}");
        tx.commit().await.unwrap();
    }
}
