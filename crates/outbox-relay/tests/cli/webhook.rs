//! The headers of a webhook request, as the endpoint receives them.

use std::io::{BufRead as _, BufReader};
use std::net::TcpListener;

use outbox_testkit::services::postgres::test_database_or_skip;

use crate::binary::relay;
use crate::running::Running;

#[test]
fn static_headers_are_sent_and_w3c_headers_are_unchanged() {
    let Some(db) = test_database_or_skip("cli_webhook") else { return };
    let (directory, endpoint) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = endpoint.local_addr().unwrap();
    let config =
        format!("[[route]]\n[route.webhook]\nurl = 'http://{address}'\nsigning = 'none'\nheaders.x-api-key = 's3cret'");
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    assert_eq!(relay(directory.path(), &["migrate", "up"], &env, "").code, Some(0));
    assert!(relay(directory.path(), &["check", "--show"], &env, "").stdout.contains("webhook.headers = ***"));
    db.psql(r#"SELECT outbox.enqueue('a', '1', 'e', '{}', '{"baggage":"user=J%20D","tracestate":"a=1, b=2"}')"#)
        .unwrap();
    let _running = Running::start(directory.path(), &env);
    let head = |socket| {
        BufReader::new(socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect::<Vec<_>>()
    };
    // Probes connect without sending a request.
    let head = endpoint.incoming().flatten().map(head).find(|head| !head.is_empty()).unwrap();
    for expected in ["x-api-key: s3cret", "baggage: user=J%20D", "tracestate: a=1, b=2"] {
        assert!(head.iter().any(|line| line == expected), "{head:?}");
    }
}
