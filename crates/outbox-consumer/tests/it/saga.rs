//! A saga with a timer, written as a user would: no clone or conversion is there only to satisfy the compiler.

use std::time::Duration;

use outbox_consumer::{Cancellation, Consumer, Context, Event, EventId};
use serde::{Deserialize, Serialize};
use sqlx::PgConnection;

use crate::fixture::{Case, ENTRIES, Replica, event_of};

struct Shop {
    currency: String,
    payment_period: Duration,
}

#[derive(Deserialize, Event)]
#[event(aggregate_type = "order", event_type = "placed")]
struct Placed(#[event(aggregate_id)] i32);

#[derive(Deserialize, Event)]
#[event(aggregate_type = "order", event_type = "paid")]
struct Paid(#[event(aggregate_id)] i32);

#[derive(Serialize, Event)]
#[event(aggregate_type = "order", event_type = "expired")]
struct Expired {
    #[event(aggregate_id)]
    order: i32,
}

#[derive(Serialize, Event)]
#[event(aggregate_type = "order", event_type = "billed")]
struct Billed {
    #[event(aggregate_id)]
    order: i32,
    currency: String,
}

async fn start_timer(Placed(order): Placed, cx: &mut Context<Shop>) -> anyhow::Result<()> {
    let timer = cx.outbox().enqueue_in(cx.state().payment_period, &Expired { order }).await?;

    sqlx::query("INSERT INTO orders (id, currency, cause, timer) VALUES ($1, $2, $3, $4)")
        .bind(order)
        .bind(&cx.state().currency)
        .bind(cx.event().event_id)
        .bind(timer)
        .execute(cx.db())
        .await?;
    Ok(())
}

async fn cancel_timer(Paid(order): Paid, cx: &mut Context<Shop>) -> anyhow::Result<()> {
    let timer: EventId = sqlx::query_scalar("SELECT timer FROM orders WHERE id = $1 AND currency = $2")
        .bind(order)
        .bind(&cx.state().currency)
        .fetch_one(cx.db())
        .await?;
    anyhow::ensure!(cx.outbox().cancel(timer).await? == Cancellation::Cancelled, "the order has expired");

    cx.outbox().enqueue(&Billed { order, currency: cx.state().currency.clone() }).await?;

    let shop = cx.state();
    Ok(book(cx.db(), &shop.currency).await?)
}

async fn book(db: &mut PgConnection, entry: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO ledger (entry) VALUES ($1)").bind(entry).execute(db).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn payment_cancels_the_timer_of_its_order() {
    let case = Case::new();
    case.query("CREATE TABLE orders (id int, currency text, cause uuid, timer uuid)");
    let shop = Shop { currency: "EUR".to_owned(), payment_period: Duration::from_secs(86_400) };
    let builder = Consumer::builder_with_state("test", case.database(), case.queue.subscriber(), shop);
    let _replica = Replica::start(builder.handle(start_timer).handle(cancel_timer));

    case.queue.send(&event_of(1, "placed", 1));
    case.queue.send(&event_of(2, "placed", 2));
    case.queue.send(&event_of(1, "paid", 1));
    case.wait_until_drained();

    assert_eq!(case.query(ENTRIES), "EUR");
    assert_eq!(case.query("SELECT aggregate_id, payload->>'currency' FROM outbox.events"), "1|EUR");
    assert_eq!(case.query("SELECT string_agg(aggregate_id, ' ') FROM outbox.scheduled"), "2");
}

#[tokio::test]
async fn event_ids_are_bound_and_read_in_arrays_and_options() {
    let case = Case::new();
    let mut db = case.database().connect().await.unwrap();
    let id: EventId = "0190a6e4-0000-7000-8000-00000000002a".parse().unwrap();

    let row: (Vec<EventId>, Option<EventId>, Option<EventId>) = sqlx::query_as("SELECT $1, $2, $3")
        .bind(vec![id])
        .bind(Some(id))
        .bind(None::<EventId>)
        .fetch_one(&mut db)
        .await
        .unwrap();
    assert_eq!(row, (vec![id], Some(id), None));
}
