//! In the `saga` example, each order is either paid or cancelled and restocked, despite duplicates and crashes.

use std::collections::HashSet;
use std::process::Stdio;

use futures_util::StreamExt as _;
use lapin::options::{
    BasicConsumeOptions, BasicPublishOptions, ConfirmSelectOptions, ExchangeDeclareOptions, ExchangeDeleteOptions,
    QueueBindOptions, QueueDeclareOptions, QueueDeleteOptions,
};
use lapin::types::FieldTable;
use lapin::{Channel, Connection, ConnectionProperties, ExchangeKind};
use tokio::io::AsyncWriteExt as _;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use uuid::Uuid;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{seconds, until, within};
use crate::fixtures::queue::broker;
use crate::fixtures::relay::binary;

const ORDERS: i64 = 200;

/// Republishes each message of the exchange once. The returned channel counts the confirmed duplicates.
async fn duplicate_all(channel: &Channel, exchange: &str) -> watch::Receiver<usize> {
    let durable = ExchangeDeclareOptions { durable: true, ..Default::default() };
    let (name, none) = (exchange.into(), FieldTable::default);
    channel.exchange_declare(name, ExchangeKind::Topic, durable, none()).await.unwrap();
    let own = QueueDeclareOptions { exclusive: true, ..Default::default() };
    let queue = channel.queue_declare("".into(), own, none()).await.unwrap().name().clone();
    let bind = QueueBindOptions::default();
    channel.queue_bind(queue.clone(), exchange.into(), "#".into(), bind, none()).await.unwrap();
    let consume = BasicConsumeOptions { no_ack: true, ..Default::default() };
    let mut messages = channel.basic_consume(queue, "".into(), consume, none()).await.unwrap();
    channel.confirm_select(ConfirmSelectOptions::default()).await.unwrap();
    let (channel, exchange, (counter, duplicates)) = (channel.clone(), exchange.to_owned(), watch::channel(0));
    tokio::spawn(async move {
        let mut seen = HashSet::new();
        while let Some(Ok(message)) = messages.next().await {
            if seen.insert(message.properties.message_id().clone()) {
                let (to, key, options) =
                    (exchange.as_str().into(), message.routing_key, BasicPublishOptions::default());
                let sent = channel.basic_publish(to, key, options, &message.data, message.properties).await.unwrap();
                // Each confirm waits for a disk sync, so they are awaited concurrently.
                let counter = counter.clone();
                tokio::spawn(async move {
                    sent.await.unwrap();
                    counter.send_modify(|count| *count += 1);
                });
            }
        }
    });
    duplicates
}

#[tokio::test(flavor = "multi_thread")]
async fn saga_keeps_balance_and_stock_consistent() {
    let Some(url) = broker() else { return };
    let Some(orders) = Database::shared("saga_orders").await else { return };
    let Some(payments) = Database::shared("saga_payments").await else { return };
    let Some(program) = binary().map(|relay| relay.with_file_name("saga")) else { return };
    within(seconds(90), async {
        let connection = Connection::connect(&url, ConnectionProperties::default()).await.unwrap();
        let (channel, exchange) =
            (connection.create_channel().await.unwrap(), format!("saga-{}", Uuid::now_v7().simple()));
        let duplicates = duplicate_all(&channel, &exchange).await;
        let start = |service: &str, db: &Database| -> Child {
            let mut command = Command::new(&program);
            command
                .args([service, &db.url(), &url, &exchange])
                .stdin(Stdio::piped())
                .kill_on_drop(true)
                .spawn()
                .unwrap()
        };
        let order = async |service: &mut Child, lines: String| {
            service.stdin.as_mut().unwrap().write_all(lines.as_bytes()).await.unwrap();
        };
        let concluded = "SELECT count(*) FROM orders WHERE state <> 'placed'";

        // A row in `relays` shows that a service is ready, because each starts its relay only after declaring its
        // queue.
        let ready = async |db: &Database| {
            until(seconds(30), "the service is consuming", async || db.count("relays").await == 1).await
        };
        let mut first = start("payments", &payments);
        ready(&payments).await;
        let mut taking = start("orders", &orders);
        ready(&orders).await;
        order(&mut taking, (1..=ORDERS).map(|order| format!("{order} {}\n", 50 + order % 7 * 20)).collect()).await;
        until(seconds(30), "some orders are concluded", async || orders.number(concluded).await > ORDERS / 10).await;
        first.kill().await.unwrap();
        let _second = start("payments", &payments);
        until(seconds(30), "all orders are concluded", async || orders.number(concluded).await == ORDERS).await;
        // Each order produces two events, and each event is duplicated once.
        let all = usize::try_from(2 * ORDERS).unwrap();
        until(seconds(30), "all duplicates are sent", async || *duplicates.borrow() == all).await;
        // The queues are FIFO, so all duplicates have been processed by the time this final order completes.
        order(&mut taking, "0 1\n".to_owned()).await;
        until(seconds(30), "the last order is concluded", async || orders.number(concluded).await == ORDERS + 1).await;

        let paid = orders.number("SELECT sum(cents)::bigint FROM orders WHERE state = 'paid'").await;
        assert_eq!(payments.number("SELECT cents FROM purse").await, 10_000 - paid);
        let cancelled = orders.number("SELECT count(*) FROM orders WHERE state = 'cancelled'").await;
        assert_eq!(orders.number("SELECT items::bigint FROM shelf").await, 1_000 - (ORDERS + 1 - cancelled));
        assert!((1..ORDERS).contains(&cancelled), "{cancelled} were cancelled");
        for service in ["orders", "payments"] {
            let queue = format!("{exchange}.{service}");
            channel.queue_delete(queue.into(), QueueDeleteOptions::default()).await.unwrap();
        }
        channel.exchange_delete(exchange.into(), ExchangeDeleteOptions::default()).await.unwrap();
    })
    .await;
}
