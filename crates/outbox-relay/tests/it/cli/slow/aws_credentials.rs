//! AWS profile credentials. Instance metadata is disabled and every AWS endpoint is a loopback mock.

use std::sync::{Arc, Mutex};

use axum::body::Bytes;
use axum::http::{HeaderMap, Uri};
use axum::response::IntoResponse as _;
use axum::{Json, Router};
use outbox_testkit::services::postgres::require_database;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

use crate::cli::binary::relay;

const PROCESS: &str = r#"{"Version":1,"AccessKeyId":"PROCESSKEY","SecretAccessKey":"mock","SessionToken":"session"}"#;
const SSO_PROFILE: &str = "\
[default]
sso_session = outbox
sso_account_id = 123456789012
sso_role_name = relay
[sso-session outbox]
sso_region = eu-west-1
sso_start_url = https://127.0.0.1/start
";
const ROLE_PROFILE: &str = "\
[profile source]
aws_access_key_id = SOURCEKEY
aws_secret_access_key = mock
[default]
role_arn = arn:aws:iam::123456789012:role/relay
source_profile = source
";
const ASSUMED_ROLE: &str = "<AssumeRoleResponse><AssumeRoleResult><Credentials>\
    <AccessKeyId>ROLEKEY</AccessKeyId><SecretAccessKey>mock</SecretAccessKey>\
    <SessionToken>session</SessionToken><Expiration>2100-01-01T00:00:00Z</Expiration>\
    </Credentials></AssumeRoleResult></AssumeRoleResponse>";
/// The SSO token cache file. Its name is the SHA-1 of the SSO session's name, `outbox`.
const SSO_CACHE: &str = ".aws/sso/cache/e60b6dc4736695d6447692fb7151e3de39229d9f.json";

#[test]
fn requests_are_signed_with_credentials_from_credential_process() {
    let files = [(".aws/config", "[default]\ncredential_process = cat process.json\n"), ("process.json", PROCESS)];
    let requests = check_connection("cli_aws_process", &files);
    assert!(requests.contains("Credential=PROCESSKEY/"), "{requests}");
}

#[test]
fn requests_are_signed_with_credentials_from_an_sso_session() {
    let token = r#"{"accessToken":"cached-sso-token","expiresAt":"2100-01-01T00:00:00Z"}"#;
    let files = [(".aws/config", SSO_PROFILE), (SSO_CACHE, token)];
    let requests = check_connection("cli_aws_sso", &files);
    assert!(requests.contains("cached-sso-token") && requests.contains("Credential=SSOKEY/"), "{requests}");
}

#[test]
fn sts_requests_use_the_region_of_the_route_unless_the_aws_profile_sets_one() {
    for (setting, region) in [("", "eu-west-1"), ("region = us-east-2\n", "us-east-2")] {
        let profile = format!("{ROLE_PROFILE}{setting}");
        let requests = check_connection("cli_aws_sts", &[(".aws/config", profile.as_str())]);
        assert!(requests.contains(&format!("/{region}/sts/aws4_request")), "{requests}");
        assert!(requests.contains("Credential=ROLEKEY/"), "{requests}");
    }
}

#[test]
fn output_of_a_failed_credential_process_is_not_shown() {
    let files = [(".aws/config", "[default]\ncredential_process = cat secret >&2; false\n"), ("secret", "hunter2")];
    let (printed, _) = run_check("cli_aws_failed_process", &files);
    assert!(printed.contains("Run `credential_process` to see why") && !printed.contains("hunter2"), "{printed}");
}

/// Asserts that `check --connect` reaches the broker, and returns the request headers.
fn check_connection(name: &str, files: &[(&str, &str)]) -> String {
    let (printed, requests) = run_check(name, files);
    assert!(printed.contains("broker: ok"), "{printed}");
    requests
}

/// Runs `check --connect` with these files in an empty home directory. Returns its output and the request headers.
fn run_check(name: &str, files: &[(&str, &str)]) -> (String, String) {
    let db = require_database(name);
    let home = tempfile::tempdir().unwrap();
    std::fs::create_dir_all(home.path().join(".aws/sso/cache")).unwrap();
    for (path, text) in files {
        std::fs::write(home.path().join(path), text).unwrap();
    }
    let runtime = Runtime::new().unwrap();
    let requests = Arc::new(Mutex::new(String::new()));
    let endpoint = runtime.block_on(mock_aws(Arc::clone(&requests)));
    let proxied = Arc::new(Mutex::new(String::new()));
    let proxy = runtime.block_on(mock_aws(Arc::clone(&proxied)));
    let queue = format!("{endpoint}/123456789012/orders");
    let mut env = vec![
        ("HOME", home.path().to_str().unwrap()),
        ("PATH", "/usr/bin:/bin"),
        ("AWS_EC2_METADATA_DISABLED", "true"),
        ("HTTP_PROXY", proxy.as_str()),
        ("HTTPS_PROXY", proxy.as_str()),
        ("OUTBOX__DATABASE__URL", db.url.as_str()),
        ("OUTBOX__ROUTE__0__SQS__QUEUE_URL", queue.as_str()),
        ("OUTBOX__ROUTE__0__SQS__REGION", "eu-west-1"),
        ("OUTBOX__ROUTE__0__SQS__CONNECT_TIMEOUT", "1m"),
        ("OUTBOX__ROUTE__0__SQS__REQUEST_TIMEOUT", "1m"),
        ("OUTBOX__RELAY__PUBLISH_TIMEOUT", "10m"),
    ];
    let overrides = [
        "AWS_EC2_METADATA_SERVICE_ENDPOINT",
        "AWS_ENDPOINT_URL",
        "AWS_ENDPOINT_URL_SSO",
        "AWS_ENDPOINT_URL_SSO_OIDC",
        "AWS_ENDPOINT_URL_STS",
        "OUTBOX__ROUTE__0__SQS__ENDPOINT_URL",
    ];
    env.extend(overrides.map(|variable| (variable, endpoint.as_str())));
    let done = relay(home.path(), &["check", "--connect"], &env, "");
    assert_eq!(*proxied.lock().unwrap(), "", "proxy variables are documented as ignored");
    (done.stdout + &done.stderr, requests.lock().unwrap().clone())
}

/// Serves STS's `AssumeRole`, SSO's `GetRoleCredentials` and SQS's `GetQueueAttributes`, and returns the URL.
async fn mock_aws(requests: Arc<Mutex<String>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let app: Router = Router::new().fallback(move |uri: Uri, headers: HeaderMap, body: Bytes| async move {
        requests.lock().unwrap().push_str(&format!("{uri} {headers:?}\n"));
        if body.starts_with(b"Action=AssumeRole&") {
            return ASSUMED_ROLE.into_response();
        }
        Json(match uri.path() {
            "/federation/credentials" => json!({ "roleCredentials": {
                "accessKeyId": "SSOKEY",
                "secretAccessKey": "mock",
                "sessionToken": "session",
                "expiration": 4_102_444_800_000_i64,
            }}),
            _ => json!({ "Attributes": {} }),
        })
        .into_response()
    });
    tokio::spawn(async move { axum::serve(listener, app).await });
    url
}
