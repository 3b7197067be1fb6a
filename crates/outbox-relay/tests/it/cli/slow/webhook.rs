//! Webhook routes of the binary: request headers, secret rotation, proxies and OAuth.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener};
use std::sync::mpsc::{Receiver, channel};

use outbox_fixtures::wait::guard;
use outbox_testkit::services::postgres::require_database;

use crate::cli::binary::relay;
use crate::cli::database::migrated;
use crate::cli::running::{Running, block_until_command};

/// Timeouts that a slow machine does not reach.
const PATIENT: &str = "connect_timeout = '1m'\nrequest_timeout = '1m'";

#[test]
fn configured_headers_and_w3c_baggage_and_tracestate_reach_the_endpoint_unchanged() {
    let db = migrated("cli_webhook");
    let (directory, endpoint) = (tempfile::tempdir().unwrap(), TcpListener::bind("127.0.0.1:0").unwrap());
    let address = endpoint.local_addr().unwrap();
    let config =
        format!("[[route]]\n[route.webhook]\nurl = 'http://{address}'\nsigning = 'none'\nheaders.x-api-key = 's3cret'");
    std::fs::write(directory.path().join("outbox.toml"), config).unwrap();
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    assert!(relay(directory.path(), &["check", "--show"], &env, "").stdout.contains("webhook.headers = ***"));
    db.psql(r#"SELECT outbox.enqueue('a', '1', 'e', '{}', '{"baggage":"user=J%20D","tracestate":"a=1, b=2"}')"#)
        .unwrap();
    let _running = Running::start(directory.path(), &env);
    let head = |socket| {
        BufReader::new(socket).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect::<Vec<_>>()
    };
    // Skip the connections of health checks, which send no request.
    let head = endpoint.incoming().flatten().map(head).find(|head| !head.is_empty()).unwrap();
    for expected in ["x-api-key: s3cret", "baggage: user=J%20D", "tracestate: a=1, b=2"] {
        assert!(head.iter().any(|line| line == expected), "{head:?}");
    }
}

/// Starts a server that responds to every request with `status` and sends each request's head to the channel.
fn serve(status: &'static str) -> (SocketAddr, Receiver<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let (address, (sender, heads)) = (listener.local_addr().unwrap(), channel());
    std::thread::spawn(move || {
        for socket in listener.incoming().flatten() {
            let (mut reader, mut head) = (BufReader::new(socket), String::new());
            while reader.read_line(&mut head).is_ok_and(|bytes| bytes > 2) {}
            // Skip the connections of health checks, which send no request.
            if head.is_empty() {
                continue;
            }
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
            reader.read_exact(&mut vec![0; length.map_or(0, |length| length.parse().unwrap())]).unwrap();
            let response = format!("HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: 0\r\n\r\n");
            reader.get_mut().write_all(response.as_bytes()).unwrap();
            if sender.send(head).is_err() {
                break;
            }
        }
    });
    (address, heads)
}

#[test]
fn changed_secret_file_is_used_without_a_failed_request() {
    const OLD: &str = "whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw";
    const NEW: &str = "whsec_C2FVsBQIhrscChlQIMV9b5sSYspob7oD";
    let db = migrated("cli_webhook_rotation");
    let (directory, (address, heads)) = (tempfile::tempdir().unwrap(), serve("200 OK"));
    let write = |name: &str, text: &str| std::fs::write(directory.path().join(name), text).unwrap();
    write("secret", OLD);
    write(
        "outbox.toml",
        &format!("[[route]]\n[route.webhook]\nurl = 'http://{address}'\nsecret_file = 'secret'\n{PATIENT}"),
    );
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    let _running = Running::start(directory.path(), &env);

    let mut sent = 0;
    let mut signatures_of_next_event = || {
        sent += 1;
        db.psql(&format!("SELECT outbox.enqueue('a', '1', 'e{sent}', '{{}}')")).unwrap();
        let head = heads.recv_timeout(guard()).unwrap();
        assert!(head.contains(&format!("event-type: e{sent}\r\n")), "duplicated or reordered: {head}");
        head.matches("v1,").count()
    };
    assert_eq!(signatures_of_next_event(), 1);
    write("secret", &format!("{NEW} {OLD}"));
    block_until_command("the new secret is used", || signatures_of_next_event() == 2);
    assert_eq!(signatures_of_next_event(), 2);
}

#[test]
fn check_explains_proxy_and_token_endpoint_failures() {
    let db = require_database("cli_webhook_check");
    let (directory, (address, _heads)) = (tempfile::tempdir().unwrap(), serve("407 Denied"));
    let env = [("OUTBOX__DATABASE__URL", db.url.as_str())];
    for (keys, cause) in [
        (format!("proxy_url = 'http://relay:s3cret@{address}'"), format!("the proxy http://{address} did not open")),
        (
            format!("oauth_token_url = 'http://{address}'\noauth_client_id = 'a'\noauth_client_secret = 's3cret'"),
            "can't get an OAuth token from 127.0.0.1: it returned 407".to_owned(),
        ),
    ] {
        let route = format!("[[route]]\n[route.webhook]\nurl = 'http://{address}'\nsigning = 'none'");
        std::fs::write(
            directory.path().join("outbox.toml"),
            format!("{route}\nplain_http = 'anywhere'\n{PATIENT}\n{keys}"),
        )
        .unwrap();
        let check = relay(directory.path(), &["check", "--connect", "--show"], &env, "");
        assert_eq!(check.code, Some(1), "{check:?}");
        assert!(check.stdout.contains(&cause), "{check:?}");
        assert!(!format!("{check:?}").contains("s3cret"), "{check:?}");
    }
}
