//! In the `saga` example, each order is either paid or cancelled and restocked, on every broker and despite a crash.

use std::process::Stdio;

use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::tier::workload;
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::relay::binary;

/// Ends the leases of a killed service, so that its successor need not wait for them.
const END_LEASES: &str = "
    DO $$ DECLARE owner_schema name; BEGIN
      FOR owner_schema IN SELECT schemaname FROM pg_tables WHERE tablename = 'relays' LOOP
        EXECUTE format('UPDATE %I.relays SET lease_end = now()', owner_schema);
      END LOOP;
    END $$";

async fn saga_keeps_balance_and_stock_consistent(broker: &str) {
    // The purse covers about 90 orders.
    let count: i64 = workload(120, 120, 200);
    let to_payments = Subscription::provision(broker).await;
    let to_orders = Subscription::provision(broker).await;
    let orders = Database::shared("saga_orders");
    let payments = Database::shared("saga_payments");
    let program = binary().with_file_name("saga");
    let start = |service: &str, db: &Database, to: &Subscription, from: &Subscription| -> Child {
        let mut command = Command::new(&program);
        command.args([service, &db.url(), &to.urls()[0], &from.urls()[1]]).env_clear();
        command.envs([("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", "demo"), ("AWS_SECRET_ACCESS_KEY", "demo")]);
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap()
    };
    let mut first = start("payments", &payments, &to_orders, &to_payments);
    let mut taking = start("orders", &orders, &to_payments, &to_orders);
    let lines: String = (1..=count).map(|order| format!("{order} {}\n", 50 + order % 7 * 20)).collect();
    taking.stdin.as_mut().unwrap().write_all(lines.as_bytes()).await.unwrap();
    until("the orders service has started", async || orders.count("relays").await > 0).await;
    let concluded = "SELECT count(*) FROM orders WHERE state <> 'placed'";
    until("some orders are concluded", async || orders.number(concluded).await > 0).await;
    first.kill().await.unwrap();
    payments.psql(END_LEASES);
    let _second = start("payments", &payments, &to_orders, &to_payments);
    until("all orders are concluded", async || orders.number(concluded).await == count).await;

    let paid = orders.number("SELECT sum(cents)::bigint FROM orders WHERE state = 'paid'").await;
    assert_eq!(payments.number("SELECT cents FROM purse").await, 10_000 - paid);
    let cancelled = orders.number("SELECT count(*) FROM orders WHERE state = 'cancelled'").await;
    assert_eq!(orders.number("SELECT items::bigint FROM shelf").await, 1_000 - (count - cancelled));
    assert!((1..count).contains(&cancelled), "{cancelled} were cancelled");
}

macro_rules! on_brokers {
    ($($(#[$tier:meta])* $test:ident: $broker:literal),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        $(#[$tier])*
        async fn $test() {
            Box::pin(saga_keeps_balance_and_stock_consistent($broker)).await;
        }
    )*};
}

on_brokers!(
    on_rabbitmq: "rabbitmq",
    #[ignore = "runs with --full"]
    on_nats: "nats",
    #[ignore = "runs with --full"]
    on_kafka: "kafka",
    #[ignore = "runs with --full"]
    on_sqs: "sqs",
    #[ignore = "runs with --full"]
    on_redis: "redis"
);
