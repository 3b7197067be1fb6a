//! Writes events with tokio-postgres, alone or from a pool of deadpool-postgres.

use serde_json::{Value, json};
use tokio_postgres::{Client, Error, Transaction};
use uuid::Uuid;

const ENQUEUE: &str = "SELECT outbox.enqueue(aggregate_type => 'order', aggregate_id => $1,
                                             event_type => $2, payload => $3, headers => $4)";
const SCHEDULE: &str = "INSERT INTO outbox.scheduled (aggregate_type, aggregate_id, event_type, payload, due_at)
                        VALUES ('order', $1, $2, $3, now() + make_interval(days => $4))";
const IMPORT: &str = "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
                      SELECT 'order', event ->> 'order', 'order.imported', event
                        FROM json_array_elements($1) WITH ORDINALITY AS many (event, place) ORDER BY place";

/// Takes the caller's open transaction: a client or a pool does not compile.
pub(crate) async fn enqueue(
    tx: &Transaction<'_>,
    order: &str,
    event_type: &str,
    payload: Value,
    headers: Option<Value>,
) -> Result<Uuid, Error> {
    tx.query_one(ENQUEUE, &[&order, &event_type, &payload, &headers]).await?.try_get(0)
}

pub(crate) async fn pay(client: &mut Client) -> Result<Uuid, Error> {
    let mut tx = client.transaction().await?;
    tx.execute("INSERT INTO orders (id, state) VALUES (17, 'paid')", &[]).await?;
    let (paid, headers) = (json!({ "order": 17, "customer": "Zoë" }), json!({ "tenant": "acme" }));
    let event_id = enqueue(&tx, "17", "order.paid", paid, Some(headers)).await?;
    tx.execute(SCHEDULE, &[&"17", &"order.review", &json!({ "order": 17 }), &7]).await?;

    // Bind a batch as one value: a statement is limited to 65,535 parameters.
    let many: Vec<Value> = (0..20_000).map(|n| json!({ "order": n })).collect();
    tx.execute(IMPORT, &[&Value::from(many)]).await?;

    // An invalid event aborts the transaction. Use a savepoint to recover.
    let savepoint = tx.savepoint("event").await?;
    match enqueue(&savepoint, "17", "", json!({}), None).await {
        Ok(_) => savepoint.commit().await?,
        Err(error) => {
            savepoint.rollback().await?;
            let constraint = error.as_db_error().and_then(|error| error.constraint());
            println!("refused: {constraint:?}"); // events_event_type
        }
    }
    tx.commit().await?;

    let tx = client.transaction().await?;
    tx.execute("INSERT INTO orders (id, state) VALUES (18, 'paid')", &[]).await?;
    enqueue(&tx, "18", "order.paid", json!({ "order": 18 }), None).await?;
    drop(tx); // without a commit: discards the order and the event
    Ok(event_id)
}
