//! Tests the SQS launcher with both emulators.

use std::fs;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::time::Duration;

use outbox_services::process::HANG_GUARD;
use outbox_services::require;
use outbox_services::sqs::{Emulator, Sqs};

/// Sends a request with the SQS JSON protocol. The emulators do not verify the signature.
fn request(port: u16, action: &str, body: &str, within: Duration) -> Option<String> {
    let send = || -> std::io::Result<String> {
        let mut socket = TcpStream::connect(("127.0.0.1", port))?;
        socket.set_read_timeout(Some(within))?;
        write!(
            socket,
            "POST / HTTP/1.1\r\nHost: 127.0.0.1:{port}\r\nConnection: close\r\nX-Amz-Target: AmazonSQS.{action}\r\n\
             Content-Type: application/x-amz-json-1.0\r\nContent-Length: {}\r\n\
             Authorization: AWS4-HMAC-SHA256 Credential=test/20260101/us-east-1/sqs/aws4_request, SignedHeaders=host, \
             Signature=0\r\n\r\n{body}",
            body.len()
        )?;
        let mut response = String::new();
        socket.read_to_string(&mut response)?;
        Ok(response)
    };
    send().ok()
}

/// Whether a socket listens on this port at a non-loopback address.
fn listens_beyond_loopback(port: u16) -> bool {
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].map(|table| fs::read_to_string(table).unwrap_or_default());
    let loopback = format!("{:08X}", u32::from_le_bytes(Ipv4Addr::LOCALHOST.octets()));
    let sockets = tables.iter().flat_map(|table| table.lines().skip(1));
    let listening = sockets.filter_map(|line| {
        let mut fields = line.split_whitespace().skip(1);
        let (address, local_port) = fields.next()?.split_once(':')?;
        let state = fields.nth(1)?;
        (state == "0A" && u16::from_str_radix(local_port, 16) == Ok(port)).then(|| address.to_owned())
    });
    let addresses: Vec<_> = listening.collect();
    assert!(!addresses.is_empty(), "no socket listens on port {port}");
    addresses.iter().any(|address| *address != loopback)
}

fn run(emulator: Emulator, keeps_queues: bool) {
    let mut server = require("sqs", Sqs::start(emulator));
    let (port, create) = (server.port(), r#"{"QueueName":"kept"}"#);
    let lists = |port| request(port, "ListQueues", "{}", HANG_GUARD).unwrap().contains("/kept");
    if cfg!(target_os = "linux") {
        assert!(!listens_beyond_loopback(port));
    }
    assert!(request(port, "CreateQueue", create, HANG_GUARD).unwrap().contains("/kept"));
    assert!(lists(port));

    server.pause().unwrap();
    assert_eq!(request(port, "ListQueues", "{}", Duration::from_millis(300)), None);
    server.resume().unwrap();
    assert!(lists(port));

    server.stop().unwrap();
    assert_eq!(request(port, "ListQueues", "{}", HANG_GUARD), None);
    assert!(server.pause().is_err(), "a stopped emulator cannot be paused");
    server.start_again().unwrap();
    assert_eq!(lists(port), keeps_queues);

    server.kill9().unwrap();
    server.start_again().unwrap();
    let process = server.process().unwrap();
    let log = server.log();
    assert!(process.is_alive() && log.exists());
    drop(server);
    assert!(!process.is_alive());
    assert!(!log.exists());
}

#[test]
fn fauxqs_loses_queues_on_restart_and_cleans_up_on_drop() {
    run(Emulator::Fauxqs, false);
}

#[test]
#[ignore = "runs with --full"]
fn sns_emulator_keeps_queues_on_restart_and_cleans_up_on_drop() {
    run(Emulator::Ministack, true);
}
