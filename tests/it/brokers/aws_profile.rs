//! An agent writes the AWS credentials file. Instance metadata is disabled, and every endpoint is a loopback mock.

use std::fs;
use std::sync::{Arc, Mutex};

use outbox_fixtures::webhook::{Options, Reply, serve};
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::{Relay, RelayConfig};

const SENT: &str = r#"{"Successful": [{"Id": "0", "MessageId": "m", "MD5OfMessageBody": "0"}], "Failed": []}"#;
const CONTAINER_ROLE: &str = r#"{
    "AccessKeyId": "ROLEKEY", "SecretAccessKey": "mock", "Token": "session", "Expiration": "2100-01-01T00:00:00Z"
}"#;

/// A mock of SQS that accepts one key, and of a container's credentials endpoint.
struct Aws {
    endpoint: String,
    valid_key: Arc<Mutex<&'static str>>,
    home: TempDir,
    _server: JoinSet<()>,
}

impl Aws {
    /// Any key but the valid one is refused with the error `code`.
    async fn start(valid_key: &'static str, code: &'static str) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let valid_key = Arc::new(Mutex::new(valid_key));

        let accepted = Arc::clone(&valid_key);
        let mut server = JoinSet::new();
        server.spawn(serve(listener, None, Options::default(), move |request| {
            if request.uri().path() == "/container" {
                Reply::text(200, CONTAINER_ROLE)
            } else if request.headers()["authorization"].to_str().unwrap().contains(*accepted.lock().unwrap()) {
                Reply::text(200, SENT)
            } else {
                Reply::text(403, format!(r#"{{"__type": "{code}", "message": "refused"}}"#))
            }
        }));
        Self { endpoint, valid_key, home: tempfile::tempdir().unwrap(), _server: server }
    }

    /// Replaces the file in one step, so that the relay cannot find it empty.
    fn write_profile(&self, key: &str) {
        let draft = self.home.path().join("draft");
        fs::write(&draft, format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = mock\n")).unwrap();
        fs::rename(draft, self.home.path().join("credentials")).unwrap();
    }

    async fn start_relay(&self, db: &Database) -> Relay {
        let file = self.home.path().join("credentials");
        let container = format!("{}/container", self.endpoint);
        let variables = [
            ("AWS_SHARED_CREDENTIALS_FILE", file.to_str().unwrap()),
            ("AWS_CONFIG_FILE", "/dev/null"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &container),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &self.endpoint),
        ];

        let queue = format!("sqs+{}/1/orders?region=eu-west-1", self.endpoint);
        RelayConfig::new(&db.url()).with("route.0.url", &queue).start_with(&variables).await
    }
}

fn enqueue(db: &Database) {
    db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}'::json)");
}

async fn until_delivered(db: &Database) {
    until_rows(&db.url(), "SELECT count(*) FROM outbox.all_events", "0").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn new_key_in_the_profile_is_used_once_the_old_one_fails() {
    let aws = Aws::start("FIRSTKEY", "InvalidClientTokenId").await;
    aws.write_profile("FIRSTKEY");
    let db = Database::shared("aws_rotation");
    let relay = aws.start_relay(&db).await;
    enqueue(&db);
    until_delivered(&db).await;

    *aws.valid_key.lock().unwrap() = "SECONDKEY";
    enqueue(&db);
    until("the old key is refused", async || relay.reason().await.contains("InvalidClientTokenId")).await;
    aws.write_profile("SECONDKEY");
    until_delivered(&db).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn profile_that_appears_later_replaces_a_container_role_that_is_denied() {
    let aws = Aws::start("ROLEKEY", "AccessDenied").await;
    let db = Database::shared("aws_late_profile");
    let _relay = aws.start_relay(&db).await;
    enqueue(&db);
    until_delivered(&db).await;

    // Write the file first. After a reload that finds the same role, the SDK waits a minute before the next.
    aws.write_profile("AGENTKEY");
    *aws.valid_key.lock().unwrap() = "AGENTKEY";
    enqueue(&db);
    until_delivered(&db).await;
}
