//! A consumer that may receive, but not acknowledge. RabbitMQ has no separate right for that.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use hyper::Request;
use krafka::error::ErrorCode;
use krafka::testing::{ApiKey, Control, FakeBroker};
use outbox_core::Provision;
use outbox_fixtures::redis::{command, private_server_with};
use outbox_fixtures::subscription::Subscription;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_testkit::services::nats::{self, Nats, Version};
use serde_json::json;
use tokio::net::TcpListener;
use tokio::task::{JoinSet, block_in_place};

use super::{call, placed, publish, source, wait_for};
use crate::fixtures::database::Database;
use crate::fixtures::deadline::{pass, until};
use crate::fixtures::polling::until_command;
use crate::fixtures::relay::RelayConfig;

const RECEIVED: &str = "SELECT count(*) FROM inbox.processed_events";
const RECOVERY: &str = "receiving events again";

/// Takes the right away from a running consumer, and gives it back. `status` must show `cause` in between.
async fn denial_is_reported_until_it_ends(
    db: &Database,
    config: RelayConfig,
    cause: &str,
    send: impl AsyncFn(i64),
    mut set_allowed: impl AsyncFnMut(bool),
) {
    let config = config.with("route.0.stdout", "{}");
    let status = || String::from_utf8(config.call(&["status"]).stdout).unwrap();
    let relay = config.start_with(&[]).await;
    send(1).await;
    wait_for(db, RECEIVED, "1").await;

    set_allowed(false).await;
    send(2).await;
    until_command("status reports the denial", async || status().to_lowercase().contains(cause)).await;

    // Every subscriber has an empty receive or a repeated batch within this time.
    let recoveries = relay.logged(RECOVERY);
    pass(Duration::from_secs(4)).await;
    assert_eq!((relay.probe("/readyz").await.0, relay.logged(RECOVERY)), (503, recoveries), "{}", relay.log_text());

    set_allowed(true).await;
    send(3).await;
    wait_for(db, RECEIVED, "3").await;
    until("the relay is ready", async || relay.probe("/readyz").await.0 == 200).await;
    until_command("status is healthy", async || !status().to_lowercase().contains(cause)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_xack_is_reported_on_redis() {
    let (server, db) = (private_server_with(&[]), Database::shared("ack_redis"));
    let subscription = Subscription { broker: "redis".to_owned(), url: server.url(), name: "orders".to_owned() };

    let send = async |order| publish(&subscription, &[placed(1, order)]).await;
    let set_allowed = async |is_allowed| {
        command::<()>(&server.url(), &["ACL", "SETUSER", "default", if is_allowed { "+xack" } else { "-xack" }]).await;
    };
    denial_is_reported_until_it_ends(&db, source(&db, &subscription), "xack", send, set_allowed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_ack_subject_is_reported_on_nats() {
    // These are the rights that the manual lists.
    let users = |is_allowed| {
        let acks = if is_allowed { r#", "$JS.ACK.ORDERS.>""# } else { "" };
        format!(
            r#"no_auth_user: operator
               authorization {{ users: [{{ user: operator, password: o }}, {{ user: billing, password: b, permissions: {{
                 publish: ["$JS.API.CONSUMER.>", "$JS.API.STREAM.INFO.ORDERS", "$JS.API.STREAM.MSG.GET.ORDERS"{acks}],
                 subscribe: "_INBOX.>" }} }}] }}"#
        )
    };
    let options = nats::Options { extra: users(true), ..nats::Options::default() };
    let mut server = block_in_place(|| Nats::start_with(Version::New, options)).unwrap();
    let subscription = Subscription { broker: "nats".to_owned(), url: server.url(), name: "orders".to_owned() };
    subscription.publisher().provision(Provision::Create).await.unwrap();

    let db = Database::shared("ack_nats");
    let url = format!("{}?stream=ORDERS&consumer=billing&ack_wait=6s", server.url().replace("://", "://billing:b@"));
    let config = source(&db, &subscription).with("consumer.0.source.0.url", &url);
    let send = async |order| publish(&subscription, &[placed(1, order)]).await;
    let set_allowed = async |is_allowed| block_in_place(|| server.reload(&users(is_allowed))).unwrap();
    denial_is_reported_until_it_ends(&db, config, "$js.ack", send, set_allowed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_commit_is_reported_on_a_fake_kafka() {
    let (broker, db) = (FakeBroker::start().await.unwrap(), Database::shared("ack_kafka"));
    assert!(broker.create_topic("orders", 1));
    let url = broker.bootstrap_servers();
    let subscription = Subscription { broker: "kafka".to_owned(), url, name: "orders".to_owned() };

    let send = async |order| publish(&subscription, &[placed(1, order)]).await;
    let set_allowed = async |is_allowed: bool| {
        broker.clear_hooks();
        if !is_allowed {
            // The first event is stored before its commit. A group without any offset reports another error.
            until("the first offset is committed", async || broker.committed_offset("orders", "orders", 0) == Some(1))
                .await;
            broker.on(ApiKey::OffsetCommit, |_| Control::Error(ErrorCode::GroupAuthorizationFailed));
        }
    };
    denial_is_reported_until_it_ends(&db, source(&db, &subscription), "cannot commit", send, set_allowed).await;
}

/// A FIFO queue with one message group, for a role that may not count its messages.
#[derive(Default)]
struct MockQueue {
    messages: VecDeque<i64>,
    received_at: Option<Instant>,
}

impl MockQueue {
    const VISIBILITY_TIMEOUT: Duration = Duration::from_secs(3);

    fn respond(&mut self, request: &Request<Bytes>, may_delete: bool) -> Reply {
        let is_locked = self.received_at.is_some_and(|at| at.elapsed() < Self::VISIBILITY_TIMEOUT);

        let body = match (request.headers()["x-amz-target"].to_str().unwrap(), self.messages.front()) {
            ("AmazonSQS.ReceiveMessage", Some(order)) if !is_locked => {
                self.received_at = Some(Instant::now());
                json!({ "Messages": [{ "MessageId": order.to_string(), "ReceiptHandle": "r", "Body": "{}" }] })
            }
            ("AmazonSQS.ReceiveMessage", _) => json!({}),
            ("AmazonSQS.DeleteMessageBatch", _) if may_delete => {
                self.messages.pop_front();
                self.received_at = None;
                json!({ "Successful": [], "Failed": [] })
            }
            _ => return Reply::text(403, r#"{"__type": "AccessDeniedException", "message": "no"}"#),
        };
        Reply::text(200, body.to_string())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn denied_delete_is_reported_on_a_mock_of_sqs() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!(
        "sqs+http://{}/1/orders.fifo?region=eu-west-1&access_key_id=a&secret_access_key=b",
        listener.local_addr().unwrap()
    );
    let (queue, may_delete) = (Arc::new(Mutex::new(MockQueue::default())), Arc::new(AtomicBool::new(true)));
    let mut server = JoinSet::new();
    server.spawn(serve(listener, None, Options::default(), {
        let (queue, may_delete) = (Arc::clone(&queue), Arc::clone(&may_delete));
        move |request| queue.lock().unwrap().respond(&request, may_delete.load(SeqCst))
    }));

    let db = Database::shared("ack_sqs");
    let config = RelayConfig::new(&db.url()).with_consumer(&url);
    call(&config, &["migrate", "up"], 0);

    let send = async |order| queue.lock().unwrap().messages.push_back(order);
    let set_allowed = async |is_allowed| may_delete.store(is_allowed, SeqCst);
    denial_is_reported_until_it_ends(&db, config, "cannot delete messages", send, set_allowed).await;
}
