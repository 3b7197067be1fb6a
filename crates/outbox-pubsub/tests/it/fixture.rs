//! Test fixtures: a configuration for the emulator, and a scripted server.

use std::sync::{Arc, Mutex};

use outbox_fixtures::publishing::LONG_TIMEOUT;
use outbox_fixtures::pubsub::PROJECT;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_pubsub::{PubSubConfig, PubSubPublisher};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Returns a configuration whose timeouts a busy machine does not reach.
pub(crate) fn config(endpoint: &str, topic: &str) -> PubSubConfig {
    PubSubConfig::new(PROJECT, topic)
        .with_endpoint_url(endpoint)
        .with_request_timeout(LONG_TIMEOUT)
        .with_connect_timeout(LONG_TIMEOUT)
}

/// A request to the stub server.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// The method and the path within the project, such as `GET topics/orders`.
    pub(crate) line: String,
    pub(crate) body: Value,
}

impl Call {
    pub(crate) fn messages(&self) -> &[Value] {
        self.body["messages"].as_array().map_or(&[], Vec::as_slice)
    }
}

/// A server for responses that the emulator cannot produce. It stops when dropped.
pub(crate) struct Stub {
    pub(crate) endpoint: String,
    calls: Arc<Mutex<Vec<Call>>>,
    _tasks: JoinSet<()>,
}

impl Stub {
    pub(crate) async fn start(script: impl Fn(&Call) -> Reply + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let calls = Arc::new(Mutex::new(Vec::new()));

        let recorded = Arc::clone(&calls);
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, None, Options::default(), move |request| {
            let path = request.uri().path().strip_prefix(&format!("/v1/projects/{PROJECT}/")).unwrap().to_owned();
            let body = serde_json::from_slice(request.body()).unwrap_or_default();
            let call = Call { line: format!("{} {path}", request.method()), body };

            recorded.lock().unwrap().push(call.clone());
            script(&call)
        }));
        Self { endpoint, calls, _tasks: tasks }
    }

    pub(crate) fn publisher(&self, topic: &str) -> PubSubPublisher {
        PubSubPublisher::connect(config(&self.endpoint, topic)).unwrap()
    }

    pub(crate) fn calls(&self) -> Vec<Call> {
        self.calls.lock().unwrap().clone()
    }

    /// The calls that have messages.
    pub(crate) fn publishes(&self) -> Vec<Call> {
        self.calls().into_iter().filter(|call| !call.messages().is_empty()).collect()
    }
}

pub(crate) fn refusal(code: u16, status: &str) -> Reply {
    Reply::text(code, json!({ "error": { "code": code, "message": "scripted error", "status": status } }).to_string())
}

/// Responds as the service does to a valid request. Unlike the emulator, it refuses several ordering keys.
pub(crate) fn success(call: &Call) -> Reply {
    if call.line.ends_with("/subscriptions") {
        return Reply::text(200, r#"{"subscriptions": ["projects/outbox-tests/subscriptions/billing"]}"#);
    }

    let messages = call.messages();
    if messages.iter().any(|message| message["orderingKey"] != messages[0]["orderingKey"]) {
        return refusal(400, "FAILED_PRECONDITION");
    }
    Reply::text(200, json!({ "messageIds": vec!["1"; messages.len()] }).to_string())
}
