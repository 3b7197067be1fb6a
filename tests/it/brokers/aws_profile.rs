//! An agent rewrites the AWS credentials file. Instance metadata is disabled, and the endpoint is a loopback mock.

use std::sync::{Arc, Mutex};

use outbox_fixtures::webhook::{Options, Reply, serve};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::fixtures::database::Database;
use crate::fixtures::deadline::until;
use crate::fixtures::polling::until_rows;
use crate::fixtures::relay::RelayConfig;

#[tokio::test(flavor = "multi_thread")]
async fn new_key_in_the_profile_is_used_once_the_old_one_fails() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let valid_key = Arc::new(Mutex::new("FIRSTKEY"));
    let (mut server, accepted) = (JoinSet::new(), Arc::clone(&valid_key));
    server.spawn(serve(listener, None, Options::default(), move |request| {
        if request.headers()["authorization"].to_str().unwrap().contains(*accepted.lock().unwrap()) {
            Reply::text(
                200,
                r#"{"Successful": [{"Id": "0", "MessageId": "m", "MD5OfMessageBody": "0"}], "Failed": []}"#,
            )
        } else {
            Reply::text(403, r#"{"__type": "InvalidClientTokenId", "message": "revoked"}"#)
        }
    }));

    let file = tempfile::NamedTempFile::new().unwrap();
    let write =
        |key| std::fs::write(&file, format!("[default]\naws_access_key_id = {key}\naws_secret_access_key = mock\n"));
    write("FIRSTKEY").unwrap();

    let db = Database::shared("aws_rotation");
    let config = RelayConfig::new(&db.url()).with("route.0.url", &format!("sqs+{endpoint}/1/orders?region=eu-west-1"));
    let variables = [
        ("AWS_SHARED_CREDENTIALS_FILE", file.path().to_str().unwrap()),
        ("AWS_CONFIG_FILE", "/dev/null"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("AWS_EC2_METADATA_SERVICE_ENDPOINT", &endpoint),
    ];
    let relay = config.start_with(&variables).await;
    let enqueue = || db.psql("SELECT outbox.enqueue('order', '1', 'placed', '{}'::json)");
    enqueue();
    until_rows(&db.url(), "SELECT count(*) FROM outbox.all_events", "0").await;

    *valid_key.lock().unwrap() = "SECONDKEY";
    enqueue();
    until("the old key is refused", async || relay.reason().await.contains("InvalidClientTokenId")).await;
    write("SECONDKEY").unwrap();
    until_rows(&db.url(), "SELECT count(*) FROM outbox.all_events", "0").await;
}
