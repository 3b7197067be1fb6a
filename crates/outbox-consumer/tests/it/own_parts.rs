//! A consumer with the application's own pool and inbox.

use outbox_consumer::{Consumer, Context, HandlerResult, PgConfig, SchemaName};
use outbox_pg::inbox::{DEFAULT_RETENTION, Inbox};
use sqlx::Executor as _;
use sqlx::postgres::{PgConnectOptions, PgPool, PgPoolOptions};

use crate::fixture::{Case, ENTRIES, Placed, Replica, event, placed, write};

async fn write_application_name(_: Placed, cx: &mut Context) -> HandlerResult {
    let name: String = sqlx::query_scalar("SHOW application_name").fetch_one(cx.db()).await?;
    write(cx, &name).await
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_use_the_given_pool_and_inbox() {
    let case = Case::unmigrated();
    let options = case.db.url.parse::<PgConnectOptions>().unwrap().application_name("own");
    let inbox = Inbox::new(SchemaName::new("received").unwrap());
    let builder = case.builder().with_pool(PgPool::connect_lazy_with(options)).with_inbox(inbox);
    let replica = Replica::start(builder.handle(write_application_name)).ready();
    case.queue.send(&event("placed", 1));
    case.wait_for(ENTRIES, "own");
    case.wait_for("SELECT count(*), to_regnamespace('inbox') FROM received.processed_events", "1|");
    replica.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn handlers_get_the_settings_of_a_copied_pool_but_not_its_limit() {
    let case = Case::new();
    case.query("CREATE SCHEMA shop; CREATE TABLE shop.ledger (entry text)");

    // Like the pool of a `#[sqlx::test]`, this one has a parent.
    let single = PgPoolOptions::new().max_connections(1);
    let parent = single.clone().connect_lazy(&case.db.url).unwrap();
    let in_shop = single
        .parent(parent)
        .after_connect(|conn, _| Box::pin(async move { conn.execute("SET search_path = shop").await.map(drop) }));
    let pool = in_shop.connect_lazy(&case.db.url).unwrap();
    let _only_connection = pool.acquire().await.unwrap();

    let builder = Consumer::builder("test", PgConfig::from_pool(&pool), case.queue.subscriber());
    let _replica = Replica::start(builder.handle(placed));
    case.queue.send(&event("placed", 1));
    case.wait_for("SELECT entry FROM shop.ledger", "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn purge_of_the_whole_inbox_leaves_out_consumers_with_their_own_retention() {
    let case = Case::new();
    Replica::start(case.builder().handle(placed).with_inbox_retention(None)).ready().stop().await;
    case.query("DELETE FROM inbox.replicas");
    case.query(
        "INSERT INTO inbox.processed_events SELECT name, gen_random_uuid(), now() - interval '1 year' \
         FROM unnest('{test,source:consumer_billing,own_client}'::text[]) AS name",
    );

    let mut conn = case.database().connect().await.unwrap();
    assert_eq!(Inbox::default().purge(&mut conn, DEFAULT_RETENTION).await.unwrap(), 1);
    let names = "SELECT string_agg(consumer, ' ' ORDER BY consumer) FROM inbox.processed_events";
    assert_eq!(case.query(names), "source:consumer_billing test");
}
