//! Tests the Valkey launcher with real servers.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use outbox_services::process::HANG_GUARD;
use outbox_services::redis::{Binary, Options, Redis};
use outbox_services::require;

/// Sends an inline command and returns the first line of the response, or `None` on failure.
fn send(port: u16, command: &str) -> Option<String> {
    let mut socket = TcpStream::connect(("127.0.0.1", port)).ok()?;
    socket.set_read_timeout(Some(HANG_GUARD)).ok()?;
    socket.write_all(format!("{command}\r\n").as_bytes()).ok()?;
    BufReader::new(socket).lines().next()?.ok()
}

#[test]
fn server_keeps_its_data_across_restarts_and_cleans_up_on_drop() {
    let mut server = require("redis", Redis::start());
    let port = server.port();
    assert_eq!(send(port, "INCR starts").as_deref(), Some(":1"));
    server.kill9().unwrap();
    assert_eq!(send(port, "PING"), None);
    server.start_again().unwrap();
    assert_eq!(send(port, "INCR starts").as_deref(), Some(":2"));
    server.stop().unwrap();
    server.start_again().unwrap();
    assert_eq!(send(port, "INCR starts").as_deref(), Some(":3"));

    let (process, dir) = (server.process().unwrap(), server.dir().to_owned());
    drop(server);
    assert!(!process.is_alive());
    assert!(!dir.exists());
}

#[test]
fn invalid_argument_is_reported_in_start_error() {
    require("redis", Binary::find());
    let options = Options { tls: None, arguments: vec!["--no-such-key".to_owned(), "1".to_owned()] };
    let text = Redis::start_with(options).unwrap_err().to_string();
    assert!(text.contains("no-such-key"), "{text}");
}
