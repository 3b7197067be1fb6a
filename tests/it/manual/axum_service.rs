//! The `axum-service` example on real brokers, with only its two URLs changed.

use std::process::Stdio;

use outbox_fixtures::subscription::Subscription;
use outbox_testkit::services::nats::Version;
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::process::Command;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::{guarded, until};
use crate::fixtures::relay::binary;

async fn orders_are_billed([publish, subscribe]: [String; 2]) {
    let db = Database::shared("axum_brokers");
    let mut command = Command::new(binary().with_file_name("axum-service"));
    command.args([&db.url(), "127.0.0.1:0"]).env_clear().env("OUTBOX_TOKEN", "operator-0123456789");
    command.envs([("PUBLISH_URL", publish), ("SUBSCRIBE_URL", subscribe)]);
    command.envs([("AWS_REGION", "us-east-1"), ("AWS_ACCESS_KEY_ID", "demo"), ("AWS_SECRET_ACCESS_KEY", "demo")]);
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    let mut service = command.stderr(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut log = BufReader::new(service.stderr.take().unwrap()).lines();
    let address = loop {
        let line = guarded("the service logs its address", log.next_line()).await.unwrap().expect("the service runs");
        if let Some(address) = line.strip_prefix("listening on ") {
            break address.to_owned();
        }
    };
    tokio::spawn(async move { while let Ok(Some(_)) = log.next_line().await {} });

    for order in 1..=20 {
        let mut stream = tokio::net::TcpStream::connect(&address).await.unwrap();
        stream.write_all(format!("POST /orders/{order} HTTP/1.0\r\n\r\n").as_bytes()).await.unwrap();
        let mut response = String::new();
        guarded("the service responds", stream.read_to_string(&mut response)).await.unwrap();
        assert!(response.contains("201 Created"), "{response}");
    }
    until("every order is billed", async || db.number("SELECT count(*) FROM invoices").await == 20).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn on_empty_rabbitmq() {
    let (url, name) = (outbox_fixtures::rabbitmq::shared_url(), uuid::Uuid::now_v7());
    Box::pin(orders_are_billed([format!("{url}?exchange={name}"), format!("{url}?queue={name}&exchange={name}")]))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn on_empty_nats() {
    let server = outbox_fixtures::nats::private_server_with(Version::New, "");
    let options = ["topic=events.{event_type:tokens}", "stream=EVENTS&consumer=billing"];
    Box::pin(orders_are_billed(options.map(|options| format!("{}?{options}", server.url())))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "runs with --full"]
async fn on_sqs() {
    Box::pin(orders_are_billed(Subscription::provision("sqs").await.urls())).await;
}
