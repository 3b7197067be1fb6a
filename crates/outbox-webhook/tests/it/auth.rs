//! OAuth client credentials against a mock token endpoint.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use outbox_core::ErrorKind;
use outbox_webhook::{PrivateAddresses, WebhookConfig, WebhookPublisher};

use crate::fixture::receiver::{Receiver, Reply, SECRET};
use crate::fixture::{config, event, events, kinds, publish, publish_one};

const CLIENT_SECRET: &str = "client s3cret";

/// Issues `access-token-1`, `access-token-2` and so on.
fn issue_tokens(issuer: &Receiver, expires_in: u32) {
    let issued = AtomicUsize::new(0);
    issuer.respond_with(move |_| {
        let number = issued.fetch_add(1, Ordering::Relaxed) + 1;
        Reply::text(200, format!(r#"{{"access_token":"access-token-{number}","expires_in":{expires_in}}}"#))
    });
}

async fn start(expires_in: u32) -> (Receiver, Receiver, WebhookConfig) {
    let (receiver, issuer) = (Receiver::start().await, Receiver::start().await);
    issue_tokens(&issuer, expires_in);
    let config = config(receiver.url("/")).with_oauth_client(issuer.url("/token"), "relay", CLIENT_SECRET);
    (receiver, issuer, config)
}

fn authorizations(receiver: &Receiver) -> Vec<String> {
    receiver.received().iter().map(|request| request.headers["authorization"].to_str().unwrap().to_owned()).collect()
}

#[tokio::test]
async fn concurrent_publishes_share_one_token() {
    let (receiver, issuer, config) = start(3600).await;
    let publisher = WebhookPublisher::connect(config.with_oauth_scope("read write")).unwrap();
    assert!(publish(&publisher, &[]).await.is_empty());
    assert_eq!(issuer.connections(), 0);
    let batch = events(3);
    let (first, second) = tokio::join!(publish(&publisher, &batch), publish(&publisher, &batch));
    assert!(first.iter().chain(&second).all(Result::is_ok));
    assert_eq!(authorizations(&receiver), ["Bearer access-token-1"; 6]);
    assert!(receiver.received()[0].is_signed_by(SECRET));

    // `relay:client%20s3cret` in base64.
    assert_eq!(authorizations(&issuer), ["Basic cmVsYXk6Y2xpZW50JTIwczNjcmV0"]);
    let request = issuer.received().remove(0);
    assert_eq!((request.method.as_str(), request.path.as_str()), ("POST", "/token"));
    assert_eq!(request.body, "grant_type=client_credentials&scope=read%20write");
}

#[tokio::test]
async fn expired_token_is_replaced_before_sending() {
    let (receiver, _issuer, config) = start(0).await;
    let publisher = WebhookPublisher::connect(config).unwrap();
    publish_one(&publisher, &event(1)).await.unwrap();
    publish_one(&publisher, &event(2)).await.unwrap();
    assert_eq!(authorizations(&receiver), ["Bearer access-token-1", "Bearer access-token-2"]);
}

#[tokio::test]
async fn rejected_token_is_redacted_and_replaced() {
    let (receiver, _issuer, config) = start(3600).await;
    let publisher = WebhookPublisher::connect(config).unwrap();
    receiver.respond_to_all(Reply::text(401, "access-token-1 was revoked"));
    let error = publish_one(&publisher, &event(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Misconfigured);
    assert!(error.full_report().contains("\"*** was revoked\""), "{}", error.full_report());
    receiver.respond_to_all(Reply::status(204));
    publish_one(&publisher, &event(1)).await.unwrap();
    assert_eq!(authorizations(&receiver), ["Bearer access-token-1", "Bearer access-token-2"]);
}

#[tokio::test]
async fn token_endpoint_failure_is_reported_as_unavailable_with_the_cause() {
    let (receiver, issuer, config) = start(3600).await;
    let publisher = WebhookPublisher::connect(config).unwrap();
    let invalid_client = format!(r#"{{"error":"invalid_client","error_description":"{CLIENT_SECRET}"}}"#);
    for (reply, cause) in [
        (Reply::text(401, invalid_client), "401 Unauthorized (invalid_client); check oauth_client_id"),
        (Reply::text(500, CLIENT_SECRET), "500 Internal Server Error"),
        (Reply::with(302, "location", receiver.url("/")), "302 Found"),
        (Reply::text(200, "<html>"), "not JSON with an `access_token`"),
        (Reply::text(200, r#"{"access_token":"s3cret\n"}"#), "not a valid header value"),
        (Reply::text(200, " ".repeat(100_000)), "length limit exceeded"),
        (Reply::Cut, "can't get an OAuth token from localhost"),
    ] {
        issuer.respond_to_all(reply);
        assert_eq!(kinds(&publish(&publisher, &events(2)).await), [Err(ErrorKind::Unavailable); 2]);
        let error = publisher.examine().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        assert!(error.report().contains(cause), "{}", error.report());
        assert!(!format!("{error:?}").contains("s3cret"), "{error:?}");
    }
    assert!(receiver.received().is_empty());
    issue_tokens(&issuer, 3600);
    publish_one(&publisher, &event(1)).await.unwrap();
}

#[tokio::test]
async fn unresponsive_token_endpoint_times_out() {
    let (_receiver, issuer, config) = start(3600).await;
    issuer.respond_to_all(Reply::Hang);
    let publisher = WebhookPublisher::connect(config.with_request_timeout(Duration::from_millis(100))).unwrap();
    let error = publish_one(&publisher, &event(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    assert_eq!(error.report(), "can't get an OAuth token from localhost: no response within 100ms");
}

#[tokio::test]
async fn token_host_that_resolves_to_a_private_address_is_refused() {
    let (_receiver, issuer, config) = start(3600).await;
    let publisher = WebhookPublisher::connect(config.with_private_addresses(PrivateAddresses::Refuse)).unwrap();
    let report = publish_one(&publisher, &event(1)).await.unwrap_err().report();
    assert!(report.contains("OAuth token") && report.contains("a loopback address"), "{report}");
    assert_eq!(issuer.connections(), 0);
}

#[test]
fn from_client_rejects_proxy_and_oauth_settings() {
    let options = config("https://h").with_proxy_url("http://proxy").with_oauth_client("https://h", "relay", "secret");
    let client = Client::builder(TokioExecutor::new()).build_http();
    let errors = WebhookPublisher::from_client(client, options).unwrap_err();
    let fields: Vec<_> = errors.iter().map(|error| &error.field).collect();
    assert_eq!(fields, ["proxy_url", "oauth_token_url", "oauth_client_id", "oauth_client_secret"]);
}
