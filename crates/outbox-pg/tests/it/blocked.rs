//! Tests of listing, retrying and skipping blocked events. Each action is one transaction and is safe to run
//! concurrently.

use std::time::Duration;

use outbox_core::{EventId, Store as _};
use outbox_fixtures::committed;
use outbox_fixtures::tier::workload;
use outbox_pg::blocked::{list, retry, skip};
use outbox_pg::operator::{Changed, Operator, Selector};
use outbox_pg::{Outbox, PgConfig, PgStore, SchemaName, migrate, retries};
use sqlx::{AssertSqlSafe, PgConnection};
use uuid::Uuid;

use crate::database::{Database, event, run};

/// Creates six events. The first four are blocked and have two aggregate types; the fifth is waiting for a retry.
async fn prepared(name: &str) -> (Database, Vec<EventId>) {
    let database = Database::migrated(name);
    let mut conn = database.connect().await;
    let events = ["a", "b", "c", "d", "e", "f"].map(event);
    let ids = committed!(&mut conn, |tx| Outbox::default().enqueue_many(tx, &events)).await.unwrap();
    run(
        &mut conn,
        "INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, attempts, crashes, blocked, \
           last_error_kind, last_error, next_attempt_at) \
         SELECT id, event_id, bucket, CASE WHEN id % 2 = 0 THEN 'even' ELSE 'odd' END, id::text, 3, 1, id <= 4, 'failed', \
           'refused ' || id, now() + interval '1 hour' FROM outbox.events WHERE id <= 5",
    )
    .await
    .unwrap();
    (database, ids)
}

async fn rows(conn: &mut PgConnection, sql: &str) -> Vec<String> {
    sqlx::query_scalar(AssertSqlSafe(sql)).fetch_all(conn).await.unwrap()
}

const RETRIES: &str = "SELECT concat_ws(' ', id, attempts, crashes, blocked, next_attempt_at <= now(), last_error) \
                         FROM outbox.retries ORDER BY id";

fn of_type(name: &str) -> Selector {
    Selector::default().with_aggregate_type(name)
}

fn operator() -> Operator {
    Operator::default().with_os_user("ewa").with_reason("mended")
}

#[tokio::test]
async fn blocked_and_retrying_events_are_listed_by_page_and_selector() {
    let (database, ids) = prepared("blocked_list").await;
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let all = list(&mut conn, &schema, &Selector::default(), 0, 100).await.unwrap();
    assert_eq!(all.iter().map(|event| event.event_id).collect::<Vec<_>>(), ids[..4]);
    assert_eq!((all[0].attempts, all[0].crashes, all[0].kind.as_str()), (3, 1, "failed"));
    assert_eq!((all[0].error.as_str(), all[0].event_type.as_str()), ("refused 1", "a"));
    let page = list(&mut conn, &schema, &Selector::default(), all[1].id, 1).await.unwrap();
    assert_eq!(page.iter().map(|event| event.id).collect::<Vec<_>>(), [all[2].id]);
    let ids_of = |found: Vec<outbox_pg::blocked::Blocked>| found.iter().map(|event| event.id).collect::<Vec<_>>();
    assert_eq!(ids_of(list(&mut conn, &schema, &of_type("even"), 0, 100).await.unwrap()), [2, 4]);
    let one = of_type("odd").with_aggregate_id("3");
    assert_eq!(ids_of(list(&mut conn, &schema, &one, 0, 100).await.unwrap()), [3]);
    let of_event = Selector::default().with_event_type("d").with_kind("failed");
    assert_eq!(ids_of(list(&mut conn, &schema, &of_event, 0, 100).await.unwrap()), [4]);
    let none = Selector::default().with_event_ids([ids[4], EventId::from_uuid(Uuid::nil())]);
    assert!(
        list(&mut conn, &schema, &none, 0, 100).await.unwrap().is_empty(),
        "an event awaiting a retry is not blocked"
    );

    let mut waiting = async |selector: &Selector, next_attempt: &str| {
        run(&mut conn, &format!("UPDATE outbox.retries SET next_attempt_at = {next_attempt}")).await.unwrap();
        retries::list(&mut conn, &schema, selector, 0, 100).await.unwrap()
    };
    let found = waiting(&none, "now() + interval '1 hour'").await;
    assert_eq!(
        found.iter().map(|event| (event.id, event.attempts, event.error.as_str())).collect::<Vec<_>>(),
        [(5, 3, "refused 5")]
    );
    assert_eq!(found[0].due_in.unwrap().as_secs() / 60, 59);
    assert!(waiting(&of_type("even"), "now()").await.is_empty());
    for (next_attempt, due_in) in
        [("now()", Some(Duration::ZERO)), ("'-infinity'", Some(Duration::ZERO)), ("'infinity'", None)]
    {
        assert_eq!(waiting(&Selector::default(), next_attempt).await[0].due_in, due_in, "{next_attempt}");
    }
}

#[tokio::test]
async fn each_change_to_waiting_events_changes_the_operator_mark() {
    let (database, _) = prepared("blocked_mark").await;
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let store = PgStore::new(&PgConfig::new(database.url()), "test").unwrap();
    let mut marks = vec![store.operator_mark("default").await.unwrap()];

    retry(&mut conn, &schema, &of_type("absent"), &operator(), 0).await.unwrap();
    assert_eq!(store.operator_mark("default").await.unwrap(), marks[0], "no event was changed");

    retry(&mut conn, &schema, &of_type("odd"), &operator(), 0).await.unwrap();
    marks.push(store.operator_mark("default").await.unwrap());
    skip(&mut conn, &schema, &of_type("even"), &operator(), 0).await.unwrap();
    marks.push(store.operator_mark("default").await.unwrap());
    retries::retry_now(&mut conn, &schema, &Selector::default(), &operator(), 0).await.unwrap();
    marks.push(store.operator_mark("default").await.unwrap());

    marks.dedup();
    assert_eq!(marks.len(), 4, "{marks:?}");
    store.close().await;
}

