//! Expired and rotated credentials, which the publisher reloads on every connection attempt.

use std::fmt::Write as _;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use nkeys::KeyPair;
use outbox_core::{ErrorKind, Publisher};
use outbox_nats::NatsPublisher;
use outbox_testkit::services::nats::Version;

use crate::fixture::{
    Namespace, error, events, new_config, private_server_with, publish, publish_until_all_confirmed, until,
};

/// The lifetime of the first credentials.
const SHORT_LIFETIME: Duration = Duration::from_secs(2);
/// Ends the wait for a client that cannot log in again. Calls that must succeed are repeated.
const SHORT: Duration = Duration::from_secs(2);

/// Encodes as URL-safe Base64 without padding, as JWTs require.
fn base64url(bytes: &[u8]) -> String {
    const ALPHABET: &[u8; 64] = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    let mut text = String::new();
    for chunk in bytes.chunks(3) {
        let mut bits = 0_u32;
        for at in 0..3 {
            bits = (bits << 8) | u32::from(chunk.get(at).copied().unwrap_or(0));
        }
        for at in 0..=chunk.len() {
            text.push(char::from(ALPHABET[((bits >> (18 - 6 * at)) & 63) as usize]));
        }
    }
    text
}

/// Builds a NATS JWT that grants the claims in `nats` to `subject`, signed by `issuer`.
fn jwt(issuer: &KeyPair, subject: &KeyPair, nats: &serde_json::Value, lifetime: Option<Duration>) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    let mut claims = serde_json::json!({
        "jti": subject.public_key(), "iat": now.as_secs(), "iss": issuer.public_key(), "name": "test",
        "sub": subject.public_key(), "nats": nats,
    });
    if let Some(lifetime) = lifetime {
        claims["exp"] = (now + lifetime).as_secs().into();
    }
    let header = base64url(br#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let signed = format!("{header}.{}", base64url(claims.to_string().as_bytes()));
    let signature = base64url(&issuer.sign(signed.as_bytes()).unwrap());
    format!("{signed}.{signature}")
}

struct Operator {
    account: KeyPair,
    config: String,
}

impl Operator {
    /// Creates an operator with a JetStream-enabled account, and the server configuration that trusts it.
    fn new() -> Self {
        let (operator, system, account) = (KeyPair::new_operator(), KeyPair::new_account(), KeyPair::new_account());
        let limits = serde_json::json!({
            "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1,
            "leaf": -1, "mem_storage": -1, "disk_storage": -1, "streams": -1, "consumer": -1,
        });
        let claims = |kind: &str, limits: &serde_json::Value| serde_json::json!({ "type": kind, "version": 2, "limits": limits });
        let mut no_storage = limits.clone();
        no_storage["mem_storage"] = 0.into();
        no_storage["disk_storage"] = 0.into();
        let mut config = String::new();
        let operator_jwt = jwt(&operator, &operator, &serde_json::json!({ "type": "operator", "version": 2 }), None);
        let _ = writeln!(config, "operator: {operator_jwt}\nresolver: MEMORY\nsystem_account: {}", system.public_key());
        let _ = writeln!(config, "resolver_preload: {{");
        for (key, limits) in [(&system, &no_storage), (&account, &limits)] {
            let _ =
                writeln!(config, "  {}: {}", key.public_key(), jwt(&operator, key, &claims("account", limits), None));
        }
        config.push_str("}\n");
        Self { account, config }
    }

    /// Returns the credentials file of a new user, in the format of `nsc generate creds`.
    fn creds(&self, lifetime: Duration) -> String {
        let user = KeyPair::new_user();
        let nats = serde_json::json!({ "type": "user", "version": 2, "subs": -1, "data": -1, "payload": -1 });
        let token = jwt(&self.account, &user, &nats, Some(lifetime));
        format!(
            "-----BEGIN NATS USER JWT-----\n{token}\n------END NATS USER JWT------\n\n\
             -----BEGIN USER NKEY SEED-----\n{}\n------END USER NKEY SEED------\n",
            user.seed().unwrap()
        )
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_credentials_are_replaced_without_a_restart() {
    let trust = Operator::new();
    let server = private_server_with(Version::New, &trust.config);
    let day = Duration::from_secs(24 * 3600);
    let admin = async_nats::ConnectOptions::with_credentials(&trust.creds(day)).unwrap();
    let namespace = Namespace::connect(&server.url(), admin).await;
    namespace.create_stream(|_| {}).await;
    let file = server.dir().join("relay.creds");
    let config = namespace.config().with_creds_file(&file).with_connect_timeout(SHORT);
    let publisher = NatsPublisher::connect(config).unwrap();
    let first = events(5);
    until(|| async {
        std::fs::write(&file, trust.creds(SHORT_LIFETIME)).unwrap();
        publish(&publisher, &first).await.iter().all(Result::is_ok)
    })
    .await;

    // The server disconnects the client when its credentials expire. For the rest of that second it still accepts
    // and then closes new connections, so poll until it reports an authorization error.
    let refused = |report: &str| report.contains("authorization violation");
    until(|| async { publisher.check().await.is_err_and(|error| refused(&error.report())) }).await;
    let wrong = [None, Some("nonsense".to_owned()), Some(Operator::new().creds(day))];
    for content in wrong {
        match &content {
            Some(text) => std::fs::write(&file, text).unwrap(),
            None => std::fs::remove_file(&file).unwrap(),
        }
        let check = publisher.check().await.unwrap_err();
        assert_eq!(check.kind(), ErrorKind::Unavailable, "{}", check.report());
        assert!(!check.report().contains("nonsense"), "the error must not quote the file: {}", check.report());
        assert_eq!(error(&publish(&publisher, &events(1)).await[0]).kind(), ErrorKind::Unavailable);
    }
    std::fs::write(&file, trust.creds(day)).unwrap();
    until(|| async { publisher.check().await.is_ok() }).await;
    publish_until_all_confirmed(&publisher, &events(5)).await;
    assert_eq!(namespace.arrived().await.len(), 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn password_file_is_reloaded_on_reconnect() {
    let users = |password: &str| {
        format!(
            "authorization {{ users: [{{ user: admin, password: a }}, {{ user: relay, password: \"{password}\" }}] }}\n"
        )
    };
    let mut server = private_server_with(Version::New, &users("first"));
    let admin = async_nats::ConnectOptions::with_user_and_password("admin".into(), "a".into());
    let namespace = Namespace::connect(&server.url(), admin).await;
    namespace.create_stream(|_| {}).await;
    let file = server.dir().join("password");
    std::fs::write(&file, "first\n").unwrap();
    let config = new_config(server.url(), namespace.template())
        .with_user_and_password_file("relay", &file)
        .with_connect_timeout(SHORT);
    let publisher = NatsPublisher::connect(config).unwrap();
    publish_until_all_confirmed(&publisher, &events(5)).await;

    tokio::task::block_in_place(|| server.reload(&users("second"))).unwrap();
    until(|| async { publisher.check().await.is_err() }).await;
    std::fs::write(&file, "second\n").unwrap();
    until(|| async { publisher.check().await.is_ok() }).await;
    publish_until_all_confirmed(&publisher, &events(5)).await;
}
