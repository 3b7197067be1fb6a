//! Tests the Kafka launcher with a real broker.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use outbox_services::kafka::{Kafka, Options, record_count};
use outbox_services::process::HANG_GUARD;
use outbox_services::require;

/// Whether the broker responds to an `ApiVersions` request in time.
fn responds(address: &str, within: Duration) -> bool {
    let request = || -> std::io::Result<()> {
        let mut socket = TcpStream::connect(address)?;
        socket.set_read_timeout(Some(within))?;
        // Length 10, API key 18, version 0, correlation ID 1, null client ID.
        socket.write_all(&[0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 1, 0xff, 0xff])?;
        socket.read_exact(&mut [0; 8])
    };
    request().is_ok()
}

#[test]
#[ignore = "runs with --full"]
fn broker_supports_pause_kill_and_restart_and_cleans_up_on_drop() {
    let mut broker = require("kafka", Kafka::start(Options::default()));
    let address = broker.address();
    assert!(responds(&address, HANG_GUARD));
    broker.create_topic("orders", 3).unwrap();
    broker.pause().unwrap();
    assert!(!responds(&address, Duration::from_millis(300)));
    broker.resume().unwrap();
    assert!(responds(&address, HANG_GUARD));

    broker.kill9().unwrap();
    assert!(!responds(&address, Duration::from_millis(100)));
    assert!(broker.pause().is_err(), "a killed broker cannot be paused");
    broker.start_again().unwrap();
    assert!(responds(&address, HANG_GUARD));
    assert_eq!(record_count(&address, "orders", 3), Ok(0), "the topic survives a crash");
    let duplicate = broker.create_topic("orders", 3).unwrap_err();
    assert!(duplicate.to_string().contains("already exists"), "{duplicate}");
    broker.stop().unwrap();
    broker.start_again().unwrap();

    let process = broker.process().unwrap();
    let log = broker.log();
    drop(broker);
    assert!(!process.is_alive());
    assert!(!log.exists());
}