#[tokio::test]
async fn retry_resets_attempts_while_skip_creates_dead_letters_and_both_are_audited() {
    let (database, ids) = prepared("blocked_change").await;
    let (mut conn, schema) = (database.connect().await, SchemaName::default());
    let done = retry(&mut conn, &schema, &of_type("odd"), &operator(), 0).await.unwrap();
    assert_eq!(done, Changed::new(2, None));
    let again = retry(&mut conn, &schema, &of_type("odd"), &operator(), 0).await.unwrap();
    assert_eq!(again.affected, 0, "the events are no longer blocked");
    let one = Selector::default().with_event_ids([ids[1]]);
    assert_eq!(skip(&mut conn, &schema, &one, &Operator::default(), 0).await.unwrap().affected, 1);
    assert_eq!(skip(&mut conn, &schema, &one, &Operator::default(), 0).await.unwrap().affected, 0);
    let left = ["1 0 0 f t refused 1", "3 0 0 f t refused 3", "4 3 1 t f refused 4", "5 3 1 f f refused 5"];
    assert_eq!(rows(&mut conn, RETRIES).await, left);
    assert_eq!(rows(&mut conn, "SELECT id::text FROM outbox.events ORDER BY id").await, ["1", "3", "4", "5", "6"]);
    let dead = "SELECT concat_ws(' ', event_id, event_type, attempts, reason_kind, reason, payload) \
                  FROM outbox.dead_letters";
    let expected = format!("{} b 3 failed refused 2 ", ids[1]);
    let dead = rows(&mut conn, dead).await;
    assert!(dead.len() == 1 && dead[0].starts_with(&expected), "{dead:?}");
    let audit = "SELECT concat_ws(' | ', replace(who, session_user, 'me'), os_user, action, filter, affected, reason) \
                   FROM outbox.audit ORDER BY id";
    let by_id = format!("me | blocked skip | {{\"event_ids\":[\"{}\"]}} | 1", ids[1]);
    let by_type = "me | ewa | blocked retry | {\"aggregate_types\":[\"odd\"]} | 2 | mended";
    assert_eq!(rows(&mut conn, audit).await, [by_type, &by_id], "an action without effect is not audited");
}

// Retries and a skip race over many rounds. Exactly one of them must change each event.
#[tokio::test(flavor = "multi_thread")]
async fn each_blocked_event_is_changed_once_when_operators_retry_and_skip_concurrently() {
    let (database, _) = prepared("blocked_two").await;
    let schema = SchemaName::default();
    let mut conn = database.connect().await;
    let mut one = database.connect().await;
    let mut two = database.connect().await;
    let mut three = database.connect().await;
    for round in 0..workload(5, 20, 20) {
        run(
            &mut conn,
            "DELETE FROM outbox.retries; DELETE FROM outbox.dead_letters; \
             INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload) \
             SELECT 'order', i::text, 'e', '1' FROM generate_series(1, 50) AS i; \
             INSERT INTO outbox.retries (id, event_id, bucket, aggregate_type, aggregate_id, blocked) \
             SELECT id, event_id, bucket, aggregate_type, aggregate_id, true FROM outbox.events",
        )
        .await
        .unwrap();
        let blocked: i64 =
            sqlx::query_scalar("SELECT count(*) FROM outbox.retries").fetch_one(&mut conn).await.unwrap();
        let (all, anonymous) = (Selector::default(), Operator::default());
        let (retried, skipped, again) = tokio::join!(
            retry(&mut one, &schema, &all, &anonymous, 0),
            skip(&mut two, &schema, &all, &anonymous, 0),
            retry(&mut three, &schema, &all, &anonymous, 0),
        );
        let (freed, skipped) = (retried.unwrap().affected + again.unwrap().affected, skipped.unwrap().affected);
        assert_eq!(i64::try_from(freed + skipped).unwrap(), blocked, "round {round}");
        let counts = "SELECT concat_ws(' ', (SELECT count(*) FROM outbox.dead_letters), \
                        (SELECT count(*) FROM outbox.retries WHERE NOT blocked), \
                        (SELECT count(*) FROM outbox.retries WHERE blocked))";
        assert_eq!(rows(&mut conn, counts).await, [format!("{skipped} {freed} 0")], "round {round}");
    }
}

#[tokio::test]
async fn relay_and_operator_roles_can_manage_blocked_events() {
    for role in ["outbox_relay", "outbox_operator"] {
        let (database, _) = prepared("blocked_rights").await;
        let (mut conn, schema) = (database.connect().await, SchemaName::default());
        run(&mut conn, &migrate::roles_sql(&schema)).await.unwrap();
        run(&mut conn, &format!("SET SESSION AUTHORIZATION {role}")).await.unwrap();
        assert_eq!(list(&mut conn, &schema, &Selector::default(), 0, 9).await.unwrap().len(), 4);
        assert_eq!(retry(&mut conn, &schema, &of_type("odd"), &operator(), 0).await.unwrap().affected, 2);
        let even = of_type("even").with_event_type("b");
        assert_eq!(skip(&mut conn, &schema, &even, &operator(), 0).await.unwrap().affected, 1);
    }
}
