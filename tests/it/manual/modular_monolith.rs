//! The `modular-monolith` example keeps each invoice consistent with its order, even if the process is killed.

use std::process::Stdio;

use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::binary;

const ORDERS: i64 = 20;

/// Adds one item to each order per round. The item's price in cents equals the order number.
async fn order(program: &mut Child, rounds: usize) {
    let lines: String = (1..=ORDERS).map(|order| format!("{order} {order}\n")).collect();
    program.stdin.as_mut().unwrap().write_all(lines.repeat(rounds).as_bytes()).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn modular_monolith_bills_each_change_once_and_in_order() {
    let db = Database::shared("monolith");
    let path = binary().with_file_name("modular-monolith");
    let start = || -> Child {
        let mut command = Command::new(&path);
        command.arg(db.url()).stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
    };
    let placed = "SELECT coalesce(sum(version), 0)::bigint FROM orders";
    let mut first = start();
    // Submit more items than the process can handle before it is killed.
    order(&mut first, 100).await;
    until("billing lags behind the orders", async || {
        order(&mut first, 1).await;
        db.count("events").await > 0 && db.number(placed).await > 50
    })
    .await;
    first.kill().await.unwrap();
    // Billing resumes only after the killed process's lease has ended.
    db.psql("UPDATE outbox.relays SET lease_end = clock_timestamp() - interval '1 millisecond'");

    let mut second = start();
    order(&mut second, 5).await;
    second.stdin.as_mut().unwrap().write_all(b"0 1\n").await.unwrap();
    let last = "SELECT count(*) FROM orders WHERE id = 0";
    until("the last order is placed", async || db.number(last).await == 1).await;
    until("all changes are billed", async || db.count("events").await == 0).await;
    drop(second.stdin.take());
    assert!(second.wait().await.unwrap().success());
    let changes = db.number(placed).await;
    assert_eq!(db.number("SELECT sum(changes + 1)::bigint FROM invoices").await, changes);
    let wrong =
        "SELECT count(*) FROM orders FULL JOIN invoices ON order_id = id WHERE cents IS DISTINCT FROM total_cents";
    assert_eq!(db.number(wrong).await, 0);
}
