//! A loopback mock of SQS throttles whole requests and single entries.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};

use outbox_fixtures::webhook::{Options, Reply, serve};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::RelayConfig;

const AGGREGATES: usize = 40;
const EVENTS_PER_AGGREGATE: u64 = 5;

/// Once the queue is open, it throttles some of this many requests.
const UNSTEADY_REQUESTS: usize = 12;

/// A FIFO queue that keeps duplicates. It throttles every request until it is opened.
#[derive(Default)]
struct Queue {
    is_open: bool,
    /// The requests since it was opened.
    requests: usize,
    /// The numbers of each message group's events, in the order of their arrival.
    stored: BTreeMap<String, Vec<u64>>,
    has_seen_repeated_group: bool,
}

impl Queue {
    fn respond(&mut self, request: &Value) -> Reply {
        let Some(entries) = request["Entries"].as_array() else { return Reply::text(200, "{}") };
        let groups: BTreeSet<_> = entries.iter().map(|entry| entry["MessageGroupId"].as_str()).collect();
        self.has_seen_repeated_group |= groups.len() < entries.len();

        self.requests += usize::from(self.is_open);
        let is_unsteady = self.requests <= UNSTEADY_REQUESTS;
        if !self.is_open || (is_unsteady && self.requests.is_multiple_of(3)) {
            return Reply::text(400, r#"{"__type": "RequestThrottled", "message": "over the quota"}"#);
        }

        let mut successful = Vec::new();
        let mut failed = Vec::new();
        for (index, entry) in entries.iter().enumerate() {
            if is_unsteady && !index.is_multiple_of(2) {
                failed.push(json!({ "Id": entry["Id"], "Code": "RequestThrottled", "SenderFault": false }));
            } else {
                self.store(entry);
                successful.push(json!({ "Id": entry["Id"], "MessageId": "m", "MD5OfMessageBody": "0" }));
            }
        }
        Reply::text(200, json!({ "Successful": successful, "Failed": failed }).to_string())
    }

    fn store(&mut self, entry: &Value) {
        let group = entry["MessageGroupId"].as_str().unwrap();
        let body: Value = serde_json::from_str(entry["MessageBody"].as_str().unwrap()).unwrap();
        self.stored.entry(group.to_owned()).or_default().push(body["number"].as_u64().unwrap());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn throttling_queue_slows_the_relay_and_gets_every_event_once_in_order() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let queue = Arc::new(Mutex::new(Queue::default()));
    let served = Arc::clone(&queue);
    let mut server = JoinSet::new();
    server.spawn(serve(listener, None, Options::default(), move |request| {
        let request: Value = serde_json::from_slice(request.body()).unwrap();
        served.lock().unwrap().respond(&request)
    }));

    let db = Database::shared("sqs_throttling");
    db.psql(&format!(
        "INSERT INTO outbox.events (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', aggregate::text, 'placed', json_build_object('number', number)
           FROM generate_series(1, {EVENTS_PER_AGGREGATE}) AS number, generate_series(1, {AGGREGATES}) AS aggregate
          ORDER BY number"
    ));

    // The timeouts are long, because a request that times out is sent again.
    let relay = RelayConfig::new(&db.url())
        .with("route.0.sqs.queue_url", &format!("{endpoint}/123456789012/orders.fifo"))
        .with("route.0.sqs.endpoint_url", &endpoint)
        .with("route.0.sqs.region", "eu-west-1")
        .with("route.0.sqs.access_key_id", "mock")
        .with("route.0.sqs.secret_access_key", "mock-secret")
        .with("route.0.sqs.request_timeout", "10m")
        .with("relay.publish_timeout", "1h")
        .start_with(&[("AWS_EC2_METADATA_DISABLED", "true")])
        .await;
    until("the relay backs off", async || relay.reason().await.contains("RequestThrottled")).await;

    queue.lock().unwrap().is_open = true;
    until_rows(&db.url(), "SELECT count(*) FROM outbox.all_events", "0").await;

    let queue = queue.lock().unwrap();
    assert!(!queue.has_seen_repeated_group, "a throttled entry could have been overtaken");
    assert_eq!(queue.stored.len(), AGGREGATES);
    for (group, numbers) in &queue.stored {
        assert_eq!(*numbers, (1..=EVENTS_PER_AGGREGATE).collect::<Vec<_>>(), "{group}");
    }
}
