//! A consumer with the application's own pool and inbox.

use outbox_consumer::{Context, HandlerResult, SchemaName};
use outbox_pg::inbox::Inbox;
use sqlx::postgres::{PgConnectOptions, PgPool};

use crate::fixture::{Case, ENTRIES, Placed, Replica, event, write};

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
    let replica = Replica::start(builder.on(write_application_name)).ready();
    case.queue.send(&event("placed", 1));
    case.wait_for(ENTRIES, "own");
    case.wait_for("SELECT count(*), to_regnamespace('inbox') FROM received.processed_events", "1|");
    replica.stop().await;
}
