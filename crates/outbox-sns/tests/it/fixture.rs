//! Test fixtures: a uniquely named topic on the emulator, and a scripted server.

use aws_credential_types::provider::ProvideCredentials;
use outbox_fixtures::publishing::LONG_TIMEOUT;
use outbox_fixtures::sns::{self, KEY, Kind, REGION, SECRET};
use outbox_fixtures::sqs;
use outbox_fixtures::webhook::{Options, Reply, serve};
use outbox_sns::{SnsConfig, SnsPublisher};
use outbox_sqs::aws_sdk_sqs::types::Message;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

/// Returns a configuration whose timeouts a busy machine does not reach.
pub(crate) fn config(endpoint: &str, topic_arn: &str) -> SnsConfig {
    SnsConfig::new(topic_arn)
        .with_endpoint_url(endpoint)
        .with_access_key(KEY, SECRET)
        .with_request_timeout(LONG_TIMEOUT)
        .with_connect_timeout(LONG_TIMEOUT)
}

pub(crate) struct Topic {
    pub(crate) endpoint: String,
    pub(crate) arn: String,
}

impl Topic {
    pub(crate) async fn create(kind: Kind) -> Self {
        let endpoint = sns::shared_url();
        let arn = sns::create_topic(&endpoint, &sns::unique_name(kind)).await;
        Self { endpoint, arn }
    }

    pub(crate) fn config(&self) -> SnsConfig {
        config(&self.endpoint, &self.arn)
    }

    pub(crate) fn publisher(&self) -> SnsPublisher {
        SnsPublisher::connect(self.config()).unwrap()
    }

    /// Subscribes a new queue and returns its URL.
    pub(crate) async fn subscribe(&self, attributes: &[(&str, &str)]) -> String {
        sns::subscribe_queue(&self.endpoint, &self.arn, attributes).await
    }

    /// Drains a subscribed queue. The emulator delivers to it before it acknowledges a publish.
    pub(crate) async fn take(&self, queue_url: &str) -> Vec<Message> {
        Box::pin(sqs::take_all(&sqs::client(&self.endpoint), queue_url, &[])).await
    }
}

/// A server for responses that the emulator cannot produce on demand. It stops when dropped.
pub(crate) struct Stub {
    endpoint: String,
    _tasks: JoinSet<()>,
}

impl Stub {
    /// Starts a server that calls `script` with the form-encoded body of each request.
    pub(crate) async fn start(script: impl Fn(&str) -> Reply + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let mut tasks = JoinSet::new();
        tasks.spawn(serve(listener, None, Options::default(), move |request| {
            script(&String::from_utf8_lossy(request.body()))
        }));
        Self { endpoint, _tasks: tasks }
    }

    pub(crate) fn publisher(&self, name: &str) -> SnsPublisher {
        SnsPublisher::connect(self.config(name)).unwrap()
    }

    pub(crate) fn publisher_with(&self, name: &str, credentials: impl ProvideCredentials + 'static) -> SnsPublisher {
        let mut config = self.config(name);
        config.access_key_id = None;
        config.secret_access_key = None;
        SnsPublisher::connect_with(config, credentials).unwrap()
    }

    fn config(&self, name: &str) -> SnsConfig {
        config(&self.endpoint, &format!("arn:aws:sns:{REGION}:123456789012:{name}"))
    }
}

/// An error response in the AWS query protocol.
pub(crate) fn refusal(status: u16, code: &str) -> Reply {
    let error = format!("<Type>Sender</Type><Code>{code}</Code><Message>scripted error</Message>");
    Reply::text(status, format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"))
}

/// The successful response to a request: a topic without attributes, or every possible entry of a batch.
pub(crate) fn success(request: &str) -> Reply {
    let (action, result) = if is_publish(request) {
        let members: Vec<String> = (0..10).map(|id| format!("<member><Id>{id}</Id></member>")).collect();
        ("PublishBatch", format!("<Successful>{}</Successful>", members.concat()))
    } else {
        ("GetTopicAttributes", String::new())
    };
    Reply::text(200, format!("<{action}Response><{action}Result>{result}</{action}Result></{action}Response>"))
}

pub(crate) fn is_publish(request: &str) -> bool {
    request.contains("Action=PublishBatch")
}
